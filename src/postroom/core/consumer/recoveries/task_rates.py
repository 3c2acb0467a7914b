"""Enforces Celery's ``rate_limit``: how often events of one name start in this consumer, while others go ahead.

An event that comes too early is postponed in the broker. There it may be purged, and meanwhile the rate may be raised
or consumers may be added. So it is promised no start time: it returns well before a distant turn, and its turn is
computed again from the number of older events that still wait, which is a *review*. All times are monotonic.
"""

import heapq
import math
from bisect import bisect_left, insort
from collections import defaultdict
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message

MAX_BURST: Final = 1.0  # seconds; RabbitMQ rounds delays up, so the postponed events of one second return together
OVERDUE: Final = 2.0  # seconds after which nothing waits any longer for an event that should have returned
FIRST_REVIEW: Final = 5.0  # seconds after the next turn at which a new event returns, in case the backlog was purged
MIN_REVIEW: Final = 60.0  # seconds; after that, an event whose turn is nearer than this is postponed until its turn
REVIEW_STEP: Final = 0.2  # seconds of delay for each older event, so that the load grows with the backlog's logarithm
OVERBOOKING: Final = 3  # events for each turn while some go missing, because they return to other consumers
MAX_DELAY: Final = 86400.0
MAX_REMEMBERED: Final = 100_000  # postponed events of one name whose order is kept

Key = tuple[float, str]
"""An event's publication time and id, by which a backlog is ordered."""


class TaskRates:
    """Keeps a backlog for each name."""

    def __init__(self) -> None:
        self._backlogs: defaultdict[str, PostponedTasks] = defaultdict(PostponedTasks)

    def delay(self, name: str, interval: float, message: Message, now: float) -> float:
        """Returns the seconds by which an event must be postponed. With 0 it may start, and is counted."""
        key = message.published, message.id
        return self._backlogs[name].delay(key, interval, h.PUT_OFF in message.headers, now)


class PostponedTasks:
    """The events of one name that this consumer has postponed and expects back."""

    def __init__(self) -> None:
        self._order: list[Key] = []  # sorted
        self._due: dict[Key, float] = {}
        self._returns: list[tuple[float, Key]] = []  # a heap, which may still have events that have returned
        self._last_start = self._last_start_in_order = -math.inf
        self._last_return = self._last_missing = self._last_overflow = -math.inf

    def delay(self, key: Key, interval: float, was_postponed: bool, now: float) -> float:
        """Returns the event's delay, and records either its start or its postponement."""
        due = self._remove(key)
        if was_postponed:
            self._forget_missing(now if due is None else due, now)
        ahead = bisect_left(self._order, key)
        start = max(now, self._last_start + interval)
        is_shared = now < self._last_missing + MIN_REVIEW + interval
        turn = start + (ahead // OVERBOOKING if is_shared else ahead) * interval
        latest = now + MAX_BURST if was_postponed else now
        if turn <= latest:
            self._last_start = self._last_start_in_order = start
            return 0.0
        if start <= latest and now > self._last_start_in_order + interval + OVERDUE:  # the turn would go unused
            self._last_start = start
            return 0.0
        step = min(REVIEW_STEP, interval / 2)
        due = min(turn, now + max(MIN_REVIEW, ahead * step))
        if not was_postponed:
            due = min(due, start + FIRST_REVIEW)
        if ahead < MAX_REMEMBERED:
            self._add(key, due)
        elif was_postponed:
            due = self._last_overflow = min(max(due, self._last_overflow + step), now + MAX_DELAY)
        return due - now

    def _forget_missing(self, due: float, now: float) -> None:
        """Forgets the events that should have returned before the one that was ``due`` and has returned ``now``. They
        were deleted, or another consumer has them. If no other event has returned lately, forgets the whole backlog,
        because it was probably purged. An event that still exists regains its position when it returns."""
        was_silent, self._last_return = now - self._last_return > OVERDUE, now
        while self._returns and self._returns[0][0] < due - OVERDUE:
            expected, key = heapq.heappop(self._returns)
            if self._due.get(key) != expected:
                continue
            self._remove(key)
            self._last_missing = now
            if was_silent:
                self._order, self._due, self._returns, self._last_overflow = [], {}, [], -math.inf

    def _add(self, key: Key, due: float) -> None:
        insort(self._order, key)
        self._due[key] = due
        heapq.heappush(self._returns, (due, key))
        if len(self._order) > MAX_REMEMBERED:
            self._remove(self._order[-1])

    def _remove(self, key: Key) -> float | None:
        """Removes the event, and returns when it was due, or None if it was not expected."""
        due = self._due.pop(key, None)
        if due is not None:
            del self._order[bisect_left(self._order, key)]
        return due
