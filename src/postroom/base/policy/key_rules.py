"""A queue's options for keys, limits and priorities, and what they mean for one event."""

from typing import Final, Literal

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire import stored_keys
from postroom.base.wire.message import Headers, bounded_key

Keep = Literal["latest", "first"]

UniqueKey = tuple[str, str, int]

LinePath = tuple[str, ...]
"""The names of an event's lines below the queue's: that of its tenant, then that of its ordering or unique key."""

# The name of a line is one of these letters, followed by the key. The queue's own line has the empty name.
QUEUE: Final = ""
TENANT: Final = "t"
ORDER: Final = "o"
UNIQUE: Final = "u"


class Throttle(Struct, frozen=True):
    """A queue's limits across all machines. ``at_once`` is how many events may run at the same time, and ``interval``
    is the seconds between two starts; 0 means no limit. With ``by_key``, the limits apply to each key separately.
    With ``unique``, that key is the one of ``unique_by``."""

    at_once: int = 0
    interval: float = 0.0
    by_key: bool = False
    unique: bool = False


class Uniqueness(Struct, frozen=True):
    """The options that go with ``unique_by``. The times are in seconds."""

    keep: Keep = "latest"
    debounce: float = 0.0
    debounce_max: float = 0.0


class KeyRules(Struct, frozen=True):
    """Everything that decides which of a queue's events may start next. ``unique`` has an entry for each job of a
    shared queue that has ``unique_by``, or one with the empty name if the queue itself has it."""

    throttle: Throttle | None = None
    ordered: bool = False
    fair: bool = False
    priorities: bool = False
    unique: dict[str, Uniqueness] = {}
    fields: dict[str, str] = {}
    """Where the payloads have the keys that no function computes: see ``stored_keys``."""

    @property
    def is_exclusive(self) -> bool:
        """Whether a running event keeps others from starting."""
        return self.ordered or bool(self.unique) or (self.throttle is not None and self.throttle.at_once > 0)

    @property
    def throttled_level(self) -> str | None:
        """The kind of line to which ``limit`` and ``rate`` apply."""
        if self.throttle is None:
            return None
        if self.throttle.unique:
            return UNIQUE
        return TENANT if self.throttle.by_key else QUEUE

    @property
    def followed_level(self) -> str | None:
        """The kind of line whose limit a consumer enforces too, so that it may hold more events than may run."""
        if self.throttle is None:
            return ORDER if self.ordered else None
        return None if self.throttle.interval or self.throttle.unique else self.throttled_level

    def why_lines_are_needed(self) -> str:
        """Returns what RabbitMQ cannot enforce, and what to do instead. Returns an empty string if it can do all."""
        modes = self.unique.values()
        has_own_unique_key = bool(self.unique) and self.throttled_level != UNIQUE
        for is_used, option, alternative in (
            (self.fair, "fair_by", "use limit_by with a limit"),
            (self.priorities, "priorities=True", "use urgent=True, or another queue"),
            (any(mode.debounce for mode in modes), "debounce", 'give a rate, such as rate="1/m"'),
            (any(mode.keep == "first" for mode in modes), 'keep="first"', "use once=True with your own event_id"),
            (
                has_own_unique_key,
                "unique_by with limit_by or on a shared queue",
                "give the job its own queue, without limit_by",
            ),
            (self.ordered and self.throttle is not None, "order_by with limit or rate", "use concurrency"),
        ):
            if is_used:
                return f"{option} needs SQLite or PostgreSQL as the broker; on RabbitMQ, {alternative}"
        return ""

    def limits(self) -> dict[str, tuple[int, float]]:
        """Returns the limit and the interval for each kind of line."""
        limits = {QUEUE: (0, 0.0), TENANT: (0, 0.0), ORDER: (1, 0.0), UNIQUE: (1, 0.0)}
        if self.throttle is not None and self.throttled_level is not None:
            limits[self.throttled_level] = self.throttle.at_once, self.throttle.interval
        return limits

    def lacks_keys(self, headers: Headers) -> bool:
        """Returns whether an event needs ``with_keys``, as it does if it is older than the queue's options."""
        return stored_keys.lacks_keys(self.fields, headers)

    def with_keys(self, headers: Headers, body: bytes) -> Headers:
        """Returns the headers with the missing keys that the payload has."""
        return stored_keys.with_keys(self.fields, headers, body)

    def path_of(self, headers: Headers) -> LinePath:
        """Returns the lines of an event. Events without a key share one tenant and one limit, and have no order."""
        level = self.throttled_level
        path: LinePath = ()
        if self.fair:
            path += (_line_name(TENANT, headers, h.FAIR_KEY),)
        elif level == TENANT:
            path += (_line_name(TENANT, headers, h.LIMIT_KEY),)
        if self.ordered and h.key(headers) is not None:
            path += (_line_name(ORDER, headers, h.KEY),)
        elif level == UNIQUE:
            path += (_line_name(UNIQUE, headers, h.LIMIT_KEY),)
        elif self.unique and h.UNIQUE_KEY in headers:
            path += (_line_name(UNIQUE, headers, h.UNIQUE_KEY),)
        return path

    def uniqueness_of(self, headers: Headers) -> Uniqueness | None:
        """Returns how the event is deduplicated, or None if it must run in any case."""
        if not self.unique or unique_key(headers) is None:
            return None
        return self.unique.get("") or self.unique.get(h.name_of(headers))

    def retries_in_place(self, headers: Headers) -> bool:
        """Returns whether the event stays first in its line while it awaits a retry."""
        if self.ordered and h.key(headers) is not None:
            return True
        return self.uniqueness_of(headers) is not None

    def held_line(self, headers: Headers) -> str:
        """Returns the line that a hold of this event closes: that of its outermost key, or else the queue's."""
        path = self.path_of(headers)
        return path[0] if path else QUEUE

    def fields_of(self, kind: str) -> tuple[str, ...]:
        """Returns the payload's fields by which tenants or the keys of a limit are named, as far as that is known."""
        if kind == TENANT and self.fair:
            return stored_keys.field_names(self.fields.get(h.FAIR_KEY))
        if kind != QUEUE and kind == self.throttled_level:
            return stored_keys.field_names(self.fields.get(h.LIMIT_KEY) or self.fields.get(h.UNIQUE_BY))
        return ()


def unique_key(headers: Headers) -> UniqueKey | None:
    """Returns the event's deduplication key. Of the waiting events with the same key, only one must run.

    Returns None for an event that must always run: one whose result is awaited; one that cancels another or only
    awaits its burial; and one without a key, from a foreign program. The key includes the payload's version, because
    a consumer may be unable to read another version.
    """
    if h.awaits_result(headers) or h.CANCELS in headers or h.BURYING in headers:
        return None
    version = h.number(headers, h.VERSION, 1)
    if (key := h.key(headers, h.UNIQUE_KEY)) is not None:
        return "", key, version
    field, key = h.text(headers, h.UNIQUE_BY), h.key(headers, h.LIMIT_KEY)
    return None if not field or key is None else (field, key, version)


def _line_name(kind: str, headers: Headers, header: str) -> str:
    key = h.text(headers, header)
    if not key.isascii():
        key = key.encode(errors="backslashreplace").decode()  # a foreign program may write a lone surrogate
    return kind + bounded_key(key)
