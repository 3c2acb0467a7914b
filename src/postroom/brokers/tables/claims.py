"""The length of a session's lease, and the number of events that it claims at once."""

import math
from typing import Final

from msgspec import Struct

from postroom.brokers.session import KeyDemand
from postroom.errors import BrokerError

LEASE: Final = 30.0
"""Seconds for which a session may hold events without renewing its lease."""

FIRST_CLAIM_SIZE: Final = 100
MAX_CLAIM_SIZE: Final = 1000
MAX_CLAIM_BYTES: Final = 16 * 2**20
"""A claim whose bodies exceed this many bytes halves the size of the next claim."""


class SessionLost(BrokerError):
    """Another session has removed this one as dead, and has released its events."""

    def __init__(self) -> None:
        super().__init__(
            f"this worker's session has ended: the process did not run for {LEASE:g} s, or the database has crashed"
            " or was replaced"
        )


class Pause(Struct, frozen=True):
    """A queue delivers nothing ``until`` this time of the broker, which is in ``seconds``. Both are finite for a
    hold, and infinite for ``Broker.pause``."""

    until: float = math.inf
    seconds: float = math.inf


class TableSubscription(Struct, eq=False):
    """The state of one subscription in a session's thread. With a ``prefetch`` of 0 it claims nothing more."""

    queue: str
    prefetch: int = 0
    paused: bool = False
    """Whether the queue is paused or held, as last reported to the listener."""
    paused_until: float = 0.0
    """The ``Pause.until`` of that report."""
    held: int = 0
    held_urgent: int = 0
    """How many of the held events are urgent."""
    beyond: int = 0
    """How many urgent events may be held when the prefetch is reached."""
    taken: int = 0
    """How many slots were free while both urgent and other events may have been ready. See ``policy.urgent``."""
    limit: int = FIRST_CLAIM_SIZE
    """The maximum number of events in the next claim."""
    demand: KeyDemand | None = None
    """Set if the queue's events wait in lines. Then the session takes them only in the rounds of ``keyed``."""

    @property
    def is_idle(self) -> bool:
        """Whether the subscription holds nothing, and needs nothing until an event arrives."""
        return not self.held

    def claimed(self, events: int, size: int, urgent: bool) -> None:
        """Counts the events of a claim as held, and adapts the next claim's limit to their ``size`` in bytes."""
        self.held += events
        if urgent:
            self.held_urgent += events
        if size > MAX_CLAIM_BYTES:
            self.limit = max(1, self.limit // 2)
        elif events == self.limit:
            self.limit = min(MAX_CLAIM_SIZE, self.limit * 2)
