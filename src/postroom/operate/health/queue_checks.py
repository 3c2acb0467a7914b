"""The checks of ``postroom check`` that concern queues. Each is a filter of the list of problems."""

from typing import Final

from msgspec import structs

from postroom.base.formatting import pluralize
from postroom.base.policy.checks import CheckState, CheckThresholds
from postroom.base.problem import Problem, cannot_check
from postroom.base.state_table import STATES
from postroom.brokers.base import Broker
from postroom.core.queues.roles import owning_queue

from .listing import ListedQueue, QueueListing, add_flow_counts
from .problems import ProblemFinder, combine_by_cause, find_policy_problems
from .queue_state import ThresholdLookup, list_checked_queues, status_without_problem
from .service_checks import CheckResult, Measure

_BLOCKING_STATES: Final = {
    CheckState.NO_CONSUMERS,
    CheckState.NOT_CONSUMING,
    CheckState.STOPPING,
    CheckState.PAUSED,
    CheckState.NO_ANSWER,
}
"""The states that the check ``queues`` reports only while events wait."""


def check_queues(broker: Broker, check_name: str, queues: list[str], get_thresholds: ThresholdLookup) -> CheckResult:
    """Runs the check ``problems``, ``consumers``, ``queues`` or ``worker`` on these queues, or on all. Queues
    that are named each get their own lines. Raises BrokerError and UnknownQueue."""
    listing = list_checked_queues(broker, queues)
    if check_name == "problems":
        return _check_all_problems(broker, listing, queues, get_thresholds)

    def get_thresholds_for_check(queue: str) -> CheckThresholds:
        thresholds = get_thresholds(queue)
        if check_name == "consumers":
            return structs.replace(thresholds, scales_to_zero=False)
        return thresholds

    finder = ProblemFinder(broker, get_thresholds_for_check, named_queues=queues)
    symptoms = [*finder.find_symptoms(add_flow_counts(broker, listing)), *finder.find_missing_queues(listing)]
    problems = [problem for problem in _filter_by_queue(queues, symptoms) if _is_reported(check_name, problem)]
    result = CheckResult(statuses=problems if queues else combine_by_cause(problems), measures=[])
    subjects = {problem.subject for problem in problems}
    for state in listing.queues:
        thresholds = get_thresholds(state.queue)
        if state.queue not in subjects:
            result.statuses.append(status_without_problem(state, thresholds))
        if state.figures is not None:
            result.measures += _collect_measures(check_name, state, thresholds)
    if not result.statuses:
        description = "There are no queues to check. The application declares none, and the broker has none."
        result.statuses.append(cannot_check("no queues", description, remedy="postroom queues"))
    return result


def _check_all_problems(
    broker: Broker, listing: QueueListing, queues: list[str], get_thresholds: ThresholdLookup
) -> CheckResult:
    finder = ProblemFinder(broker, get_thresholds)
    if queues:
        problems = _filter_by_queue(queues, [*finder.find_in_queues(listing), *find_policy_problems(broker)])
    else:
        problems = finder.find(listing)
    queue_count = len({owning_queue(state.queue) for state in listing.queues})  # A flow counts as one queue.
    summary = f"no problems in {pluralize(queue_count, 'queue')}"
    gaps = finder.not_checked(all_queues=not queues)
    if gaps:
        summary += f"; {gaps}"
    return CheckResult(statuses=problems, measures=[Measure("problems", len(problems))], fine=summary)


def _filter_by_queue(queues: list[str], problems: list[Problem]) -> list[Problem]:
    """Returns the problems of these queues and those that concern no queue, or all if ``queues`` is empty."""
    return [problem for problem in problems if not queues or problem.queue in ("", *queues)]


def _is_reported(check_name: str, problem: Problem) -> bool:
    if check_name in STATES[problem.state].checks.split():
        return True
    has_events = problem.count > 0 or not problem.queue
    return has_events and check_name == "queues" and problem.state in _BLOCKING_STATES


def _collect_measures(check_name: str, state: ListedQueue, thresholds: CheckThresholds) -> list[Measure]:
    queue = state.queue
    figures = state.figures_or_empty
    if check_name == "consumers":
        return [Measure(f"{queue} consumers", figures.consumers)]
    if check_name == "queues":
        return [
            Measure(f"{queue} ready", figures.ready),
            Measure(f"{queue} clear", state.time_to_clear, unit="s", bounds=thresholds.steady),
            Measure(f"{queue} dead", figures.dead),
        ]
    return [
        Measure(f"{queue} answering", len(state.reports)),
        Measure(f"{queue} rate", sum(report.rate for report in state.reports if not report.stopping)),
        Measure(f"{queue} running", state.running.seconds if state.running else 0.0, unit="s"),
    ]
