"""Tells retries from scheduled events. Brokers count both as delayed, so this reads a bounded number of them."""

import math
import time
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.retries import is_retry
from postroom.brokers.base import Broker
from postroom.errors import BrokerError

from .listing import ListedQueue

DELAYED_SAMPLE_SIZE: Final = 500
"""How many of a queue's delayed events are read: those that are due next."""
MAX_EVENTS: Final = 2000
MAX_QUEUES: Final = 50
"""One call of ``count`` stops after ``MAX_EVENTS`` events or this many queues. The next call continues."""
LARGE_QUEUE_INTERVAL: Final = 10.0
"""Seconds between two samples of a queue that has too many delayed events to read them all."""
MAX_AGE: Final = 60.0
"""Seconds after which a count that could not be renewed is unknown."""


class DelayedCounts(Struct, frozen=True):
    """A queue's delayed events, without the timers of flows. ``unread`` events may be of any kind."""

    retrying: int = 0
    scheduled: int = 0
    unread: int = 0


class DelayedCounter:
    """Counts delayed events by kind, and caches the counts. Only one thread may use it at a time."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._counts: dict[str, DelayedCounts] = {}
        self._read_at: dict[str, float] = {}

    def count(self, queues: Sequence[ListedQueue]) -> dict[str, DelayedCounts]:
        """Returns the counts by queue. A queue is missing if its counts are unknown, as always on RabbitMQ."""
        now, budget = time.monotonic(), MAX_EVENTS
        totals = {each.queue: each.figures_or_empty.delayed for each in queues if not each.error}
        delayed = {queue: total for queue, total in totals.items() if total}
        read_at = self._read_at = {queue: self._read_at.get(queue, -math.inf) for queue in delayed}
        self._counts = {queue: self._counts[queue] for queue in delayed if now - read_at[queue] < MAX_AGE}
        for queue in sorted(delayed, key=read_at.__getitem__)[:MAX_QUEUES]:
            is_large = delayed[queue] > DELAYED_SAMPLE_SIZE
            if budget <= 0 or (is_large and now - read_at[queue] < LARGE_QUEUE_INTERVAL):
                continue
            try:
                self._counts[queue], read_at[queue] = self._read(queue, delayed[queue]), now
            except BrokerError:
                break
            budget -= min(delayed[queue], DELAYED_SAMPLE_SIZE)
        counts = {queue: DelayedCounts() for queue, total in totals.items() if total == 0} | self._counts
        return {state.queue: _with_debounced(counts[state.queue], state) for state in queues if state.queue in counts}

    def _read(self, queue: str, total: int) -> DelayedCounts:
        sample = [message for _, message in self._broker.peek_delayed(queue, DELAYED_SAMPLE_SIZE)]
        others = [each.headers for each in sample if not is_retry(each.headers, each.body)]
        return DelayedCounts(
            retrying=len(sample) - len(others),
            scheduled=sum(not h.is_continuation(headers) for headers in others),
            unread=max(0, total - len(sample)) if len(sample) == DELAYED_SAMPLE_SIZE else 0,
        )


def _with_debounced(counts: DelayedCounts, state: ListedQueue) -> DelayedCounts:
    """Adds the events that wait for a debounce, which only consumers know of."""
    debounced = max((report.keys.debounced for report in state.reports if report.keys), default=0)
    return DelayedCounts(counts.retrying, counts.scheduled + debounced, max(0, counts.unread - debounced))
