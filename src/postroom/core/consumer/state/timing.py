"""Measures how long the events of one queue run in this consumer."""

import time
from collections.abc import Iterable, Sequence
from typing import Final

from postroom.base.policy import prefetch

from .in_flight import InFlightEvent

MIN_KEY_EVENTS: Final = 5
"""How many events of a key must have ended before their run time counts. A single one may be an outlier."""


class Timing:
    """The recent run times of one queue, measured from the monotonic time ``since``. It keeps two averages.

    Attributes:
        mean: The seconds that the next event is expected to run, or None while nothing is known. It decides how many
            events are fetched ahead, so it rises at once when events get slow.
        tally: The events that have ended, with their rate and their actual mean run time, which reports show.
    """

    def __init__(self, since: float) -> None:
        self.mean: float | None = None
        self.tally = prefetch.ThroughputTally(since)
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
        """Counts an event that was postponed before it did any work. That changes ``mean``, but not the reports."""
        self.mean = prefetch.update_mean(self.mean, seconds, 1)
        self.tally.advance(time.monotonic())

    def note_slow_run(self, seconds: float) -> None:
        """Raises ``mean`` to the ``seconds`` for which events have run, without waiting until they end."""
        self.mean = max(self.mean or 0.0, seconds)

    def measure_keys(self, header: str, keys: Iterable[str]) -> None:
        """Measures the events with these values of ``header`` separately from now on, and forgets all other keys."""
        now = time.monotonic()
        self._key_header = header
        self._key_tallies = {key: self._key_tallies.get(key) or prefetch.ThroughputTally(now) for key in keys}

    @property
    def key_means(self) -> dict[str, float]:
        """The recent run time of an event of each measured key, once enough of them have ended."""
        return {key: tally.mean or 0.0 for key, tally in self._key_tallies.items() if tally.done >= MIN_KEY_EVENTS}
