"""Files a queue's new events into its lines."""

import time
from typing import Final

from msgspec import structs

from postroom.base.policy.key_rules import KeyRules

from .events import Arrival, ClaimedEvent
from .lines import Lines
from .store import LineStore

FILING_BATCH_SIZE: Final = 2000
BODIES_BATCH_SIZE: Final = 100
MAX_FILING_WAIT: Final = 1.0
"""Seconds for which a queue with ``unique_by`` starts nothing while a burst is filed, which may have duplicates."""


class Filer:
    """Files a queue's new events into its lines, a batch in each round."""

    def __init__(self, store: LineStore) -> None:
        self._store = store
        self.has_arrivals = True
        self._burst_began: float | None = None

    def file(self, lines: Lines) -> bool:
        """Files a batch, and returns whether more may be left."""
        arrivals, has_more = self._store.arrivals(lines.cursor(), FILING_BATCH_SIZE)
        lines.add_arrivals(self.add_missing_keys(arrivals, lines.rules))
        if not has_more:
            self._burst_began = None
        elif self._burst_began is None:
            self._burst_began = time.monotonic()
        return has_more

    def is_burst_recent(self) -> bool:
        return time.monotonic() < (self._burst_began or 0.0) + MAX_FILING_WAIT

    def add_missing_keys[E: (Arrival, ClaimedEvent)](self, events: list[E], rules: KeyRules) -> list[E]:
        """Reads missing keys from the payloads, so that a new option also applies to the existing backlog."""
        incomplete_events = {event.number: event for event in events if rules.lacks_keys(event.headers)}
        if not incomplete_events:
            return events
        numbers = list(incomplete_events)
        for offset in range(0, len(numbers), BODIES_BATCH_SIZE):
            bodies = self._store.bodies(numbers[offset : offset + BODIES_BATCH_SIZE])
            for number, body in bodies.items():
                event = incomplete_events[number]
                incomplete_events[number] = structs.replace(event, headers=rules.with_keys(event.headers, body))
        return [incomplete_events.get(event.number, event) for event in events]
