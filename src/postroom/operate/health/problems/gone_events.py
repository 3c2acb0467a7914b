"""Looks for the failed events behind an alarm, so that the alarm ends once somebody has cancelled or dropped them."""

import time
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from postroom.base.policy.checks import are_gone
from postroom.base.policy.failures import MANY_FAILURES, RecentFailure, failures_since_success
from postroom.brokers.base import Broker
from postroom.operate.health.listing import ListedQueue

MAX_SCANNED: Final = 1000
"""The delayed events and dead letters that are read to find an id, on a broker that has no index of ids."""
SCAN_INTERVAL: Final = 25.0
"""Seconds for which the result of such a scan is used again."""


class _Lookup(Struct, frozen=True):
    at: float
    failed_ids: set[str]
    gone_ids: frozenset[str]


class GoneEventFinder:
    """Finds the failed events that have left the broker. Only one thread may use it at a time."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._lookups: dict[str, _Lookup] = {}

    def find(self, states: Iterable[ListedQueue]) -> dict[str, frozenset[str]]:
        """Returns their ids for each queue that has enough failures for an alarm. Raises BrokerError."""
        lookups = {}
        for state in states:
            failures = failures_since_success(state.failures)
            if sum(failure.attempts for failure in failures) < MANY_FAILURES or state.figures is None:
                continue
            if not are_gone(failures, state.observation):
                # An event without a fate, such as a request, is not kept. Its absence says nothing.
                lookups[state.queue] = self._look_up(state, [failure for failure in failures if failure.fate])
        self._lookups = lookups
        return {queue: lookup.gone_ids for queue, lookup in lookups.items()}

    def _look_up(self, state: ListedQueue, failures: list[RecentFailure]) -> _Lookup:
        now = time.monotonic()
        failed_ids = {failure.event for failure in failures}
        if not self._broker.shows_events:
            previous = self._lookups.get(state.queue)
            if previous is not None and now - previous.at < SCAN_INTERVAL:
                return previous if failed_ids == previous.failed_ids else _Lookup(previous.at, set(), frozenset())
            if not self._can_scan(state):
                return _Lookup(now, failed_ids, frozenset())
        gone_ids = frozenset(event_id for event_id in failed_ids if self._broker.find(state.queue, event_id) is None)
        return _Lookup(now, failed_ids, gone_ids)

    def _can_scan(self, state: ListedQueue) -> bool:
        """Returns whether all events of the queue are delayed or dead, and few enough to be read."""
        figures = state.figures_or_empty
        if figures.ready or figures.in_hand or state.retrying_in_consumers:
            return False
        return figures.dead + self._broker.delayed(SCAN_INTERVAL) <= MAX_SCANNED
