"""Combines the problems that one cause gives to several queues, such as a worker that is absent."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct, structs

from postroom.base.formatting import NAMES_SHOWN, format_names, pluralize
from postroom.base.policy.checks import SEVERITY, CheckState, Level
from postroom.base.policy.error_groups import without_details
from postroom.base.problem import BACKLOGS, Problem, with_errors
from postroom.operate.health.listing import REPORT_TIMEOUT
from postroom.operate.health.queue_state import WITHOUT_WORKER_REMEDY

SEVERAL_QUEUES: Final = "several queues"
"""The subject of a combined problem. It names no queue, so that it stays the same while queues come and go."""
MANY_QUEUES: Final = 10
"""From this many queues on, a problem that each queue could have by itself is taken to have one cause."""

_OF_WORKERS: Final = frozenset({CheckState.NO_ANSWER, CheckState.STARTING, CheckState.STOPPING})
_WITH_THE_CAUSE_AS_TEXT: Final = frozenset(
    {CheckState.NOT_CONSUMING, CheckState.OTHER_PROJECT, CheckState.NO_FIGURES}
)
_OF_ERRORS: Final = frozenset({CheckState.FAILING, CheckState.OFTEN_FAILING, CheckState.SCHEDULE_BROKEN})
_OF_ONE_OR_MANY: Final = frozenset(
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


def combine_by_cause(problems: Iterable[Problem], min_queues: int = 2) -> list[Problem]:
    """Returns one problem for each cause, the worst first. Problems that fewer than ``min_queues`` queues share stay
    as they are."""
    combined: list[Problem] = []
    shared: defaultdict[_SharedCause, list[Problem]] = defaultdict(list)
    for problem in worst_first(problems):
        cause = _cause_of(problem)
        if cause is None:
            combined.append(problem)
        else:
            shared[cause].append(problem)
    keys: set[str] = set()
    for cause, members in sorted(shared.items(), key=lambda item: -len(item[1])):
        if len(members) < max(min_queues, cause.min_queues):
            combined += members
            continue
        problem = _combine(cause, members)
        if problem.key in keys:
            problem = structs.replace(problem, subject=f"{min(problem.queues)} and other queues")
        keys.add(problem.key)
        combined.append(problem)
    return worst_first(combined)


def worst_first(problems: Iterable[Problem]) -> list[Problem]:
    return sorted(problems, key=lambda problem: (-SEVERITY.index(problem.level), -problem.count, problem.key))


def _cause_of(problem: Problem) -> _SharedCause | None:
    """Returns None for a problem that needs attention by itself, such as a queue's dead letters."""
    state = problem.state
    if problem.subject != problem.queue:
        return None
    if state is CheckState.NO_CONSUMERS and problem.remedy == WITHOUT_WORKER_REMEDY:
        return _SharedCause(state, subject="queues of no known worker", min_queues=MANY_QUEUES)
    if state is CheckState.NO_CONSUMERS or (state is CheckState.NO_QUEUE and problem.level is Level.CRITICAL):
        return _ABSENT_WORKER
    if occupant := dict(problem.common).get("occupied_by"):
        kind = "backlog" if state in BACKLOGS else state
        return _SharedCause(kind, subject=f"queues behind {occupant}")
    if state in _OF_WORKERS:
        return _SharedCause(state)
    if state in _WITH_THE_CAUSE_AS_TEXT:
        return _SharedCause(state, problem.what)
    if state in _OF_ERRORS and problem.error:
        return _SharedCause(state, subject=f"queues with {without_details(problem.error)}", min_queues=MANY_QUEUES)
    if state in BACKLOGS and not problem.private:  # A key that floods a queue is a cause of its own.
        return _SharedCause("backlog", min_queues=MANY_QUEUES)
    if state in _OF_ONE_OR_MANY:
        return _SharedCause(state, min_queues=MANY_QUEUES)
    return None


def _combine(cause: _SharedCause, members: Sequence[Problem]) -> Problem:
    """Returns the problem that stands for ``members``, of which the first is the worst."""
    worst = members[0]
    queues = tuple(member.queue for member in members)
    affected = f"{pluralize(len(queues), 'queue')} ({format_names(queues)})"
    count = sum(member.count for member in members)
    state = worst.state
    remedy = worst.remedy
    if cause is _ABSENT_WORKER:
        what = f"no worker serves {affected}, {pluralize(count, 'job')} waiting"
        remedy = f"postroom worker {' '.join(queues)}" if len(queues) <= NAMES_SHOWN else "postroom worker"
        if any(member.state is CheckState.NO_CONSUMERS for member in members):
            state = CheckState.NO_CONSUMERS
    elif state is CheckState.NO_ANSWER:
        what = (
            f"a worker of {affected} has not answered within {REPORT_TIMEOUT:g} s, so it hangs or has lost the "
            f"broker; {pluralize(count, 'job')} waiting"
        )
    elif cause.detail:
        what = f"{cause.detail}; this affects {affected}"
    else:
        what = f"this affects {affected}; for example {worst.queue}: {worst.what}"
    problem = Problem(
        worst.level,
        state,
        cause.subject,
        what,
        remedy,
        count=count,
        since=min((member.since for member in members if member.since is not None), default=None),
        quiet=min(member.quiet for member in members),
        common=tuple(pair for pair in worst.common if all(pair in member.common for member in members)),
        queues=queues,
    )
    return with_errors(problem, Counter(member.error for member in members))
