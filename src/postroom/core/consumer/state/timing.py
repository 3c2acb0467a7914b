"""How long the events of one queue take in a consumer, and how long they wait there."""

import time
from collections.abc import Iterable, Sequence
from typing import Final

from postroom.base.policy import prefetch

from .in_flight import InFlightEvent

MIN_KEY_EVENTS: Final = 5
"""How many events of a key must have ended before their run time counts. A single one may be an outlier."""


class Timing:
    """The recent run times of one queue, from which its prefetch follows. All times are monotonic.

    Attributes:
        mean: The moving average of an event's run time in seconds, or None before the first one has ended.
        tally: The counts from which the queue's throughput is calculated.
        stall_timeout: The seconds without progress after which waiting events are offered to other consumers.
        served_at: The last time at which an event started, or none waited for a thread.
        full_since: The time since which events of its keys have run and waited, without a free slot for more.
        had_long_limit: Whether an event has come with a long time limit of its own.
    """

    def __init__(self, since: float) -> None:
        self.mean: float | None = None
        self.tally = prefetch.ThroughputTally(since)
        self.stall_timeout = prefetch.HELD_SECONDS
        self.served_at = since
        self.full_since: float | None = None
        self.had_long_limit = False
        self._key_header = ""
        self._key_tallies: dict[str, prefetch.ThroughputTally] = {}

    def add(self, seconds: float, events: Sequence[InFlightEvent]) -> None:
        """Counts ``events`` that took ``seconds`` in total."""
        now = time.monotonic()
        self.mean = prefetch.update_mean(self.mean, seconds, len(events))
        self.tally.add(now, seconds, len(events))
        if not self._key_tallies:
            return
        for event in events:
            key = str(event.delivery.message.headers.get(self._key_header))
            if key in self._key_tallies:
                self._key_tallies[key].add(now, seconds / len(events), 1)

    def add_paused(self, seconds: float) -> None:
        """Counts an event that was postponed unrun. It affects the prefetch, but is no measure of the work."""
        self.mean = prefetch.update_mean(self.mean, seconds, 1)
        self.tally.advance(time.monotonic())

    def measure_keys(self, header: str, keys: Iterable[str]) -> None:
        """Measures the events with these values of ``header`` separately from now on, and forgets all other keys."""
        now = time.monotonic()
        self._key_header = header
        self._key_tallies = {key: self._key_tallies.get(key) or prefetch.ThroughputTally(now) for key in keys}

    @property
    def key_means(self) -> dict[str, float]:
        """The recent run time of an event of each measured key, once enough of them have ended."""
        return {key: tally.mean or 0.0 for key, tally in self._key_tallies.items() if tally.done >= MIN_KEY_EVENTS}
