"""What sessions claim: for how long, and how many events at once."""

from typing import Final

from msgspec import Struct

from postroom.errors import BrokerError

LEASE: Final = 30.0
"""Seconds that a session may hold events without a sign of life."""

FIRST: Final = 100
"""Events in the first claim."""
MOST: Final = 1000
PLENTY: Final = 16 * 2**20
"""Bytes of events in one claim."""


class Lost(BrokerError):
    """The session was removed by another one, which has released the events that this one held."""

    def __init__(self) -> None:
        super().__init__(
            f"this consumer's session has ended: the process did not run for {LEASE:g} s, or the database has crashed"
            " or was replaced"
        )


class TableSubscription(Struct, eq=False):
    """What a session's thread knows of a queue. ``prefetch`` of 0: nothing more is claimed."""

    queue: str
    prefetch: int = 0
    paused: bool = False
    held: int = 0
    hurried: int = 0
    """How many of those that are held are urgent."""
    beyond: int = 0
    """How many urgent events may be held if there is no room for others."""
    taken: int = 0
    """How many events there was room for while urgent ones and others may have waited."""
    limit: int = FIRST
    """How many events the next claim takes at most."""

    def claimed(self, events: int, size: int, urgent: bool) -> None:
        """A claim has brought so many events, with so many bytes."""
        self.held += events
        if urgent:
            self.hurried += events
        if size > PLENTY:
            self.limit = max(1, self.limit // 2)
        elif events == self.limit:
            self.limit = min(MOST, self.limit * 2)
