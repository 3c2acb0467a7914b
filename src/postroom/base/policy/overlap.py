"""Decides whether a schedule must wait for its previous run. Every kind of schedule uses this rule."""

from enum import StrEnum
from typing import Final

from msgspec import Struct

from .key_rules import KeyRules

MAX_UNKNOWN: Final = 120.0
"""Seconds for which a schedule waits if nobody knows whether its previous run has ended. The event may be lost."""


class RunState(StrEnum):
    """What is known about a schedule's previous run."""

    ENDED = "ended"
    """It has succeeded, is dead, or was cancelled, dropped or deleted."""
    UNFINISHED = "unfinished"
    """It waits, runs or awaits a retry, or it is a suspended flow."""
    UNKNOWN = "unknown"


class UnfinishedEvents(Struct, frozen=True):
    """A broker's answer about some events of a queue. ``ids`` are unfinished, and may include events that nobody has
    asked about. All others have the state ``others``."""

    ids: frozenset[str] = frozenset()
    others: RunState = RunState.ENDED

    def state_of(self, event_id: str) -> RunState:
        return RunState.UNFINISHED if event_id in self.ids else self.others


def must_wait(previous: RunState, now: float, due: float, last_seen: float) -> bool:
    """Returns whether the run that is ``due`` must wait. ``last_seen`` is when the previous run was last known to be
    unfinished, or 0. A schedule that waits stays due, and its ``missed`` decides what it publishes afterwards."""
    if previous is RunState.UNKNOWN:
        return now - max(due, last_seen) < MAX_UNKNOWN
    return previous is RunState.UNFINISHED


def allows_overlap(concurrency: int | None, processes: int | None, keys: KeyRules | None) -> bool:
    """Returns whether a queue with ``every=`` has asked to run beside itself."""
    if keys is not None and any(limits.at_once > 1 for limits in keys.limits.values()):
        return True
    return max(concurrency or 1, processes or 1) > 1
