"""The status reports of consumers, and the estimate of a queue's drain time."""

from collections import Counter
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Final, Literal, NamedTuple

from msgspec import Struct, structs

from postroom.base.system.disks import Disk
from postroom.base.text.advice import QueueTraits
from postroom.base.wire.event import Progress

from .failures import FailureReport
from .key_rules import StartLimits

MAX_PAYLOAD_BYTES: Final = 2000
"""How much of its payload a ``HeldEventReport`` has."""
MAX_RUNNING: Final = 100
MIN_RUN_TIME: Final = 1e-6
"""The seconds that an event is assumed to take at least, so that no calculation divides by zero."""

ConsumerMoment = Literal["ready", "stopping", "stopped"]
"""The points in its life that a consumer announces to the application."""


class Bottleneck(StrEnum):
    """Why a consumer runs no more events of a queue at a time."""

    DECLARED = "declared"
    """The handler's ``concurrency`` or ``processes``, or their default of 1."""
    POOL = "pool"
    """The pool has a fixed size."""
    STARTING = "starting"
    CEILING = "ceiling"
    CORES = "cores"
    MEMORY = "memory"
    CONNECTIONS = "connections"
    UNBOUND = "unbound"
    """The application has a database library, and the worker cannot tell which jobs use it."""
    OPEN_FILES = "open files"
    SQLITE = "sqlite"
    CONNECTION_POOL = "connection pool"
    FAILURES = "failures"
    NEW_FAILURES = "new failures"
    """More jobs at a time have brought failures, so that step was undone."""
    SLOWER = "slower"
    """More jobs at a time have made each of them slower."""
    THREADS = "threads"
    PROCESSES = "processes"
    UNPROVEN = "unproven"
    """Too few of its jobs have ended to know how much memory they need."""


class RunningEventReport(Struct, frozen=True):
    """A running event in a consumer's report. A batch is represented by its first event."""

    event: str
    seconds: float  # its run time so far
    limit: float | None  # its time limit
    executor: int  # the process id
    stack: str = ""  # only for a long-running handler that does not hang in C code
    progress: Progress | None = None
    name: str = ""
    tenant: str = ""


class Occupant(Struct, frozen=True):
    """Another queue, which runs so many ``events`` in the executors that a queue shares with it."""

    queue: str
    events: int
    longest: RunningEventReport


class HeldEventReport(Struct, frozen=True):
    """A consumer's answer about an event that it holds. ``running`` is true once the handler has started. ``attempt``
    counts from 1. ``error`` is the error of the previous attempt, if any. Only the answer to a ``DetailsQuestion``
    has the fields from ``consumer`` to ``log``."""

    running: bool
    attempt: int
    error: str
    progress: Progress | None
    consumer: str = ""
    name: str = ""
    payload: str = ""  # its beginning, with secrets masked
    execution: RunningEventReport | None = None  # of the event or its batch, if an executor runs it
    log: list[tuple[float, str, str]] = []  # the time, level and text of its latest lines
    tenant: str = ""


class LimitReport(Struct, frozen=True):
    """The state of a queue's limits in one consumer. Of several limits, it has those that delay the backlog most."""

    at_once: int  # the concurrency limit; 0 for none
    interval: float  # seconds from one start to the next, at the recent costs
    put_off: int  # events that the consumer has postponed because of the limits
    most: int | None  # the largest known backlog of a single key; None if the limits are not by key
    key: str = ""  # the key with that backlog
    max_cost_wait: float = 0.0  # seconds after the most expensive start that a cost rate allows

    @property
    def longest_interval(self) -> float:
        return max(self.interval, self.max_cost_wait)

    def least_time(self, events: int, mean: float, key_means: Mapping[str, float]) -> float:
        """Returns the seconds that a backlog needs under these limits. An event runs for ``mean`` seconds, unless
        ``key_means`` has the run time of its key."""
        limited_events = events if self.most is None else self.most
        seconds_per_event = self.interval
        if self.at_once:
            seconds_per_event = max(seconds_per_event, key_means.get(self.key, mean) / self.at_once)
        return limited_events * seconds_per_event


class ExecutorReport(Struct, frozen=True):
    """An executor in a consumer's report. ``up`` is the seconds since it started. ``memory`` is its resident size in
    bytes, or None if that is unknown. ``growth`` is the bytes per second by which it keeps growing, or 0.
    ``suspects`` are the queues whose events may cause that."""

    pid: int
    up: float
    memory: int | None = None
    growth: float = 0.0
    suspects: list[str] = []


class KeyShare(Struct, frozen=True):
    """The most frequent ordering key or limit key among ``total`` events, and the number of ``events`` with it."""

    key: str
    events: int
    total: int


class KeyWait(StrEnum):
    """Why the next event of a key has not started."""

    TURN = "turn"
    """It may start, and waits for a free handler."""
    ORDER = "order"
    """An earlier event of its key is running."""
    LIMIT = "limit"
    RATE = "rate"
    QUEUE_LIMIT = "queue limit"
    QUEUE_RATE = "queue rate"
    RETRY = "retry"
    DEBOUNCE = "debounce"
    HOLD = "hold"
    """An event of its key has raised ``Retry`` with ``hold=True``."""
    PAUSE = "pause"


BlockedBy = Literal["queue_pause", "key_pause", "queue_hold", "key_hold"]


class Closure(Struct, frozen=True):
    """A pause or a hold that keeps an event from starting. A hold ends in ``seconds``."""

    kind: BlockedBy
    seconds: float | None = None


class BusyKey(Struct, frozen=True):
    """A key with many ``waiting`` events. ``held`` are in consumers. ``reason`` is a ``KeyWait``, possibly of a later
    release, and ``seconds`` is how long it holds, if that is known."""

    key: str
    waiting: int
    held: int
    reason: str
    seconds: float | None = None
    limits: StartLimits | None = None  # those in force for this key


class KeyBacklog(Struct, frozen=True):
    """The events that wait in a queue's lines, for all consumers together."""

    waiting: int = 0
    debounced: int = 0
    retrying: int = 0  # those that await a retry in place
    behind_retries: int = 0  # those that wait for such an event
    has_timer: bool = False  # the clock alone will let some start
    busiest: list[BusyKey] = []
    paused: int = 0  # those whose key is paused
    total: StartLimits | None = None  # the limits in force for the whole queue

    @property
    def delayed(self) -> int:
        """How many are not due yet. The broker's figures count only the debounced ones as ready."""
        return self.debounced + self.retrying

    @property
    def blocked(self) -> int:
        """How many wait for another event's retry, for a pause, or for the hold of one of the busiest keys."""
        on_hold = self.paused + sum(key.waiting for key in self.busiest if key.reason == KeyWait.HOLD)
        if not on_hold:
            return self.behind_retries
        return min(self.waiting, self.behind_retries + on_hold)

    @property
    def open_keys(self) -> list[BusyKey]:
        """The busiest keys that are neither paused nor held."""
        return [key for key in self.busiest if key.reason not in (KeyWait.PAUSE, KeyWait.HOLD)]


class HeldLines(Struct, frozen=True):
    """The events that wait in one consumer for their ordering key, because the broker keeps no lines. The broker
    counts them as in hand."""

    followers: int = 0  # those behind an earlier event of their key
    retrying: int = 0  # those that await a retry at the head of their line
    behind_retries: int = 0  # the followers of these

    @property
    def total(self) -> int:
        return self.followers + self.retrying


class HistoryProgress(Struct, frozen=True):
    """How much of the history a consumer has recorded since its start, and how much of that it has written."""

    recorded: int = 0
    written: int = 0


class OldCode(Struct, frozen=True):
    """A consumer was asked to reload ``seconds`` ago, and has kept its old code. ``cause`` says why, in one line."""

    seconds: float
    cause: str


class ConsumerReport(Struct, frozen=True):
    """One consumer's status for one queue. Times are in seconds. None means never, or not known yet."""

    consumer: str
    queue: str
    up: float  # how long it has served the queue
    slots: int  # how many events it can run at once
    mean: float | None  # the recent run time of an event
    rate: float  # the recent events per second
    done: int
    in_hand: int  # events that it has received and not finished
    quiet: float | None  # the time since it last finished an event
    emptied: float | None  # the time since it last found the queue empty
    problem: str = ""  # why it cannot consume
    running: list[RunningEventReport] = []  # longest first, at most ``MAX_RUNNING``
    stopping: bool = False  # it is shutting down, and takes no new events
    executors: int = 0  # how many can take events of this queue
    limited: LimitReport | None = None  # None if the queue has no limits
    failures: FailureReport = FailureReport()
    project: list[str] = []  # see ``queues.project``; empty if unknown
    release: str = ""  # the setting ``release``
    processes: list[ExecutorReport] = []  # the executors that serve this queue; one may serve other queues too
    grace: float | None = None  # the time that running events get at a shutdown
    busiest: KeyShare | None = None  # among the events that it holds or has postponed; None if they have no keys
    disks: list[Disk] = []  # those of its disks that are nearly full
    payloads: dict[str, str] = {}  # the beginnings of those of ``running``, by id; only for those who may see them
    history: HistoryProgress | None = None
    occupants: list[Occupant] = []  # only while none of this queue's events runs; those with the most events first
    orphans: int = 0  # events that it holds until it knows whether another consumer still runs them
    commonest_name: KeyShare | None = None  # among the events that it holds
    batched: int = 0  # the events of running batches, besides the first of each
    bottleneck: str = ""  # a ``Bottleneck``, possibly of a later release, while all its slots are in use
    keys: KeyBacklog | None = None  # None unless the broker keeps the queue's events in lines
    also: list[str] = []  # on the wire, further queues that it stands for; see ``brokers/merged_reports.py``
    held_for: float = 0.0  # for how long a ``Retry`` still holds the whole queue
    unfinished: list[str] | None = None  # on request, the ids of its held events and delayed ticks
    old_code: OldCode | None = None
    former_releases: list[str] = []  # those that reloads have replaced within ``releases.ROLLOUT_SECONDS``
    reloading: bool = False  # it is loading new code
    draining: bool = False  # it starts no event until its running ones have ended, because a reload changed the queue
    traits: QueueTraits | None = None  # while there is a ``bottleneck``
    key_means: dict[str, float] = {}  # the recent run time of an event of each busy key
    lines: HeldLines = HeldLines()  # ``in_hand`` does not include these
    paused: bool = False  # it starts no event, because it has learnt of a pause or has no subscription

    @property
    def started(self) -> int:
        """How many events are running, including those that ``running`` does not list."""
        if len(self.running) < MAX_RUNNING:
            return len(self.running) + self.batched
        return min(self.in_hand, self.slots + self.batched)

    @property
    def prefetched(self) -> int:
        """How many events the consumer holds and has not started."""
        return max(0, self.in_hand - self.started)

    def with_limited_in_lines(self) -> ConsumerReport:
        """Returns the report with the events that wait for their queue's limits among its ``lines``. A broker that
        keeps lines would not have delivered them yet, so they count as ready rather than prefetched."""
        if self.limited is None:
            return self
        lines = structs.replace(self.lines, followers=self.lines.followers + self.prefetched)
        return structs.replace(self, in_hand=self.in_hand - self.prefetched, lines=lines)


class PooledCapacity(NamedTuple):
    """The ``mean`` run time of an event over several consumers, if it is known, and their total ``slots``."""

    mean: float | None
    slots: int


def have_all_answered(reports: Sequence[ConsumerReport], expected: Mapping[str, int]) -> bool:
    """Returns whether all expected consumers have answered. ``expected`` counts each queue's consumers, without the
    stopping ones. Where it is 0, any one answer is enough."""
    active_counts = Counter(report.queue for report in reports if not report.stopping)
    answered_queues = {report.queue for report in reports}
    return all(queue in answered_queues and active_counts[queue] >= count for queue, count in expected.items())


def most_frequent_key(keys: Counter[str]) -> KeyShare | None:
    """Returns the most frequent key with its share, or None if there is no key or the empty key, which stands for
    events without one, is the most frequent."""
    if not keys:
        return None
    key, events = keys.most_common(1)[0]
    if not key:
        return None
    return KeyShare(key, events, keys.total())


def main_occupant(reports: Sequence[ConsumerReport]) -> Occupant | None:
    """Returns the queue that runs the most events in this queue's pools, or None if this queue runs any itself."""
    occupants: list[Occupant] = []
    for report in reports:
        occupants += report.occupants
    if not occupants or any(report.running for report in reports):
        return None
    events: Counter[str] = Counter()
    for occupant in occupants:
        events[occupant.queue] += occupant.events
    top_occupant = max(occupants, key=lambda occupant: (events[occupant.queue], occupant.longest.seconds))
    return Occupant(top_occupant.queue, events[top_occupant.queue], top_occupant.longest)


def time_to_clear(ready: int, reports: Sequence[ConsumerReport]) -> float | None:
    """Estimates the seconds until the backlog is drained if no new events arrive, or returns None if that is unknown.
    ``ready`` is the number of events in the broker's queue and of the followers in the consumers' ``lines``."""
    events = backlog(ready, reports)
    if events == 0:
        return 0.0
    mean, slots = pooled_capacity([report for report in reports if not report.stopping])
    if mean is None:
        return None
    key_means = _pool_key_means(reports)
    waiting_mean = _mean_of_waiting_events(events, mean, reports)
    seconds = events * waiting_mean / slots
    if events > slots and any(report.busiest and not report.limited for report in reports):
        # The events of an ordering key run one at a time, so a few keys leave most slots idle.
        running_count = sum(len(report.running) for report in reports)
        rate = sum(report.rate for report in reports)
        busy_slots = max(1, running_count, mean * rate)
        seconds = max(seconds, events * waiting_mean / busy_slots)
    for key in busy_keys(reports):
        if key.reason == KeyWait.ORDER:
            seconds = max(seconds, key.waiting * key_means.get(key.key, mean))
    for report in reports:
        if report.limited is not None:
            seconds = max(seconds, report.limited.least_time(events, waiting_mean, key_means))
    return seconds


def _pool_key_means(reports: Sequence[ConsumerReport]) -> dict[str, float]:
    """Returns the run time of an event of each busy key, as the mean of the consumers that have measured it."""
    samples: dict[str, list[float]] = {}
    for report in reports:
        for key, mean in report.key_means.items():
            samples.setdefault(key, []).append(mean)
    return {key: sum(means) / len(means) for key, means in samples.items()}


def _mean_of_waiting_events(events: int, mean: float, reports: Sequence[ConsumerReport]) -> float:
    """Returns the expected run time of one of the waiting ``events``. It differs from the ``mean`` of the finished
    ones if the keys with a backlog are slower or faster than the others."""
    waiting_counts: dict[str, int] = {}
    for report in reports:
        waiting_counts |= count_busy_keys(report.keys, report.busiest)
    key_means = _pool_key_means(reports)
    extra_seconds = sum(count * (key_means.get(key, mean) - mean) for key, count in waiting_counts.items())
    return mean + extra_seconds / max(events, sum(waiting_counts.values()), 1)


def count_busy_keys(lines: KeyBacklog | None, busiest: KeyShare | None) -> dict[str, int]:
    """Returns how many events wait under each of the busiest keys. Without lines, only one such key is known."""
    if lines is not None:
        return {key.key: key.waiting for key in lines.open_keys}
    if busiest is not None:
        return {busiest.key: busiest.events}
    return {}


def busy_keys(reports: Sequence[ConsumerReport]) -> list[BusyKey]:
    """Returns the keys with the most waiting events, the busiest first. All consumers see the same lines."""
    return next((report.keys.busiest for report in reports if report.keys), [])


def binding_limit(ready: int, reports: Sequence[ConsumerReport]) -> LimitReport | None:
    """Returns the queue's limits if they hold its backlog back, so that further consumers would not help."""
    limits = next((report.limited for report in reports if report.limited), None)
    mean, slots = pooled_capacity(reports)
    if limits is None or mean is None:
        return None
    events = backlog(ready, reports)
    waiting_mean = _mean_of_waiting_events(events, mean, reports)
    time_without_limits = events * (waiting_mean / slots)
    if limits.least_time(events, waiting_mean, _pool_key_means(reports)) < time_without_limits:
        return None
    return limits


def backlog(ready: int, reports: Sequence[ConsumerReport]) -> int:
    """Returns the number of waiting events: ready in the broker, prefetched but unstarted, or postponed by limits.
    Those behind a retry or a hold of their key do not count, because no consumer could start them."""
    prefetched_count = sum(max(0, report.in_hand - report.slots) for report in reports)
    return max(0, ready - count_blocked(reports)) + count_postponed(reports) + prefetched_count


def count_blocked(reports: Sequence[ConsumerReport]) -> int:
    """Returns how many of the ready events wait for a retry, a pause or a hold of their key."""
    in_broker = max((report.keys.blocked for report in reports if report.keys), default=0)
    return in_broker + sum(report.lines.behind_retries for report in reports)


def count_postponed(reports: Sequence[ConsumerReport]) -> int:
    """Returns the number of events that the queue's limits have postponed."""
    return sum(report.limited.put_off for report in reports if report.limited)


def pooled_capacity(reports: Sequence[ConsumerReport]) -> PooledCapacity:
    """Returns an event's mean run time over all consumers, and their total number of slots. A consumer that has not
    finished an event yet is assumed to be as fast as the others."""
    slots = sum(report.slots for report in reports)
    measured_reports = [report for report in reports if report.mean is not None]
    if not measured_reports:
        return PooledCapacity(mean=None, slots=slots)
    measured_slots = sum(report.slots for report in measured_reports)
    rate = sum(report.slots / max(report.mean or 0.0, MIN_RUN_TIME) for report in measured_reports)
    return PooledCapacity(mean=measured_slots / rate, slots=slots)
