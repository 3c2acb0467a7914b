"""The checks of ``postroom check`` that concern queues, with what the list of problems adds to them."""

from postroom.base.formatting import counted
from postroom.base.policy.checks import CheckState
from postroom.base.problem import Problem
from postroom.brokers.base import Broker

from . import run_checks
from .problems import ProblemFinder, of_policies
from .run_checks import BoundsOf, CheckResult, Measure

FURTHER = {
    "queues": {
        CheckState.FAILING,
        CheckState.DROPPED,
        CheckState.OLD_PAUSE,
        CheckState.SLOW,
        CheckState.SCHEDULE_LATE,
        CheckState.SCHEDULE_BROKEN,
        CheckState.FLOWS_WAITING,
    },
    "worker": {
        CheckState.FAILING,
        CheckState.OLD_PAUSE,
        CheckState.SCHEDULE_BROKEN,
        CheckState.OFTEN_FAILING,
        CheckState.MEMORY_GROWS,
        CheckState.CUT_OFF,
    },
}
"""The states that a check takes from the list of problems, beyond those that it finds itself."""


def check_queues(broker: Broker, what: str, queues: list[str], bounds_of: BoundsOf) -> CheckResult:
    """Runs the check ``problems``, ``consumers``, ``queues`` or ``worker`` on these queues, or on all. Raises
    BrokerError and UnknownQueue."""
    finder, listed = ProblemFinder(broker, bounds_of), run_checks.read(broker, queues)
    if what == "problems":
        found = _about(queues, [*finder.of_queues(listed), *of_policies(broker)] if queues else finder.find(listed))
        gaps = finder.not_checked(all_queues=not queues)
        fine = "; ".join(filter(None, (f"no problems in {counted(len(listed.queues), 'queue')}", gaps)))
        return CheckResult(found, [Measure("problems", len(found))], fine)
    outcome = run_checks.of_queues(what, broker, queues, listed, bounds_of)
    if what in FURTHER:
        _add_problems(outcome, _about(queues, finder.of_queues(listed)), FURTHER[what])
    return outcome


def _about(queues: list[str], problems: list[Problem]) -> list[Problem]:
    """Returns the problems of these queues and those that concern no queue, or all problems if ``queues`` is
    empty."""
    return [each for each in problems if not queues or each.queue in ("", *queues)]


def _add_problems(outcome: CheckResult, found: list[Problem], further: set[CheckState]) -> None:
    """Adds to ``outcome`` the causes that ``found`` knows for its statuses, and the problems in the ``further``
    states. An added problem replaces its subject's OK status, and an old pause replaces the plain pause."""
    sentences = {(each.subject, each.state): each.sentence() for each in found}
    # A status that says the same stays. One that lacks the failures of earlier consumers is replaced.
    added = [
        each for each in found if each.state in further and not any(_extends(each, it) for it in outcome.statuses)
    ]
    replaced = {(each.subject, CheckState.PAUSED) for each in added if each.state is CheckState.OLD_PAUSE}
    replaced |= {(each.subject, each.state) for each in added}
    kept = []
    for each in outcome.statuses:
        key = each.subject, each.state
        if key not in replaced and (each.level or all(it.subject != each.subject for it in added)):
            kept.append(each)
            outcome.causes[each] = sentences.get(key, "").removeprefix(each.what).lstrip(",;: ")
    outcome.statuses = [*kept, *added]


def _extends(problem: Problem, status: Problem) -> bool:
    return problem.key == status.key and problem.what.startswith(status.what)
