"""Leaves out the problems that follow from another, so that one cause is one problem."""

from collections import Counter
from typing import Final

from postroom.base.policy.checks import SEVERITY, CheckState
from postroom.base.problem import BACKLOGS, Problem
from postroom.core.queues import registry
from postroom.operate.health.check_texts import with_more_waiting

UNSERVED_STATES: Final = frozenset({CheckState.NO_CONSUMERS, CheckState.NOT_CONSUMING, CheckState.NO_QUEUE})
PROGRESS_STATES: Final = frozenset(
    {
        *UNSERVED_STATES,
        *BACKLOGS,
        CheckState.PAUSED,
        CheckState.OLD_PAUSE,
        CheckState.STARTING,
        CheckState.STOPPING,
        CheckState.NO_ANSWER,
        CheckState.STUCK,
        CheckState.FAILING,
        CheckState.LONG_RUNNING,
        CheckState.NEEDS_NEWER_CODE,
    }
)
"""The states that say why a queue's events do not get done. A queue has only the worst of them."""


def without_consequences(problems: list[Problem]) -> list[Problem]:
    """Returns the problems that no other one in the list explains. That of a flow then also counts the jobs that wait
    in its other queues."""
    worst_by_subject: dict[str, Problem] = {}
    for problem in sorted(problems, key=lambda problem: (-SEVERITY.index(problem.level), not problem.alerts)):
        if problem.state in PROGRESS_STATES:
            worst_by_subject.setdefault(problem.subject, problem)
    owners = {}
    for queue, assignment in registry.assignments().items():
        for companion in assignment.companions:
            owners[companion] = queue

    def is_consequence(problem: Problem) -> bool:
        if problem.state in PROGRESS_STATES and worst_by_subject[problem.subject] is not problem:
            return True
        if problem.state is CheckState.SCHEDULE_LATE:
            return problem.queue in worst_by_subject and worst_by_subject[problem.queue].state in UNSERVED_STATES
        return False

    causes = []
    companion_counts: Counter[str] = Counter()
    for problem in problems:
        if is_consequence(problem):
            continue
        # The consumers of a flow's queue also serve its steps and its signals, and its pause covers its steps.
        owner_problem = worst_by_subject.get(owners.get(problem.subject, ""))
        is_shared = problem.state in (*UNSERVED_STATES, CheckState.PAUSED, CheckState.OLD_PAUSE)
        if is_shared and owner_problem is not None and owner_problem.state is problem.state:
            companion_counts[owner_problem.key] += problem.count
        else:
            causes.append(problem)
    return [
        with_more_waiting(problem, companion_counts[problem.key]) if companion_counts[problem.key] else problem
        for problem in causes
    ]
