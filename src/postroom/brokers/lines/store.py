"""The interface of a broker's storage for the lines of one queue."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Final

from msgspec import Struct

from postroom.base.policy.controls import Control
from postroom.brokers.session import Delivery

from .events import Arrival, ClaimedEvent, TakenEvent
from .rows import RowChange, RowSource

RECONCILE_INTERVAL: Final = 0.5


class RoundConflict(Exception):
    """Another session has changed the lines during this round, or has reserved them."""


class RoundStart(Struct, frozen=True):
    """The state of the queue at the beginning of a round. ``now`` is the broker's time."""

    now: float
    version: int | None
    head: bytes | None
    """The stored head. It may be left out if the session knows this version."""
    subscribers: frozenset[int]
    """The sessions that consume the queue through its lines."""
    is_paused: bool
    has_foreign: bool = False
    """Whether a session consumes the queue without the lines."""
    holders: frozenset[int] = frozenset()
    """Other sessions that hold events, if they can take them unnoticed."""
    controls_version: int = 0
    """The highest version among the queue's controls."""


class LineStore(RowSource, ABC):
    """A broker's storage of one queue's lines and controls, for the session ``holder``. Any method may raise
    RoundConflict, or the errors of the broker's driver."""

    holder: int
    retry_check = 3.0
    """Seconds between a line's checks of whether the retry that it awaits has been cancelled or made due."""
    reconcile_interval = RECONCILE_INTERVAL
    """The least seconds between two calls of ``claims`` for sessions that may no longer report."""

    def transaction(self) -> AbstractContextManager[object]:
        """Returns the context in which a round runs."""
        return nullcontext()

    @abstractmethod
    def begin(self, known_version: int | None, is_urgent: bool) -> RoundStart:
        """Begins a round. With ``is_urgent``, earlier ones have failed, and other sessions should let it finish."""

    @abstractmethod
    def controls(self, keys: Collection[str]) -> Sequence[Control]:
        """Returns the controls of these keys."""

    @abstractmethod
    def changed_controls(self, after: int, limit: int) -> Sequence[Control]:
        """Returns the controls with the lowest versions above ``after``, in order."""

    @abstractmethod
    def bodies(self, numbers: Collection[int]) -> Mapping[int, bytes]:
        """Returns the bodies of those events that still exist."""

    @abstractmethod
    def claims(self) -> list[ClaimedEvent]:
        """Returns the queue's events that sessions hold, or have left behind."""

    @abstractmethod
    def arrivals(self, cursor: dict[str, bytes], limit: int) -> tuple[list[Arrival], bool]:
        """Returns about ``limit`` events that are not filed yet, and whether there may be more. Advances the cursor,
        which is empty for new lines."""

    @abstractmethod
    def commit(
        self, rows: Sequence[RowChange], replaces_all: bool, taken: Sequence[TakenEvent]
    ) -> tuple[int | None, dict[int, Delivery]]:
        """Stores the rows, and claims the events. Returns the new version, and the deliveries of the events that
        still exist, by number. If there are events to claim, ``rows`` has at least the head."""

    @abstractmethod
    def discard(self) -> None:
        """Makes the next round build the lines again."""

    def withdraw(self) -> None:
        """Lets foreign sessions take events, because this one holds none and takes none. Called after the
        transaction."""

    @abstractmethod
    def wake_others(self) -> None:
        """Makes the other subscribers begin a round. Called after the transaction."""
