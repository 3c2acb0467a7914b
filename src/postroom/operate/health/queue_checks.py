"""The checks of ``postroom check`` that concern queues. Each is a filter of the list of problems."""

from typing import Final

from msgspec import structs

from postroom.base.formatting import pluralize
from postroom.base.policy.checks import CheckState, CheckThresholds, Level
from postroom.base.problem import BACKLOGS, Problem
from postroom.brokers.base import Broker

from .listing import ListedQueue, add_flow_counts
from .problems import ProblemFinder, combine_by_cause, find_policy_problems
from .queue_state import ThresholdLookup, list_checked_queues, status_without_problem
from .service_checks import CheckResult, Measure

_UNREADABLE: Final = {CheckState.NO_FIGURES, CheckState.NO_QUEUE}
_UNSERVED: Final = {CheckState.NO_CONSUMERS, CheckState.NOT_CONSUMING, CheckState.STOPPING, CheckState.PAUSED}
_NOT_WORKING: Final = {
    CheckState.OLD_PAUSE,
    CheckState.STUCK,
    CheckState.FAILING,
    CheckState.RETRYING,
    CheckState.LONG_RUNNING,
    CheckState.NEEDS_NEWER_CODE,
    CheckState.SCHEDULE_BROKEN,
}

REPORTED: Final = {
    "consumers": {*_UNREADABLE, *_UNSERVED, CheckState.OLD_PAUSE},
    "queues": {
        *_UNREADABLE,
        *_NOT_WORKING,
        *BACKLOGS,
        CheckState.STARTING,
        CheckState.DEAD_LETTERS,
        CheckState.DROPPED,
        CheckState.SLOW,
        CheckState.SCHEDULE_LATE,
        CheckState.FLOWS_WAITING,
        CheckState.OLD_KEY_PAUSE,
        CheckState.UNUSED_LIMITS,
    },
    "worker": {
        *_UNREADABLE,
        *_UNSERVED,
        *_NOT_WORKING,
        CheckState.NO_ANSWER,
        CheckState.OLD_CODE,
        CheckState.OTHER_PROJECT,
        CheckState.OFTEN_FAILING,
        CheckState.MEMORY_GROWS,
        CheckState.CUT_OFF,
    },
}
"""The states that each check reports."""
REPORTED_WHILE_EVENTS_WAIT: Final = {"queues": {*_UNSERVED, CheckState.NO_ANSWER}}


def check_queues(broker: Broker, what: str, queues: list[str], bounds_of: ThresholdLookup) -> CheckResult:
    """Runs the check ``problems``, ``consumers``, ``queues`` or ``worker`` on these queues, or on all. Queues
    that are named each get their own lines. Raises BrokerError and UnknownQueue."""
    listed = list_checked_queues(broker, queues)
    if what == "problems":
        finder = ProblemFinder(broker, bounds_of)
        found = _about(
            queues, [*finder.find_in_queues(listed), *find_policy_problems(broker)] if queues else finder.find(listed)
        )
        gaps = finder.not_checked(all_queues=not queues)
        fine = "; ".join(filter(None, (f"no problems in {pluralize(len(listed.queues), 'queue')}", gaps)))
        return CheckResult(found, [Measure("problems", len(found))], fine)

    def bounds_for_check(queue: str) -> CheckThresholds:
        bounds = bounds_of(queue)
        return structs.replace(bounds, scales_to_zero=False) if what == "consumers" else bounds

    finder = ProblemFinder(broker, bounds_for_check, named=queues)
    symptoms = [*finder.symptoms(add_flow_counts(broker, listed)), *finder.of_missing_queues(listed)]
    reported = [problem for problem in _about(queues, symptoms) if _is_reported(what, problem)]
    result = CheckResult(reported if queues else combine_by_cause(reported), [])
    subjects = {problem.subject for problem in reported}
    for state in listed.queues:
        bounds = bounds_of(state.queue)
        if state.queue not in subjects:
            result.statuses.append(status_without_problem(state, bounds))
        if state.figures is not None:
            result.measures += _measures(what, state, bounds)
    if not result.statuses:
        nothing = "none is declared and the broker has none"
        result.statuses.append(
            Problem(Level.UNKNOWN, CheckState.CANNOT_CHECK, "no queues", nothing, "postroom queues")
        )
    return result


def _about(queues: list[str], problems: list[Problem]) -> list[Problem]:
    """Returns the problems of these queues and those that concern no queue, or all if ``queues`` is empty."""
    return [problem for problem in problems if not queues or problem.queue in ("", *queues)]


def _is_reported(what: str, problem: Problem) -> bool:
    if problem.state in REPORTED[what]:
        return True
    has_events = problem.count > 0 or not problem.queue
    return has_events and problem.state in REPORTED_WHILE_EVENTS_WAIT.get(what, ())


def _measures(what: str, state: ListedQueue, bounds: CheckThresholds) -> list[Measure]:
    queue, figures = state.queue, state.figures_or_empty
    if what == "consumers":
        return [Measure(f"{queue} consumers", figures.consumers)]
    if what == "queues":
        return [
            Measure(f"{queue} ready", figures.ready),
            Measure(f"{queue} clear", state.time_to_clear, "s", bounds.steady),
            Measure(f"{queue} dead", figures.dead),
        ]
    return [
        Measure(f"{queue} answering", len(state.reports)),
        Measure(f"{queue} rate", sum(report.rate for report in state.reports if not report.stopping)),
        Measure(f"{queue} running", state.running.seconds if state.running else 0.0, "s"),
    ]
