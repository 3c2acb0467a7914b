"""Enforces Celery's ``rate_limit``: how often events of one name start in this consumer, while others go ahead.

An event that comes too early is postponed in the broker. There it may be purged, and meanwhile the rate may be raised
or consumers may be added. So it is promised no start time: it returns well before a distant turn, and its turn is
computed again from the number of older events that still wait, which is a *review*. All times are monotonic.
"""

import heapq
import math
from bisect import bisect_left, insort
from collections import defaultdict
from typing import Final, NamedTuple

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

BacklogKey = tuple[float, str]
"""An event's publication time and id, by which a backlog is ordered."""


class _ExpectedReturn(NamedTuple):
    due_at: float
    key: BacklogKey


class TaskRates:
    """Applies the rate limits of tasks, with a separate backlog for each task name."""

    def __init__(self) -> None:
        self._backlogs: defaultdict[str, PostponedTasks] = defaultdict(PostponedTasks)

    def delay(self, name: str, interval: float, message: Message, now: float) -> float:
        """Returns the seconds by which an event must be postponed. With 0 it may start, and is counted."""
        key = message.published, message.id
        return self._backlogs[name].delay(key, interval, now, was_postponed=h.PUT_OFF in message.headers)


class PostponedTasks:
    """The events of one name that this consumer has postponed and expects back."""

    def __init__(self) -> None:
        self._sorted_keys: list[BacklogKey] = []  # sorted
        self._due_times: dict[BacklogKey, float] = {}
        self._returns: list[_ExpectedReturn] = []  # a heap, which may still have events that have returned
        self._last_start = -math.inf
        self._last_start_in_order = -math.inf  # the last start of an event whose turn had come
        self._last_return = -math.inf  # when a postponed event last came back
        self._last_missing = -math.inf  # when an event was last found to be overdue
        self._last_overflow = -math.inf  # the latest due time among the events that are too many to remember

    def delay(self, key: BacklogKey, interval: float, now: float, *, was_postponed: bool) -> float:
        """Returns the event's delay, and records either its start or its postponement."""
        due_at = self._remove(key)
        if was_postponed:
            self._forget_missing(now if due_at is None else due_at, now)
        older_count = bisect_left(self._sorted_keys, key)
        next_start = max(now, self._last_start + interval)
        is_shared = now < self._last_missing + MIN_REVIEW + interval
        earlier_turns = older_count // OVERBOOKING if is_shared else older_count
        turn_at = next_start + earlier_turns * interval
        latest_start = now + MAX_BURST if was_postponed else now
        if turn_at <= latest_start:
            self._last_start = self._last_start_in_order = next_start
            return 0.0
        would_waste_turn = now > self._last_start_in_order + interval + OVERDUE
        if next_start <= latest_start and would_waste_turn:
            self._last_start = next_start
            return 0.0
        review_step = min(REVIEW_STEP, interval / 2)
        due_at = min(turn_at, now + max(MIN_REVIEW, older_count * review_step))
        if not was_postponed:
            due_at = min(due_at, next_start + FIRST_REVIEW)
        if older_count < MAX_REMEMBERED:
            self._add(key, due_at)
        elif was_postponed:
            due_at = max(due_at, self._last_overflow + review_step)
            due_at = min(due_at, now + MAX_DELAY)
            self._last_overflow = due_at
        return due_at - now

    def _forget_missing(self, due_at: float, now: float) -> None:
        """Forgets the events that should have returned well before ``due_at``, the time of one that has just
        returned.

        They were deleted, or another consumer has them. If no other event has returned lately, it forgets the whole
        backlog, which was probably purged. An event that still exists regains its position when it returns.
        """
        was_silent = now - self._last_return > OVERDUE
        self._last_return = now
        while self._returns and self._returns[0].due_at < due_at - OVERDUE:
            expected_at, key = heapq.heappop(self._returns)
            if self._due_times.get(key) != expected_at:
                continue
            self._remove(key)
            self._last_missing = now
            if was_silent:
                self._sorted_keys = []
                self._due_times = {}
                self._returns = []
                self._last_overflow = -math.inf

    def _add(self, key: BacklogKey, due_at: float) -> None:
        insort(self._sorted_keys, key)
        self._due_times[key] = due_at
        heapq.heappush(self._returns, _ExpectedReturn(due_at, key))
        if len(self._sorted_keys) > MAX_REMEMBERED:
            self._remove(self._sorted_keys[-1])

    def _remove(self, key: BacklogKey) -> float | None:
        """Removes the event, and returns when it was due, or None if it was not expected."""
        due_at = self._due_times.pop(key, None)
        if due_at is not None:
            del self._sorted_keys[bisect_left(self._sorted_keys, key)]
        return due_at
