"""Looks for the failed events behind an alarm, so that the alarm ends once somebody has cancelled or dropped them."""

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import Struct

from postroom.base.policy.checks import are_gone
from postroom.base.policy.failures import MANY_FAILURES, RecentFailure, failures_since_success
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.operate.health.listing import ListedQueue

MAX_SCANNED: Final = 1000
"""The delayed events, and a queue's dead letters, that are read to find ids on a broker that has no index of ids."""
SCAN_INTERVAL: Final = 25.0
"""Seconds for which the result of such a scan is used again."""


class _Search(Struct, frozen=True):
    """The failed events of a queue that are looked for."""

    state: ListedQueue
    failures: list[RecentFailure]

    @property
    def ids(self) -> frozenset[str]:
        return frozenset(failure.event for failure in self.failures)

    @property
    def has_retries(self) -> bool:
        return any(failure.fate == "retried" for failure in self.failures)


class _Scan(Struct, frozen=True):
    at: float
    failed_ids: frozenset[str]
    gone_ids: frozenset[str]


class GoneEventFinder:
    """Finds the failed events that have left the broker. Only one thread may use it at a time."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._scans: dict[str, _Scan] = {}

    def find(self, states: Iterable[ListedQueue]) -> dict[str, frozenset[str]]:
        """Returns their ids for each queue that has enough failures for an alarm. Raises BrokerError."""
        searches = {}
        for state in states:
            failures = failures_since_success(state.failures)
            if sum(failure.attempts for failure in failures) < MANY_FAILURES or state.figures is None:
                continue
            if not are_gone(failures, state.observation):
                # An event without a fate, such as a request, is not kept. Its absence says nothing.
                searches[state.queue] = _Search(state, [failure for failure in failures if failure.fate])
        if not self._broker.shows_events:
            return self._scan(searches)
        return {
            queue: frozenset(event_id for event_id in search.ids if self._broker.find(queue, event_id) is None)
            for queue, search in searches.items()
        }

    def _scan(self, searches: Mapping[str, _Search]) -> dict[str, frozenset[str]]:
        """Renews the outdated scans. All queues share the delayed events, so these are read once."""
        started_at = time.monotonic()
        self._scans = {
            queue: scan
            for queue, scan in self._scans.items()
            if queue in searches and started_at - scan.at < SCAN_INTERVAL
        }
        due = [search for queue, search in searches.items() if queue not in self._scans and self._can_scan(search)]
        delayed_ids = self._read_delayed_ids([search.state.queue for search in due if search.has_retries])
        for search in due:
            queue = search.state.queue
            missing_ids = search.ids - delayed_ids.get(queue, set())
            if missing_ids and search.state.figures_or_empty.dead:
                missing_ids -= self._read_dead_ids(queue, missing_ids)
            self._scans[queue] = _Scan(time.monotonic(), search.ids, missing_ids)
        return {queue: scan.gone_ids for queue, scan in self._scans.items() if scan.failed_ids == searches[queue].ids}

    def _can_scan(self, search: _Search) -> bool:
        """Returns whether all events of the queue are delayed or dead, and few enough to be read."""
        figures = search.state.figures_or_empty
        if figures.ready or figures.in_hand or search.state.retrying_in_consumers or figures.dead > MAX_SCANNED:
            return False
        return not search.has_retries or self._broker.delayed(SCAN_INTERVAL) <= MAX_SCANNED

    def _read_delayed_ids(self, queues: Sequence[str]) -> dict[str, set[str]]:
        if not queues:
            return {}
        delayed = self._broker.read_small_queues(queues, EventState.DELAYED, MAX_SCANNED)
        return {queue: {event.message.id for event in delayed[queue]} for queue in queues}

    def _read_dead_ids(self, queue: str, ids: frozenset[str]) -> set[str]:
        found = set()

        def note(letter: Message) -> SweepAction:
            found.add(letter.id)
            return SweepAction.KEEP

        self._broker.sweep_dead_by_id(queue, ids, note)
        return found
