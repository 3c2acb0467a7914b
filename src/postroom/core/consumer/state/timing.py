"""How long the events of one queue take in a consumer, and how long they wait there."""

import time

from postroom.base.policy import prefetch


class Timing:
    """The recent run times of one queue, from which its prefetch follows. All times are monotonic.

    Attributes:
        mean: The moving average of an event's run time in seconds, or None before the first one has ended.
        tally: The counts from which the queue's throughput is calculated.
        stall_timeout: The seconds without progress after which waiting events are offered to other consumers.
        served_at: The last time at which an event started, or none waited for a thread.
        had_long_limit: Whether an event has come with a long time limit of its own.
    """

    def __init__(self, since: float) -> None:
        self.mean: float | None = None
        self.tally = prefetch.ThroughputTally(since)
        self.stall_timeout = prefetch.HELD_SECONDS
        self.served_at = since
        self.had_long_limit = False

    def add(self, seconds: float, events: int) -> None:
        """Counts a number of ``events`` that took ``seconds`` in total."""
        self.mean = prefetch.update_mean(self.mean, seconds, events)
        self.tally.add(time.monotonic(), seconds, events)
