"""Enforces a queue's limit and rates among the events that one consumer holds. Celery's ``rate_limit`` is in
``task_rates``.

Most brokers enforce these limits themselves. They deliver what may start, and a few further events of the same keys,
which wait here for their turn. RabbitMQ delivers all events of a key to one consumer, which postpones those that
cannot start soon.

Running events are read from the executors instead of being counted here, so a crash cannot leave a wrong count.
"""

import heapq
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

from postroom.base.policy.key_rules import LimitedLines, StartLimits, Throttle
from postroom.base.policy.rates import START_TOLERANCE, CostRate, advance_start, wait_after
from postroom.base.policy.report import LimitReport
from postroom.base.wire import headers as h
from postroom.brokers.lines.lines import START_TICK
from postroom.core.consumer.state.in_flight import InFlightEvent

MIN_GROUP: Final = 4  # keys with a low rate that must be due together before their events are sent ahead
MAX_SUSPECT_WAIT: Final = 1.0  # seconds that a suspect waits for the rate
MAX_SAVED_UP: Final = 0.05  # seconds of a rate that the events which wait for a thread may stand for
ROUNDING: Final = 1e-9  # seconds by which a sum of intervals may be wrong
MAX_HOLD: Final = 30.0  # seconds; events that cannot start by then are postponed
MAX_HOLD_WITHOUT_KEYS: Final = 900.0  # seconds; RabbitMQ takes events back after 30 minutes
MAX_PREFETCH: Final = 256
CROWDED_BACKLOG: Final = 200  # waiting events from which one key must leave room for others
MAX_SHARE: Final = 64  # events of one key that stay when the queue is crowded
MIN_DELAY: Final = 1.0  # seconds; RabbitMQ returns no postponed event sooner
BRISK_PACE: Final = 500  # starts a second from which a backlog moves on without being postponed
MAX_DELAY: Final = 3600.0  # seconds by which the rate limit postpones an event
MAX_DELAY_CROWDED: Final = 300.0  # seconds by which an event is postponed to make room for other keys
EARLY_RETURN_FACTOR: Final = (
    0.7  # postpone by this part of the expected wait, because a late event leaves a slot idle
)
DOUBLE_AFTER: Final = 8  # postponements of an event before its delays double
MAX_DOUBLINGS: Final = 8
MAX_KEYS: Final = 10_000  # start times from which the past ones are forgotten
DEFAULT_BACKLOG_SECONDS: Final = 1.0  # the estimate for a backlog while no run time is known
COST_WEIGHT: Final = 0.1  # of the latest start in the mean cost

Pace = tuple[str, float | CostRate]
"""A line's name with its interval or its cost rate. When a control changes the rate, the broker alone times the next
start."""

Charge = tuple[Pace, float, float]
"""A rate, the seconds of it that one start uses, and the most seconds that earlier starts may have saved."""


class _PostponedEvent(NamedTuple):
    due_at: float
    key: str


class RateLimits:
    """Decides which of a queue's waiting events its limits and rates allow to start.

    It counts by *line*, which is either the whole queue or the events that share a key. With ``follows_broker``,
    the broker has counted the events of all consumers, and only it knows what they have saved of a cost rate.
    """

    def __init__(self, throttle: Throttle, *, follows_broker: bool = False) -> None:
        self._set_throttle(throttle)
        self._follows_broker = follows_broker
        self.mean_cost = 0.0  # of the recent starts
        self._next_starts: dict[Pace, float] = {}  # when the next event may start, by time.monotonic
        self._checked_at = 0.0  # when ``start_next`` last read the clock
        self._postponements: list[_PostponedEvent] = []  # a heap
        self._postponed_by_key: Counter[str] = Counter()  # their number by key

    def change(self, throttle: Throttle) -> None:
        """Applies new limits after a reload."""
        if throttle != self.throttle:  # the estimates for postponed events no longer hold
            self._postponements.clear()
            self._postponed_by_key.clear()
        now = time.monotonic()
        for (line, rate), start_at in list(self._next_starts.items()):
            if rate == self.throttle.interval:
                self._next_starts[line, throttle.interval] = min(start_at, now + throttle.interval)
            elif isinstance(rate, CostRate) and rate == self.throttle.cost_rate and throttle.cost_rate is not None:
                factor = throttle.cost_rate.interval / rate.interval
                self._next_starts[line, throttle.cost_rate] = now + (start_at - now) * factor
        self._set_throttle(throttle)

    def _set_throttle(self, throttle: Throttle) -> None:
        self.throttle = throttle
        self._level = throttle.level
        self._declared_limits = throttle.limits

    def prefetch(self, slots: int) -> int:
        """Returns the prefetch for a queue with these limits and ``slots``. With one rate for the whole queue, it is
        ``slots`` plus the starts of ``MAX_HOLD`` seconds, so that events wait in the broker, in order. With a cost
        rate, even the most expensive events must not have to be postponed. Otherwise it is ``MAX_PREFETCH``, to have
        events of many keys."""
        throttle = self.throttle
        if throttle.by_key:
            return MAX_PREFETCH
        counts = [MAX_PREFETCH]
        if throttle.interval:
            counts.append(slots + int(MAX_HOLD / throttle.interval))
        if throttle.cost_rate is not None:
            counts.append(slots + int(MAX_HOLD_WITHOUT_KEYS / throttle.cost_rate.period))
        return min(counts)

    def start_next(
        self,
        waiting: Iterable[InFlightEvent],
        running: Iterable[InFlightEvent],
        unstarted: Iterable[InFlightEvent],
        max_events: int = 1,
    ) -> list[InFlightEvent]:
        """Returns the oldest waiting events that may start now, and counts them as started. ``running`` are the
        events in executors, and ``unstarted`` those of them that have not begun. These count as if they started now,
        or a busy machine could start many at once."""
        now = self._checked_at = time.monotonic()
        if self._next_starts:
            next_starts: dict[Pace, float] = {}
            for pace, seconds, max_saved in chain.from_iterable(map(self._charges, unstarted)):
                next_starts[pace] = next_starts.get(pace, now - START_TOLERANCE - max_saved) + seconds
                self._next_starts[pace] = max(self._next_starts.get(pace, 0.0), next_starts[pace])
        running_counts = self._count_by_line(running)
        started_events: list[InFlightEvent] = []
        for event in waiting:
            headers = event.delivery.message.headers
            if h.DEADLINE in headers and self._charges(event) and h.has_expired(headers, time.time()):
                return [*started_events, event]  # Its executor only drops it.
            if not self._is_below_limits(event, running_counts):
                continue
            if not self._next_starts or self._next_start(event) <= now:
                self.count_start(event)
                started_events.append(event)
                if len(started_events) == max_events:
                    break
                for line, _ in self._lines(event):
                    running_counts[line] += 1
        return started_events

    def starts_singly(self, waiting: Iterable[InFlightEvent]) -> bool:
        """Returns whether low rates keep the next events apart. A high rate lets a group start together, and so do
        the low rates of many keys."""
        slow_lines: list[str] = []
        for event in islice(waiting, MIN_GROUP):
            slow_lines += {line for (line, _), seconds, _ in self._charges(event) if seconds > START_TOLERANCE}
        return 0 < len(set(slow_lines)) < max(MIN_GROUP, len(slow_lines))

    def count_start(self, event: InFlightEvent) -> None:
        """Counts the event's start against the rate limits."""
        now = time.monotonic()
        event.use_rate()
        if len(self._next_starts) > MAX_KEYS:
            self._next_starts = {pace: start_at for pace, start_at in self._next_starts.items() if start_at > now}
        cost = self._cost(event)
        if cost is None:
            return
        self.mean_cost += COST_WEIGHT * (cost - self.mean_cost) if self.mean_cost else cost
        for line, limits in self._lines(event):
            next_start = self._next_starts.get((line, limits.interval), 0.0)
            if limits.interval:
                self._next_starts[line, limits.interval] = advance_start(next_start, now, wait_after(limits.interval))
            if (cost_rate := limits.cost_rate) is not None:
                next_cost = self._next_starts.get((line, cost_rate), 0.0)
                saved = _max_saved(limits) if self._follows_broker else cost_rate.saved(next_start, next_cost)
                wait = cost_rate.wait_after(cost, beside_rate=limits.interval > 0)
                self._next_starts[line, cost_rate] = advance_start(next_cost, now, wait, saved)

    def find_rate_surplus(
        self, started_events: Iterable[InFlightEvent], waiting: Collection[InFlightEvent]
    ) -> set[InFlightEvent]:
        """Returns the events that have piled up behind ``started_events``, in their lines, while no thread was free.

        A broker with lines counts an event against the rate when it delivers it, and gives the following starts to
        any consumer. So these events would start on top of the rate, and must be delivered again."""
        surplus: set[InFlightEvent] = set()
        charges = chain.from_iterable(map(self._charges, started_events))
        room = {pace: MAX_SAVED_UP + max_saved - seconds for pace, seconds, max_saved in charges}
        if all(not isinstance(rate, CostRate) and len(waiting) * rate <= MAX_SAVED_UP for _, rate in room):
            return surplus
        for event in waiting:
            if event.is_start_recorded:
                continue
            for pace, seconds, _ in self._charges(event):
                if pace not in room:
                    continue
                if room[pace] < -ROUNDING:
                    surplus.add(event)
                room[pace] -= seconds
        for event in surplus:
            event.use_rate()  # The late start has used its share of the rate.
        return surplus

    def has_room(self, suspect: InFlightEvent, running: Iterable[InFlightEvent]) -> bool:
        """Returns whether the limits let the suspect start beside the ``running`` events. A wait for the rate of
        ``MAX_SUSPECT_WAIT`` or more is ignored, because it would count as a crash if the consumer stopped while
        holding the suspect."""
        if 0.0 < self._next_start(suspect) - time.monotonic() < MAX_SUSPECT_WAIT:
            return False
        return self._is_below_limits(suspect, self._count_by_line(running))

    def find_blocking(
        self, candidates: list[InFlightEvent], waiting: Iterable[InFlightEvent], running: Iterable[InFlightEvent]
    ) -> list[InFlightEvent]:
        """Returns a running candidate for each waiting event that its rates allow to start. The candidate counts in
        all lines of that event which are full. If none is, the event waits for a slot, so any candidate will do."""
        now = time.monotonic()
        running_counts = self._count_by_line(running)
        unchosen = {event: {line for line, _ in self._lines(event)} for event in candidates}
        for event in waiting:
            if self._next_start(event) > now:
                continue
            full_lines = {line for line, limits in self._lines(event) if running_counts[line] >= limits.at_once > 0}
            chosen = next((candidate for candidate, lines in unchosen.items() if full_lines <= lines), None)
            if chosen is not None:
                del unchosen[chosen]
        return [event for event in candidates if event not in unchosen]

    def find_startable(
        self, waiting: Iterable[InFlightEvent], running: Iterable[InFlightEvent]
    ) -> list[InFlightEvent]:
        """Returns the waiting events that their rates and limits would let start beside the ``running`` ones."""
        now = time.monotonic()
        running_counts = self._count_by_line(running)
        startable_events = []
        for event in waiting:
            if self._next_start(event) <= now and self._is_below_limits(event, running_counts):
                startable_events.append(event)
                running_counts.update(line for line, _ in self._lines(event))
        return startable_events

    def due_in(self, waiting: Iterable[InFlightEvent]) -> float | None:
        """Returns the seconds until the rate lets one of the events start, or None if it blocked none when
        ``start_next`` last looked. An event that has become due since then counts, or nothing would start it."""
        if not self._next_starts:
            return None
        now = time.monotonic()
        start_times = map(self._next_start, waiting)
        earliest_start = min((start_at for start_at in start_times if start_at > self._checked_at), default=None)
        if earliest_start is None:
            return None
        return max(0.0, earliest_start - now)

    def choose_postponements(
        self, waiting: Sequence[InFlightEvent], mean_seconds: float | None, slots: int, since: float = 0.0
    ) -> list[tuple[InFlightEvent, float]]:
        """Returns the events to postpone in the broker, each with its delay, and counts them as postponed: those that
        the rate would block for too long and, if many are waiting, those that would crowd out other keys.
        ``mean_seconds`` is an event's average run time, if known. ``slots`` is the number of events that can run at
        once. Events have been waiting without a break ``since`` that monotonic time."""
        interval = self.throttle.interval
        cost_rate = self.throttle.cost_rate
        longest_interval = interval if cost_rate is None else max(interval, cost_rate.period)
        now = time.monotonic()
        is_crowded = self.throttle.by_key and len(waiting) >= CROWDED_BACKLOG
        max_wait = MAX_HOLD if self.throttle.by_key else MAX_HOLD_WITHOUT_KEYS
        if not is_crowded and longest_interval * len(waiting) < max_wait:
            return []
        self._forget_returned(now)
        waiting_counts = Counter(map(self._key, waiting))
        # So that a further key always finds room.
        share = max(1, min(MAX_SHARE, CROWDED_BACKLOG // (len(waiting_counts) + 1)))
        usual_interval = _usual_interval(self._declared_limits, self.mean_cost)
        if usual_interval and not self.throttle.at_once:
            # Postponing an event costs more than starting it, and its key may run dry meanwhile. So keep those that
            # start soon. At the beginning of a backlog it is too early to tell, because keys and slots are added.
            soon = max(MIN_DELAY, len(waiting) / BRISK_PACE)
            if now - since < MIN_DELAY:
                share = len(waiting)
            elif len(waiting) * (mean_seconds or 0.0) / slots <= soon:
                share = max(share, int(min(len(waiting), soon / usual_interval)))
        busiest_count = max(waiting_counts.values())
        if busiest_count <= share and longest_interval * busiest_count < max_wait:
            return []
        earlier_counts: Counter[str] = Counter()
        earlier_seconds: defaultdict[Pace, float] = defaultdict(float)
        postponements = []
        for event in waiting:
            key = self._key(event)
            wait = 0.0
            for pace, seconds, _ in self._charges(event):
                wait = max(wait, max(0.0, self._next_starts.get(pace, 0.0) - now) + earlier_seconds[pace])
                earlier_seconds[pace] += seconds
            if wait > max_wait:
                postponements.append((event, min(MAX_DELAY, wait)))
            elif is_crowded and earlier_counts[key] >= share:
                key_count = self._postponed_by_key[key] + waiting_counts[key]
                total_count = len(self._postponements) + len(waiting)
                backlog_seconds = self._estimate_seconds(key_count, total_count, mean_seconds, slots)
                postponements.append((event, _random_delay(event, backlog_seconds)))
            earlier_counts[key] += 1
        for event, wait in postponements:
            heapq.heappush(self._postponements, _PostponedEvent(now + wait, self._key(event)))
            self._postponed_by_key[self._key(event)] += 1
        return postponements

    def _estimate_seconds(self, key_count: int, total_count: int, mean_seconds: float | None, slots: int) -> float:
        """Estimates the seconds needed for ``key_count`` events of one key, among ``total_count`` events in total."""
        if mean_seconds is None:
            return DEFAULT_BACKLOG_SECONDS
        at_once = min(slots, self.throttle.at_once or slots)
        interval = _usual_interval(self._declared_limits, self.mean_cost)
        return max(key_count * max(interval, mean_seconds / at_once), total_count * mean_seconds / slots)

    @property
    def postponed_count(self) -> int:
        """The number of postponed events. Those that an earlier consumer postponed are unknown until they return."""
        self._forget_returned(time.monotonic())
        return len(self._postponements)

    def report_limits(self, waiting: Iterable[InFlightEvent]) -> LimitReport:
        """Returns the state of the limits for the consumer's status report."""
        postponed_count = self.postponed_count
        if not self.throttle.by_key:
            return report_of(self._declared_limits, self.mean_cost, put_off=postponed_count)
        counts = self.count_by_key(waiting)
        key = max(counts, key=counts.__getitem__, default="")
        return report_of(self._declared_limits, self.mean_cost, put_off=postponed_count, most=counts[key], key=key)

    def count_by_key(self, waiting: Iterable[InFlightEvent]) -> Counter[str]:
        """Counts the waiting and the postponed events of each key."""
        return self._postponed_by_key + Counter(map(self._key, waiting))

    def _lines(self, event: InFlightEvent) -> LimitedLines:
        """Returns the lines whose limits apply to the event."""
        if event.delivery.limits:
            return event.delivery.limits
        line = self._level
        if self.throttle.by_key:
            # This repeats ``_key`` to save two calls, because it runs several times for each start.
            key = event.delivery.message.headers.get(h.LIMIT_KEY)
            if isinstance(key, str):
                line += key
        return ((line, self._declared_limits),)

    def _cost(self, event: InFlightEvent) -> float | None:
        """Returns what the event's start costs, or None if it uses no rate, because it only gets its cost."""
        for _, limits in self._lines(event):
            if limits.cost_rate is not None:
                return limits.cost_rate.cost_in(event.delivery.message.headers)
        return 1.0

    def _charges(self, event: InFlightEvent) -> list[Charge]:
        """Returns what the event's start uses of each of its rates."""
        charges: list[Charge] = []
        for line, limits in self._lines(event):
            if limits.interval:
                charges.append(((line, limits.interval), limits.interval, 0.0))
            if limits.cost_rate is not None:
                cost = limits.cost_rate.cost_in(event.delivery.message.headers)
                if cost is None:
                    return []
                charges.append(((line, limits.cost_rate), cost * limits.cost_rate.interval, _max_saved(limits)))
        return charges

    def _next_start(self, event: InFlightEvent) -> float:
        """Returns the first tick at which all of the event's rates let it start."""
        start_at = 0.0
        for line, limits in self._lines(event):
            if limits.interval:
                start_at = max(start_at, self._next_starts.get((line, limits.interval), 0.0))
            if limits.cost_rate is not None:
                if limits.cost_rate.cost_in(event.delivery.message.headers) is None:
                    return 0.0
                start_at = max(start_at, self._next_starts.get((line, limits.cost_rate), 0.0))
        return math.ceil(start_at / START_TICK) * START_TICK

    def _count_by_line(self, events: Iterable[InFlightEvent]) -> Counter[str]:
        return Counter([line for event in events for line, _ in self._lines(event)])

    def _is_below_limits(self, event: InFlightEvent, running_counts: Counter[str]) -> bool:
        for line, limits in self._lines(event):  # noqa: SIM110 - A generator is slower, and this runs for each start.
            if 0 < limits.at_once <= running_counts[line]:
                return False
        return True

    def _key(self, event: InFlightEvent) -> str:
        """Returns the event's limit key. Events from foreign programs have none, and are counted together."""
        if not self.throttle.by_key:
            return ""
        return h.key(event.delivery.message.headers, h.LIMIT_KEY) or ""

    def _forget_returned(self, now: float) -> None:
        while self._postponements and self._postponements[0].due_at <= now:
            key = heapq.heappop(self._postponements).key
            self._postponed_by_key[key] -= 1
            if not self._postponed_by_key[key]:
                del self._postponed_by_key[key]


def report_of(
    limits: StartLimits, mean_cost: float, *, put_off: int = 0, most: int | None = None, key: str = ""
) -> LimitReport:
    """Returns the report of a line's limits, whose recent starts have cost ``mean_cost``."""
    cost_rate = limits.cost_rate
    max_cost_wait = 0.0 if cost_rate is None else cost_rate.max_cost * cost_rate.interval
    return LimitReport(limits.at_once, _usual_interval(limits, mean_cost), put_off, most, key, max_cost_wait)


def _usual_interval(limits: StartLimits, mean_cost: float) -> float:
    if limits.cost_rate is None:
        return limits.interval
    return max(limits.interval, mean_cost * limits.cost_rate.interval)


def _max_saved(limits: StartLimits) -> float:
    if limits.cost_rate is None or not limits.interval:
        return 0.0
    return limits.cost_rate.max_saved


def _random_delay(event: InFlightEvent, backlog_seconds: float) -> float:
    """Returns a random delay for an event whose key has ``backlog_seconds`` seconds of backlog, so that events return
    about as fast as they can run. The delay doubles with each postponement beyond ``DOUBLE_AFTER``."""
    # An event that keeps returning too early shows that other work occupies the slots.
    postponement_count = h.number(event.delivery.message.headers, h.PUT_OFF)
    doublings = min(MAX_DOUBLINGS, max(0, postponement_count - DOUBLE_AFTER))
    return min(MAX_DELAY_CROWDED, random.uniform(0.0, EARLY_RETURN_FACTOR * backlog_seconds) * float(2**doublings))
