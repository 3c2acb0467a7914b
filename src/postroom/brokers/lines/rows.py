"""The rows in which a queue's lines are stored, and a cache that tracks which of them have changed.

The rows are derived from the queue's events. A change of their format raises ``FORMAT``, and they are built again.
A field may be added at the end of a row without that. A worker that does not know it drops it.

The first character of a row's key says what the row contains. For a line, that is its level (see ``KeyRules``), and
the rest is the tenant or key. The queue's own line has the empty name, and is stored in the head.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from typing import Final, Protocol

from msgspec import DecodeError, Struct, field, msgpack

from postroom.base.policy.key_rules import QUEUE, Keep, KeyRules, LinePath, UniqueKey
from postroom.base.wire.message import Headers

FORMAT: Final = 1
PAGE_SIZE: Final = 64
"""The number of entries in one row of a long line."""
MAX_CACHED: Final = 20_000

HEAD: Final = ""
"""The key of the row with the ``Head``. Every change replaces it, so its version is that of all rows."""


Entry = int | str
"""The number of an event, or the name of a line."""


class Fifo(Struct, array_like=True, gc=False):
    """Waiting entries: ``front``, then the pages from ``first_page`` up to ``next_page``, then ``back``."""

    front: list[Entry] = []
    first_page: int = 0
    next_page: int = 0
    back: list[Entry] = []

    def __bool__(self) -> bool:
        return bool(self.front or self.back or self.first_page < self.next_page)


class Deferral(StrEnum):
    """Why a line is closed, apart from its limit and its rate."""

    RETRY = "retry"
    """Its first event is not due: it awaits a retry, or was published with a delay."""
    DEBOUNCE = "debounce"


class UniqueWinner(Struct, array_like=True, gc=False):
    """The event with which new events of a unique key are compared. ``since`` is when the debounce began."""

    number: int
    key: UniqueKey
    published: float
    since: float
    keep: Keep
    id: str = ""
    priority: int = 0


class Line(Struct, array_like=True, gc=False):
    """The waiting and the running events of the queue, a tenant or a key."""

    parent: str = QUEUE
    waiting: dict[int, Fifo] = {}
    """The line's FIFOs, by priority."""
    offered: set[int] = set()
    """The priorities at which this line waits in its parent."""
    count: int = 0
    """How many events wait in this line and in those below it."""
    running: dict[int, int] = {}
    """How many of its events each session holds."""
    next_start: float = 0.0
    """The time at which the rate allows the next start."""
    deferral: Deferral | None = None
    deferred_until: float = 0.0
    kept: UniqueWinner | None = None
    """The event that ``unique_by`` has kept for this key."""
    retrying: int = 0
    """The event whose retry defers the line."""
    held_until: float = 0.0
    """The end of the hold that a ``Retry`` has asked for."""
    starts: int = 0
    """How many events the line has started. This decides when the lower priorities have their turn."""
    last_start: int = 0
    """The event that has last advanced ``next_start``."""
    started: UniqueWinner | None = None
    """The unique event that has started last, if several of the line may run at a time."""
    interval: float = 0.0
    """The interval that ``next_start`` includes. It is 0 in rows that release 0.6 has stored."""
    paused_count: int = 0
    """How many of the line's events are counted in ``Head.paused``."""
    next_cost: float = 0.0
    """The time at which the cost rate allows the next start."""
    last_cost: float = 0.0
    """The cost of the event that has last advanced ``next_cost``."""
    cost_wait: float = 0.0
    """The seconds that ``next_cost`` includes for that event."""

    @property
    def paced_until(self) -> float:
        """The time at which both rates allow the next start."""
        return max(self.next_start, self.next_cost)

    @property
    def closed_until(self) -> float:
        return max(self.next_start, self.next_cost, self.deferred_until, self.held_until)


class KeyState(Struct, array_like=True, gc=False):
    """A summary of a busy line. The head stores it, so that a report needs no other row."""

    count: int
    running: int
    next_start: float
    deferral: Deferral | None
    deferred_until: float
    held_until: float = 0.0


class Head(Struct, array_like=True):
    """The queue's own line, together with the counters and settings that concern all lines."""

    format: int
    rules: KeyRules
    root: Line = field(default_factory=Line)
    saved_at: float = 0.0
    next_timer: float = math.inf
    """No other row has an earlier timer."""
    starts: int = 0
    """Unused. It keeps the places of the following fields in stored rows."""
    holders: set[int] = set()
    """The sessions that hold events."""
    idle: set[int] = set()
    """The sessions that have a free slot."""
    duplicates: int = 0
    deferrals: dict[Deferral, int] = {}
    """How many lines have each ``deferral``."""
    behind_retries: int = 0
    """How many events wait in lines that await a retry."""
    inherited: set[int] = set()
    """The events that were held when the lines were built, and so must not be filed when they arrive."""
    returns: dict[int, int] = {}
    """How often each waiting event was delivered without an outcome, if at all."""
    busiest: dict[str, KeyState] = {}
    """The outermost lines with the most waiting events, by name."""
    controls_version: int = 0
    """The lines have been offered again for all controls up to this version."""
    paused: int = 0
    """How many events wait in paused lines."""


class HeldEvent(Struct, array_like=True, gc=False, frozen=True):
    """An event that a session holds, with all that is needed to put it back into its line."""

    path: LinePath
    priority: int
    returns: int
    kept: UniqueWinner | None = None
    """The line's record of the event, if it has a unique key."""


HeldEvents = dict[int, HeldEvent]
"""The events that one session holds, by number."""


class RowChange(Struct, frozen=True, gc=False):
    """A change of one row. A ``state`` of None deletes it. ``timer`` is when the line must be looked at again."""

    key: str
    state: bytes | None
    timer: float | None = None
    is_new: bool = False


class RowSource(Protocol):
    """The storage of one queue's rows and events."""

    def read(self, keys: Collection[str]) -> Mapping[str, bytes]:
        """Returns the states of those of these rows that exist."""

    def timers(self, since: float, limit: int) -> list[tuple[str, float]]:
        """Returns the keys and timers of the rows with the earliest timers from ``since`` on, in order."""

    def existing(self, numbers: Collection[int]) -> Mapping[int, Headers]:
        """Returns the headers of those of these events that have not been deleted."""


def decode_head(state: bytes | None) -> Head | None:
    """Returns the stored head, or None if there is none that this release can read."""
    try:
        head = msgpack.decode(state or b"", type=Head)
    except DecodeError:
        return None
    if head.format != FORMAT:
        return None
    return head


class RowCache:
    """Loads rows when they are needed. Every row that ``get`` has returned may have been changed in place. With
    ``is_empty``, the source is not asked until the first changes have been saved."""

    def __init__(self, source: RowSource, *, is_empty: bool) -> None:
        self.is_empty = is_empty
        self.used: dict[str, object] = {}
        """The rows that ``get`` has returned since the last save."""
        self._source = source
        # The stored state and timer of each row. The timer is NaN while it is unknown, so that it equals no other.
        self._stored: dict[str, tuple[bytes | None, float | None]] = {}
        self._decoded: dict[str, object] = {}

    def load(self, keys: Iterable[str]) -> None:
        """Reads the rows that are not cached yet, all at once."""
        unread_keys = {key for key in keys if key not in self._stored}
        states: Mapping[str, bytes] = {}
        if unread_keys and not self.is_empty:
            states = self._source.read(unread_keys)
        for key in unread_keys:
            self._stored[key] = states.get(key), math.nan

    def has(self, key: str) -> bool:
        """Returns whether the row has been read."""
        return key in self._stored

    def create(self, key: str, value: object) -> None:
        """Sets the value of a row that is known not to exist, or to have been emptied."""
        self._stored.setdefault(key, (None, None))
        self._decoded[key] = self.used[key] = value

    def get[T](self, key: str, decoder: msgpack.Decoder[T], default_state: bytes) -> T:
        """Returns a row's value. A row that does not exist has the state ``default_state``."""
        value = self._decoded.get(key)
        if value is None:
            if key not in self._stored:
                self.load([key])
            state, _ = self._stored[key]
            value = self._decoded[key] = decoder.decode(state or default_state)
        self.used[key] = value
        return value  # type: ignore[return-value]

    def save(self, key: str, value: object, timer: float | None = None) -> RowChange | None:
        """Returns the change that stores the value, or None if it is stored already. None deletes the row."""
        state = None if value is None else msgpack.encode(value)
        stored_state, stored_timer = self._stored[key]
        self._stored[key] = state, timer
        if state is None:
            del self._decoded[key]
        # Only lines have timers.
        if state == stored_state and (timer == stored_timer or not isinstance(value, Line)):
            return None
        return RowChange(key, state, timer, is_new=stored_state is None)

    def end_round(self) -> None:
        """Records that all changes of the round have been saved."""
        self.used.clear()
        self.is_empty = False

    def trim(self) -> None:
        """Forgets all rows if there are too many. Call it before a round of changes."""
        if len(self._stored) > MAX_CACHED:
            self.used.clear()
            self._stored.clear()
            self._decoded.clear()
