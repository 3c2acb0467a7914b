"""How long the events of one queue take in a consumer, and how long they wait there."""

import time

from postroom.base.policy import prefetch


class Timing:
    def __init__(self, since: float) -> None:
        self.mean: float | None = None  # the seconds that an event takes, recently
        self.tally = prefetch.ThroughputTally(since)
        self.stall = prefetch.HELD_SECONDS  # seconds without progress before waiting events go to other consumers
        self.served_at = since  # when an event last started, or none waited for a thread
        self.had_long_limit = False  # an event has come with a long time limit of its own

    def add(self, seconds: float, events: int) -> None:
        """Counts a number of ``events`` that took ``seconds`` in total."""
        self.mean = prefetch.update_mean(self.mean, seconds, events)
        self.tally.add(time.monotonic(), seconds, events)
