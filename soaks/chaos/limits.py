"""Which limits, pauses and holds were in force at a moment of a round."""

import math
from collections.abc import Iterator

from . import reasons
from .events import Change, Event, Round, Run
from .history import Harm, Held
from .workloads import Workload

LOSES_LINES = ("crash_broker", "move", "cut_over")
"""The faults after which PostgreSQL builds the lines again from the events, and so forgets the holds of keys."""


def values_in_force(
    round: Round, changes: list[Change], since: float, until: float, nodes: list[str]
) -> set[int | None]:
    """Returns the values that a setting may have had for these nodes in this time. None is the declared one."""
    values: set[int | None] = set()
    for change in reversed(changes):
        if change.call.at > until:
            continue
        values.add(change.call.value)
        if is_stored(round, change) and all(reasons.settled(round, node, change.done_at) < since for node in nodes):
            return values
    return values | {None}


def highest(round: Round, changes: list[Change], declared: float, since: float, until: float) -> float:
    """Returns the highest limit or rate that any consumer may have followed in this time."""
    return max(value or declared for value in values_in_force(round, changes, since, until, round.plan.consumers))


def is_stored(round: Round, change: Change) -> bool:
    """Returns whether a change was confirmed, and no failover or restore has undone it. No crash may lose it."""
    return change.done_at < math.inf and not reasons.is_rewound(round, change.call.at, change.done_at)


def pauses(round: Round, workload: Workload) -> Iterator[tuple[float, float]]:
    """Yields the times in which one of the queue's keys may have been paused."""
    for key in range(workload.keys):
        changes = round.changes_of(workload, str(key), "paused")
        resumes = [change for change in changes if not change.call.value and is_stored(round, change)]
        for since in (change.call.at for change in changes if change.call.value):
            yield since, min((resume.done_at for resume in resumes if resume.call.at > since), default=round.state.at)


def forbids(round: Round, hold: Held, holder: Run, event: Event, run: Run) -> bool:
    """Returns whether the hold that the run ``holder`` has asked for must have kept this run from starting."""
    if not hold.at < run.at < hold.at + hold.seconds or hold.key not in (None, event.publish.key):
        return False
    stored_at = reasons.settled(round, holder.node, hold.at)
    if run.at < max(stored_at, reasons.settled(round, run.node, hold.at)):
        return False
    if run.node != holder.node:
        may_be_prefetched = hold.key is not None and event.publish.at < stored_at
        if may_be_prefetched or round.plan.broker == "rabbitmq":
            return False
    changes = round.changes_of(event.workload, hold.key, "paused")
    if any(not change.call.value and hold.at < change.done_at and change.call.at < run.at for change in changes):
        return False  # A resume ends the hold.
    return not _may_be_lost(round, hold, holder, stored_at, run.at)


def _may_be_lost(round: Round, hold: Held, holder: Run, stored_at: float, moment: float) -> bool:
    for fault in round.faults:
        if fault.at > moment or fault.until + round.plan.margin < holder.at or holder.node not in fault.nodes:
            continue
        has_killed_it = fault.harm is Harm.KILL_EXECUTOR and fault.pid == holder.pid
        if fault.at < stored_at and (has_killed_it or fault.harm in (Harm.KILL, *reasons.LOSES_CLAIMS)):
            return True
        if round.plan.broker == "rabbitmq" and fault.harm in (Harm.KILL, Harm.STOP):
            return True  # Only the consumer knew of it.
        loses_lines = fault.name in LOSES_LINES or fault.harm is Harm.REWIND
        if round.plan.broker == "postgresql" and hold.key is not None and loses_lines:
            return True
    return False
