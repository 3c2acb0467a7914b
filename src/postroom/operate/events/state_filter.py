"""The states that a search accepts."""

from typing import Final

from postroom.base.wire.states import EventState

SEARCH_STATES: Final = tuple(
    map(str, (EventState.READY, EventState.DELAYED, EventState.RUNNING, "finished", EventState.DEAD, "flow"))
)
"""What a search can find: events in these states, the history's finished attempts, and flows without an event."""
ATTEMPT_OUTCOMES: Final = ("consumed", "failed", "retried", "buried", "dropped", "interrupted")
