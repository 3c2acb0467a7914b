"""Tells retries from scheduled events. Brokers count both as delayed, so this reads a bounded number of them."""

import math
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from msgspec import Struct, structs

from postroom.base.wire import headers as h
from postroom.base.wire.retries import is_retry
from postroom.brokers.base import Broker
from postroom.errors import BrokerError
from postroom.extensions.flows.pauses import inherited_targets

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
    """A queue's delayed events, without the timers of flows. ``unread`` events may be of any kind. ``paused_with``
    counts the steps that a pause has postponed, by the queues whose pause would do that."""

    retrying: int = 0
    scheduled: int = 0
    unread: int = 0
    paused_with: dict[str, int] = {}


class DelayedCounter:
    """Counts delayed events by kind, and caches the counts. Only one thread may use it at a time."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._counts: dict[str, DelayedCounts] = {}
        self._read_at: dict[str, float] = {}

    def count(self, queues: Sequence[ListedQueue]) -> dict[str, DelayedCounts]:
        """Returns the counts by queue. A queue is missing if its counts are unknown, as always on RabbitMQ."""
        totals = {state.queue: state.figures_or_empty.delayed for state in queues if not state.error}
        self._refresh({queue: total for queue, total in totals.items() if total})
        counts = {}
        for state in queues:
            if state.queue in self._counts:
                counts[state.queue] = _with_debounced(self._counts[state.queue], state)
            elif totals.get(state.queue) == 0:
                counts[state.queue] = _with_debounced(DelayedCounts(), state)
        return counts

    def _refresh(self, totals: dict[str, int]) -> None:
        """Drops outdated counts, and samples the queues that were read longest ago. ``totals`` has the number of
        delayed events of each queue that has any."""
        now = time.monotonic()
        self._read_at = {queue: self._read_at.get(queue, -math.inf) for queue in totals}
        self._counts = {queue: self._counts[queue] for queue in totals if now - self._read_at[queue] < MAX_AGE}
        budget = MAX_EVENTS
        for queue in sorted(totals, key=lambda queue: self._read_at[queue])[:MAX_QUEUES]:
            if budget <= 0:
                break
            is_large = totals[queue] > DELAYED_SAMPLE_SIZE
            if is_large and now - self._read_at[queue] < LARGE_QUEUE_INTERVAL:
                continue
            try:
                self._counts[queue] = self._read(queue, totals[queue])
            except BrokerError:
                break
            self._read_at[queue] = now
            budget -= min(totals[queue], DELAYED_SAMPLE_SIZE)

    def _read(self, queue: str, total: int) -> DelayedCounts:
        sample = [message for _, message in self._broker.peek_delayed(queue, DELAYED_SAMPLE_SIZE)]
        non_retries = [message for message in sample if not is_retry(message.headers, message.body)]
        scheduled_events = [message for message in non_retries if not h.is_continuation(message.headers)]
        unread = 0
        if len(sample) == DELAYED_SAMPLE_SIZE:
            unread = max(0, total - len(sample))
        paused_with: Counter[str] = Counter()
        for message in sample:
            if h.PAUSED in message.headers:
                paused_with.update({target.queue for target in inherited_targets(queue, message)})
        return DelayedCounts(len(sample) - len(non_retries), len(scheduled_events), unread, dict(paused_with))


def _with_debounced(counts: DelayedCounts, state: ListedQueue) -> DelayedCounts:
    """Adds the events that wait for a debounce, which only consumers know of."""
    debounced = max((report.keys.debounced for report in state.reports if report.keys), default=0)
    return structs.replace(counts, scheduled=counts.scheduled + debounced, unread=max(0, counts.unread - debounced))
