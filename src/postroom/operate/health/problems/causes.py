"""Combines the problems that one cause gives to several queues, such as a worker that is absent."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct, structs

from postroom.base.formatting import NAMES_SHOWN, format_names, pluralize
from postroom.base.policy.checks import SEVERITY, CheckState, Level
from postroom.base.policy.error_groups import without_details
from postroom.base.problem import BACKLOGS, Problem, with_errors
from postroom.base.text.shell import shell_command
from postroom.operate.health.check_texts import NO_ANSWER, RESUME_ALL_REMEDY, describe_waiting
from postroom.operate.health.queue_state import WITHOUT_WORKER_REMEDY

from .failures import FAILURE_STATES

SEVERAL_QUEUES: Final = "several queues"
"""The subject of a combined problem. It names no queue, so that it stays the same while queues come and go."""
MANY_QUEUES: Final = 10
"""From this many queues on, a problem that each queue could have by itself is taken to have one cause."""

_WORKER_STATES: Final = frozenset({CheckState.NO_ANSWER, CheckState.STARTING, CheckState.STOPPING})
_STATES_COMBINED_BY_TEXT: Final = frozenset({CheckState.NOT_CONSUMING, CheckState.NO_FIGURES})
_STATES_COMBINED_IF_MANY: Final = frozenset(
    {
        CheckState.STUCK,
        CheckState.SLOW,
        CheckState.DROPPED,
        CheckState.CUT_OFF,
        CheckState.PAUSED,
        CheckState.OLD_PAUSE,
        CheckState.SCHEDULE_LATE,
        CheckState.NEEDS_NEWER_CODE,
    }
)


class _SharedCause(Struct, frozen=True):
    """What problems must share to be combined, if at least ``min_queues`` queues have them."""

    kind: str
    detail: str = ""
    subject: str = SEVERAL_QUEUES
    min_queues: int = 2


_ABSENT_WORKER: Final = _SharedCause("absent worker")
_PAUSE_OF_ALL: Final = _SharedCause("pause", subject="all queues")


def combine_by_cause(problems: Iterable[Problem], min_queues: int = 2) -> list[Problem]:
    """Returns one problem for each cause, the worst first. Problems that fewer than ``min_queues`` queues share stay
    as they are."""
    result: list[Problem] = []
    problems_by_cause: defaultdict[_SharedCause, list[Problem]] = defaultdict(list)
    for problem in worst_first(problems):
        cause = _identify_cause(problem)
        if cause is None:
            result.append(problem)
        else:
            problems_by_cause[cause].append(problem)
    used_keys: set[str] = set()
    for cause in sorted(problems_by_cause, key=lambda cause: len(problems_by_cause[cause]), reverse=True):
        members = problems_by_cause[cause]
        if len(members) < max(min_queues, cause.min_queues):
            result += members
            continue
        problem = _combine(cause, members)
        if problem.key in used_keys:
            problem = structs.replace(problem, subject=f"{min(problem.queues)} and other queues")
        used_keys.add(problem.key)
        result.append(problem)
    return worst_first(result)


def worst_first(problems: Iterable[Problem]) -> list[Problem]:
    return sorted(problems, key=lambda problem: (-SEVERITY.index(problem.level), -problem.count, problem.key))


def _identify_cause(problem: Problem) -> _SharedCause | None:
    """Returns the cause that a problem may share with other queues. Returns None if the problem needs attention by
    itself, as a queue's dead letters do."""
    state = problem.state
    if problem.subject != problem.queue:
        return None
    if problem.remedy == RESUME_ALL_REMEDY:
        return _PAUSE_OF_ALL
    if state is CheckState.NO_CONSUMERS and problem.remedy == WITHOUT_WORKER_REMEDY:
        return _SharedCause(state, subject="queues of no known worker", min_queues=MANY_QUEUES)
    if state is CheckState.NO_CONSUMERS or (state is CheckState.NO_QUEUE and problem.level is Level.CRITICAL):
        return _ABSENT_WORKER
    if occupant := dict(problem.common).get("occupied_by"):
        kind = "backlog" if state in BACKLOGS else state
        return _SharedCause(kind, subject=f"queues behind {occupant}")
    if state in _WORKER_STATES:
        return _SharedCause(state)
    if state in _STATES_COMBINED_BY_TEXT:
        return _SharedCause(state, problem.what)
    if state in FAILURE_STATES and problem.error:
        return _SharedCause(state, subject=f"queues with {without_details(problem.error)}", min_queues=MANY_QUEUES)
    if state in BACKLOGS and not problem.private:  # A key that floods a queue is a cause of its own.
        return _SharedCause("backlog", min_queues=MANY_QUEUES)
    if state in _STATES_COMBINED_IF_MANY:
        return _SharedCause(state, min_queues=MANY_QUEUES)
    return None


def _combine(cause: _SharedCause, members: Sequence[Problem]) -> Problem:
    """Returns the problem that stands for ``members``, of which the first is the worst."""
    worst_problem = members[0]
    queues = tuple(member.queue for member in members)
    queue_list = f"{pluralize(len(queues), 'queue')} ({format_names(queues)})"
    count = sum(member.count for member in members)
    state = worst_problem.state
    remedy = worst_problem.remedy
    if cause is _ABSENT_WORKER:
        description = f"No worker is running for {queue_list}. {describe_waiting(count)}"
        remedy = "postroom worker"
        if len(queues) <= NAMES_SHOWN:
            remedy = shell_command(t"postroom worker {list(queues)}")
        if any(member.state is CheckState.NO_CONSUMERS for member in members):
            state = CheckState.NO_CONSUMERS
    elif cause is _PAUSE_OF_ALL:
        description = f"{worst_problem.what} {describe_waiting(count)}"
        if any(member.state is CheckState.OLD_PAUSE for member in members):
            state = CheckState.OLD_PAUSE
    elif state is CheckState.NO_ANSWER:
        description = f"{NO_ANSWER} This affects {queue_list}. {describe_waiting(count)}"
    elif cause.detail:
        description = f"{cause.detail} This affects {queue_list}."
    else:
        description = f"{queue_list} have the same problem. For example, {worst_problem.queue}: {worst_problem.what}"
    common_traits = []
    for trait in worst_problem.common:
        if all(trait in member.common for member in members):
            common_traits.append(trait)
    problem = Problem(
        level=worst_problem.level,
        state=state,
        subject=cause.subject,
        what=description,
        remedy=remedy,
        count=count,
        since=min((member.since for member in members if member.since is not None), default=None),
        quiet=min(member.quiet for member in members),
        common=tuple(common_traits),
        queues=queues,
    )
    return with_errors(problem, Counter(member.error for member in members))
