"""Leaves out the problems that follow from another, so that one cause is one problem."""

from typing import Final

from postroom.base.policy.checks import SEVERITY, CheckState
from postroom.base.problem import BACKLOGS, Problem
from postroom.core.queues import registry

UNSERVED: Final = frozenset({CheckState.NO_CONSUMERS, CheckState.NOT_CONSUMING, CheckState.NO_QUEUE})
OF_PROGRESS: Final = frozenset(
    {
        *UNSERVED,
        *BACKLOGS,
        CheckState.PAUSED,
        CheckState.OLD_PAUSE,
        CheckState.STARTING,
        CheckState.STOPPING,
        CheckState.NO_ANSWER,
        CheckState.STUCK,
        CheckState.FAILING,
        CheckState.LONG_RUNNING,
        CheckState.OTHER_PROJECT,
        CheckState.NEEDS_NEWER_CODE,
    }
)
"""The states that say why a queue's events do not get done. A queue has only the worst of them."""


def without_consequences(problems: list[Problem]) -> list[Problem]:
    worst: dict[str, Problem] = {}
    for problem in sorted(problems, key=lambda problem: (-SEVERITY.index(problem.level), not problem.alerts)):
        if problem.state in OF_PROGRESS:
            worst.setdefault(problem.subject, problem)
    owners = {name: queue for queue, assignment in registry.assignments().items() for name in assignment.companions}

    def is_consequence(problem: Problem) -> bool:
        if problem.state in OF_PROGRESS and worst[problem.subject] is not problem:
            return True
        if problem.state is CheckState.SCHEDULE_LATE:
            return problem.queue in worst and worst[problem.queue].state in UNSERVED
        # The consumers of a flow's queue also serve its steps and its signals.
        owner = worst.get(owners.get(problem.subject, ""))
        return problem.state in UNSERVED and owner is not None and owner.state is problem.state

    return [problem for problem in problems if not is_consequence(problem)]
