"""A queue's options for keys, limits and priorities, and what they mean for one event.

A *line* holds the waiting events that share a key, and its *level* is the kind of that key. See
``brokers/lines/README.md``.
"""

from functools import cached_property
from typing import Final, Literal

from msgspec import Struct, structs

from postroom.base.wire import headers as h
from postroom.base.wire import stored_keys
from postroom.base.wire.message import Headers, bounded_key
from postroom.base.wire.tenants import tenant_of

from .rates import CostRate

Keep = Literal["latest", "first"]

UniqueKey = tuple[str, str, int]
"""An opaque deduplication key. It consists of a field's name with the tenant, its value and the payload's version."""

LinePath = tuple[str, ...]
"""The names of an event's lines below the queue's: that of its tenant, then that of its ordering or unique key."""

# The name of a line is one of these letters, followed by the key. The queue's own line has the empty name.
QUEUE: Final = ""
TENANT: Final = "t"
ORDER: Final = "o"
UNIQUE: Final = "u"

_SHARED_IF_MISSING: Final = (h.FAIR_KEY, h.LIMIT_KEY)


class StartLimits(Struct, frozen=True, gc=False):
    """The limits of one line, across all machines. ``at_once`` is how many events may run at the same time, and
    ``interval`` is the seconds between two starts; 0 means no limit."""

    at_once: int = 0
    interval: float = 0.0
    is_paused: bool = False
    cost_rate: CostRate | None = None

    @property
    def has_rate(self) -> bool:
        return self.interval > 0 or self.cost_rate is not None


UNLIMITED: Final = StartLimits()
ONE_AT_A_TIME: Final = StartLimits(at_once=1)

LimitedLines = tuple[tuple[str, StartLimits], ...]
"""Those of an event's lines that have limits, by name."""


class Throttle(Struct, frozen=True):
    """The options ``limit``, ``rate`` and ``cost_rate``, as workers store them and as RabbitMQ's gate enforces them.
    With ``by_key``, they count each key separately. With ``unique``, that key is the one of ``unique_by``."""

    at_once: int = 0
    interval: float = 0.0
    by_key: bool = False
    unique: bool = False
    cost_rate: CostRate | None = None

    @property
    def limits(self) -> StartLimits:
        return StartLimits(self.at_once, self.interval, cost_rate=self.cost_rate)

    @property
    def level(self) -> str:
        """The kind of line that they count."""
        if self.unique:
            return UNIQUE
        return TENANT if self.by_key else QUEUE


class Uniqueness(Struct, frozen=True):
    """The options that go with ``unique_by``. The times are in seconds."""

    keep: Keep = "latest"
    debounce: float = 0.0
    debounce_max: float = 0.0


class KeyRules(Struct, frozen=True, dict=True):
    """Everything that decides which of a queue's events may start next. ``unique`` has an entry for each job of a
    shared queue that has ``unique_by``, or one with the empty name if the queue itself has it.

    The lines read only ``key_headers`` and ``limits``, which translate the options once into levels."""

    throttle: Throttle | None = None
    ordered: bool = False
    fair: bool = False
    priorities: bool = False
    unique: dict[str, Uniqueness] = {}
    fields: dict[str, str] = {}
    """Where the payloads have the keys that no function computes: see ``stored_keys``."""
    total: StartLimits | None = None
    """The limits of the whole queue, if ``throttle`` counts keys."""
    ignores_limits: bool = False
    """Whether only the pauses among the queue's controls apply, as in a test."""

    @cached_property
    def key_headers(self) -> dict[str, str]:
        """The header that has the key of each level below the queue, the outermost first."""
        headers = {}
        if self.unique:
            headers[UNIQUE] = h.UNIQUE_KEY
        if self.throttle is not None:
            headers[self.throttle.level] = h.LIMIT_KEY
        if self.fair:
            headers[TENANT] = h.FAIR_KEY
        if self.ordered:
            headers[ORDER] = h.KEY
        return {level: headers[level] for level in (TENANT, ORDER, UNIQUE) if level in headers}

    @cached_property
    def limits(self) -> dict[str, StartLimits]:
        """The declared limits of each level."""
        limits = {QUEUE: self.total or UNLIMITED, TENANT: UNLIMITED, ORDER: ONE_AT_A_TIME, UNIQUE: ONE_AT_A_TIME}
        if self.throttle is not None:
            limits[self.throttle.level] = self.throttle.limits
        return limits

    @cached_property
    def key_level(self) -> str | None:
        """The outermost level that has keys. Holds and controls apply to its lines."""
        return next(iter(self.key_headers), None)

    @cached_property
    def key_fields(self) -> str:
        """The fields that name the keys of ``key_level``."""
        return self.fields_of(self.key_level or QUEUE)

    @cached_property
    def has_rate(self) -> bool:
        return any(limits.has_rate for limits in self.limits.values())

    @cached_property
    def cost_rate(self) -> CostRate | None:
        """The declared cost rate, whichever level it counts."""
        return next((limits.cost_rate for limits in self.limits.values() if limits.cost_rate is not None), None)

    @cached_property
    def has_limits_per_key(self) -> bool:
        """Whether ``limit`` and ``rate`` count each key. Beside ``unique_by`` alone, they are stored as ``total``."""
        if self.throttle is None or not self.throttle.by_key:
            return False
        return not self.throttle.unique or self.total is None or self.throttle.limits.has_rate

    @cached_property
    def is_exclusive(self) -> bool:
        """Whether a running event keeps others from starting."""
        return any(self.limits[level].at_once for level in (QUEUE, *self.key_headers))

    @cached_property
    def followed_level(self) -> str | None:
        """The kind of line whose limit a consumer enforces too, so that it may hold more events than may run."""
        if self.has_rate or self.total is not None:
            return None
        for level in (QUEUE, *self.key_headers):
            if level != UNIQUE and self.limits[level].at_once:
                return level
        return None

    def without_costs(self) -> KeyRules:
        """Returns the rules as release 0.11 stores them again after it has read them."""
        throttle = self.throttle and structs.replace(self.throttle, cost_rate=None)
        total = self.total and structs.replace(self.total, cost_rate=None)
        return structs.replace(self, throttle=throttle, total=total)

    def why_lines_are_needed(self) -> str:
        """Returns what RabbitMQ cannot enforce, and what to do instead. Returns an empty string if it can do all."""
        if self.fair:
            option = "fair_by, or limit_by without a limit or rate,"
            alternative = "use limit_by with a limit"
        elif self.total is not None:
            option = "a limit or rate for the whole queue beside limit_by or unique_by"
            alternative = "leave out that key, or count each key with limit_by, limit and rate"
        elif self.priorities:
            option = "priorities=True"
            alternative = "use urgent=True, or another queue"
        elif any(uniqueness.debounce for uniqueness in self.unique.values()):
            option = "debounce"
            alternative = 'give the same key as limit_by, and a rate such as rate="1/m"'
        elif any(uniqueness.keep == "first" for uniqueness in self.unique.values()):
            option = 'keep="first"'
            alternative = "use once=True with your own job_id"
        elif self.key_headers.get(UNIQUE) == h.UNIQUE_KEY:
            option = "unique_by with limit_by or on a shared queue"
            alternative = "give the job its own queue, without limit_by"
        elif self.ordered and self.throttle is not None:
            option = "order_by with limit or rate"
            alternative = "use concurrency"
        else:
            return ""
        return f"{option} needs SQLite or PostgreSQL as the broker; on RabbitMQ, {alternative}"

    def lacks_keys(self, headers: Headers) -> bool:
        """Returns whether an event needs ``with_keys``, as it does if it is older than the queue's options."""
        return stored_keys.lacks_keys(self.fields, headers)

    def with_keys(self, headers: Headers, body: bytes) -> Headers:
        """Returns the headers with the missing keys that the payload has."""
        return stored_keys.with_keys(self.fields, headers, body)

    def path_of(self, headers: Headers) -> LinePath:
        """Returns the lines of an event. Events without a key share one tenant and one limit, and have no order."""
        path: LinePath = ()
        for level, header in self.key_headers.items():
            if header in _SHARED_IF_MISSING or h.key(headers, header) is not None:
                path += (_line_name(level, headers, header),)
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

    def fields_of(self, level: str) -> str:
        """Returns the payload's fields that name a level's keys, or an empty string if they are not known."""
        return stored_keys.describe_source(self.fields.get(self.key_headers.get(level, "")))


def unique_key(headers: Headers) -> UniqueKey | None:
    """Returns the event's deduplication key. Of the waiting events with the same key, only one must run.

    Returns None for an event that must always run: one whose result is awaited; one that cancels another or only
    awaits its burial; and one without a key, from a foreign program. The key includes the payload's version, because
    a consumer may be unable to read another version, and the tenant, which not every key header has.
    """
    if h.awaits_result(headers) or h.CANCELS in headers or h.BURYING in headers:
        return None
    version = h.number(headers, h.VERSION, 1)
    key = h.key(headers, h.UNIQUE_KEY)
    if key is not None:
        return tenant_of(headers).key_suffix, key, version
    field = h.text(headers, h.UNIQUE_BY)
    key = h.key(headers, h.LIMIT_KEY)
    if not field or key is None:
        return None
    return field + tenant_of(headers).key_suffix, key, version


def _line_name(kind: str, headers: Headers, header: str) -> str:
    key = h.text(headers, header)
    if not key.isascii():
        key = key.encode(errors="backslashreplace").decode()  # a foreign program may write a lone surrogate
    return kind + bounded_key(key)
