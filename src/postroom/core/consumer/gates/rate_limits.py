"""Enforces a queue's limit and rate among the events that one consumer holds. Celery's ``rate_limit`` is in
``task_rates``.

A broker with lines delivers only what may start, and followers, which wait here for their turn. RabbitMQ delivers all
events of a key to one consumer, which postpones those that cannot start soon.

Running events are read from the executors instead of being counted here, so a crash cannot leave a wrong count.
"""

import heapq
import random
import time
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from postroom.base.policy.key_rules import LimitedLines, StartLimits, Throttle
from postroom.base.policy.report import LimitReport
from postroom.base.wire import headers as h
from postroom.brokers.lines.lines import START_TOLERANCE
from postroom.core.consumer.state.in_flight import InFlightEvent

UNSTARTED_INTERVAL: Final = 0.005  # seconds between checks whether an executor has started an event
MAX_SUSPECT_WAIT: Final = 1.0  # seconds that a suspect waits for the rate
MAX_SAVED_UP: Final = 0.1  # seconds of a rate that the events which wait for a thread may stand for
MAX_HOLD: Final = 30.0  # seconds; events that cannot start by then are postponed
MAX_HOLD_WITHOUT_KEYS: Final = 900.0  # seconds; RabbitMQ takes events back after 30 minutes
MAX_PREFETCH: Final = 256
CROWDED: Final = 200  # waiting events from which one key must leave room for others
MAX_SHARE: Final = 64  # events of one key that stay when the queue is crowded
MAX_DELAY: Final = 3600.0  # seconds by which the rate limit postpones an event
MAX_DELAY_CROWDED: Final = 300.0  # seconds by which an event is postponed to make room for other keys
EARLY: Final = 0.7  # postpone by this part of the expected wait, because a late event leaves a slot idle
DOUBLE_AFTER: Final = 8  # postponements of an event before its delays double
MAX_DOUBLINGS: Final = 8
MAX_KEYS: Final = 10_000

Pace = tuple[str, float]
"""A line's name with its interval. When a control changes the rate, the broker alone times the next start."""


class RateLimits:
    def __init__(self, throttle: Throttle) -> None:
        self._set_throttle(throttle)
        self._next: dict[Pace, float] = {}  # when the next event may start, by time.monotonic
        self._checked = 0.0  # when ``start_next`` last read the clock
        self._put_off: list[tuple[float, str]] = []  # a heap of postponed events: (due time, key)
        self._put_off_of: Counter[str] = Counter()  # their number by key

    def change(self, throttle: Throttle) -> None:
        """Applies new limits after a reload."""
        if throttle != self.throttle:  # the estimates for postponed events no longer hold
            self._put_off.clear()
            self._put_off_of.clear()
        latest = time.monotonic() + throttle.interval
        for (line, interval), moment in list(self._next.items()):
            if interval == self.throttle.interval:
                self._next[line, throttle.interval] = min(moment, latest)
        self._set_throttle(throttle)

    def _set_throttle(self, throttle: Throttle) -> None:
        self.throttle = throttle
        self._level = throttle.level
        self._declared = StartLimits(throttle.at_once, throttle.interval)

    def prefetch(self, slots: int) -> int:
        """Returns the prefetch for a queue with these limits and ``slots``. With one rate for the whole queue, it is
        ``slots`` plus the starts of ``MAX_HOLD`` seconds, so that events wait in the broker, in order. Otherwise it
        is ``MAX_PREFETCH``, to have events of many keys."""
        interval = self.throttle.interval
        if self.throttle.by_key or not interval:
            return MAX_PREFETCH
        return min(MAX_PREFETCH, slots + int(MAX_HOLD / interval))

    def start_next(
        self, waiting: Iterable[InFlightEvent], running: Iterable[InFlightEvent], unstarted: Iterable[InFlightEvent]
    ) -> InFlightEvent | None:
        """Returns the oldest waiting event that may start now, if any, and counts it as started. ``running`` are the
        events in executors, and ``unstarted`` those of them that have not begun. An unstarted event blocks its key,
        because a busy machine could otherwise start several at the same moment."""
        now = self._checked = time.monotonic()
        has_rate = bool(self._next)
        for event in unstarted if has_rate else ():
            for pace in self._paces(event):
                self._next[pace] = max(self._next.get(pace, 0.0), now + min(UNSTARTED_INTERVAL, pace[1]))
        busy = self._count_by_line(running)
        for event in waiting:
            headers = event.delivery.message.headers
            if h.DEADLINE in headers and self._paces(event) and h.has_expired(headers, time.time()):
                return event  # Its executor only drops it.
            if self._is_below_limits(event, busy) and (not has_rate or self._next_start(event) <= now):
                self.started(event)
                return event
        return None

    def started(self, event: InFlightEvent) -> None:
        """Counts the event's start against the rate limits."""
        now = time.monotonic()
        event.delivery.is_unstarted = False
        if len(self._next) > MAX_KEYS:
            self._next = {pace: moment for pace, moment in self._next.items() if moment > now}
        for pace in self._paces(event):
            self._next[pace] = max(self._next.get(pace, 0.0), now - START_TOLERANCE) + pace[1]

    def saved_up(self, started: InFlightEvent, waiting: Collection[InFlightEvent]) -> set[InFlightEvent]:
        """Returns the events that have piled up behind ``started``, in its lines, while no thread was free.

        A broker with lines counts an event against the rate when it delivers it, and gives the following starts to
        any consumer. So these events would start on top of the rate, and must be delivered again."""
        surplus: set[InFlightEvent] = set()
        for pace in self._paces(started):
            behind = [event for event in waiting if pace in self._paces(event) and not event.is_start_recorded]
            surplus.update(behind[int(MAX_SAVED_UP / pace[1]) :])
        for event in surplus:
            event.delivery.is_unstarted = False  # The late start has used its share of the rate.
        return surplus

    def has_room(self, suspect: InFlightEvent, running: Iterable[InFlightEvent]) -> bool:
        """Returns whether the limits let the suspect start beside the ``running`` events. A wait for the rate of
        ``MAX_SUSPECT_WAIT`` or more is ignored, because it would count as a crash if the consumer stopped while
        holding the suspect."""
        if 0.0 < self._next_start(suspect) - time.monotonic() < MAX_SUSPECT_WAIT:
            return False
        return self._is_below_limits(suspect, self._count_by_line(running))

    def due_in(self, waiting: Iterable[InFlightEvent]) -> float | None:
        """Returns the seconds until the rate lets one of the events start, or None if it blocked none when
        ``start_next`` last looked. An event that has become due since then counts, or nothing would start it."""
        now = time.monotonic()
        moments = map(self._next_start, waiting if self._next else ())
        return min((max(0.0, moment - now) for moment in moments if moment > self._checked), default=None)

    def to_postpone(
        self, waiting: Sequence[InFlightEvent], mean: float | None, slots: int
    ) -> list[tuple[InFlightEvent, float]]:
        """Returns the events to postpone in the broker, each with its delay, and counts them as postponed: those that
        the rate would block for too long and, if many are waiting, those that would crowd out other keys. ``mean`` is
        an event's average run time, if known. ``slots`` is the number of events that can run at once."""
        interval, now = self.throttle.interval, time.monotonic()
        crowded = self.throttle.by_key and len(waiting) >= CROWDED
        held = MAX_HOLD if self.throttle.by_key else MAX_HOLD_WITHOUT_KEYS
        if not crowded and interval * len(waiting) < held:
            return []
        self._forget_returned(now)
        of_key = Counter(map(self._key, waiting))
        share = max(1, min(MAX_SHARE, CROWDED // (len(of_key) + 1)))  # so that a further key always finds room
        before: Counter[str] = Counter()
        chosen = []
        for event in waiting:
            key = self._key(event)
            wait = max(0.0, self._next_start(event) - now) + before[key] * interval
            if wait > held:
                chosen.append((event, min(MAX_DELAY, wait)))
            elif crowded and before[key] >= share:
                work = self._time_for(
                    self._put_off_of[key] + of_key[key], len(self._put_off) + len(waiting), mean, slots
                )
                chosen.append((event, _until_needed(event, work)))
            before[key] += 1
        for event, wait in chosen:
            heapq.heappush(self._put_off, (now + wait, self._key(event)))
            self._put_off_of[self._key(event)] += 1
        return chosen

    def _time_for(self, of_key: int, of_all: int, mean: float | None, slots: int) -> float:
        """Estimates the seconds needed for ``of_key`` events of one key, among ``of_all`` events in total."""
        if mean is None:
            return 1.0
        at_once = min(slots, self.throttle.at_once or slots)
        return max(of_key * max(self.throttle.interval, mean / at_once), of_all * mean / slots)

    @property
    def put_off(self) -> int:
        """The number of postponed events. Those that an earlier consumer postponed are unknown until they return."""
        self._forget_returned(time.monotonic())
        return len(self._put_off)

    def limited(self, waiting: Iterable[InFlightEvent]) -> LimitReport:
        """Returns the state of the limits for the consumer's status report."""
        put_off, most = self.put_off, None
        if self.throttle.by_key:
            most = max(self.by_key(waiting).values(), default=0)
        return LimitReport(self.throttle.at_once, self.throttle.interval, put_off, most)

    def by_key(self, waiting: Iterable[InFlightEvent]) -> Counter[str]:
        """Counts the waiting and the postponed events of each key."""
        return self._put_off_of + Counter(map(self._key, waiting))

    def _lines(self, event: InFlightEvent) -> LimitedLines:
        """Returns the lines whose limits apply to the event."""
        return event.delivery.limits or ((self._level + self._key(event), self._declared),)

    def _paces(self, event: InFlightEvent) -> list[Pace]:
        return [(line, limits.interval) for line, limits in self._lines(event) if limits.interval]

    def _next_start(self, event: InFlightEvent) -> float:
        """Returns the time from which all of the event's rates let it start."""
        moment = 0.0
        for line, limits in self._lines(event):
            if limits.interval:
                moment = max(moment, self._next.get((line, limits.interval), 0.0))
        return moment

    def _count_by_line(self, events: Iterable[InFlightEvent]) -> Counter[str]:
        return Counter([line for event in events for line, _ in self._lines(event)])

    def _is_below_limits(self, event: InFlightEvent, busy: Counter[str]) -> bool:
        for line, limits in self._lines(event):  # noqa: SIM110 - A generator is slower, and this runs for each start.
            if 0 < limits.at_once <= busy[line]:
                return False
        return True

    def _key(self, event: InFlightEvent) -> str:
        """Returns the event's limit key. Events from foreign programs have none, and are counted together."""
        return (h.key(event.delivery.message.headers, h.LIMIT_KEY) or "") if self.throttle.by_key else ""

    def _forget_returned(self, now: float) -> None:
        while self._put_off and self._put_off[0][0] <= now:
            _, key = heapq.heappop(self._put_off)
            self._put_off_of[key] -= 1
            if not self._put_off_of[key]:
                del self._put_off_of[key]


def _until_needed(event: InFlightEvent, work: float) -> float:
    """Returns a random delay for an event whose key has ``work`` seconds of backlog, so that events return about as
    fast as they can run. The delay doubles with each postponement beyond ``DOUBLE_AFTER``."""
    # An event that keeps returning too early shows that other work occupies the slots.
    doubled = min(MAX_DOUBLINGS, max(0, h.number(event.delivery.message.headers, h.PUT_OFF) - DOUBLE_AFTER))
    return min(MAX_DELAY_CROWDED, random.uniform(0.0, EARLY * work) * float(2**doubled))
