"""Measures how long events take, and decides how many a consumer and an executor hold. The limits of a queue are in
``core/consumer/gates/rate_limits.py``."""

import math

from msgspec import Struct

from .report import MIN_RUN_TIME

HELD_SECONDS = 1.0  # of work that a consumer holds for each slot
AHEAD_SECONDS = 0.05  # of work that an executor gets ahead for each slot
FOLLOWER_SECONDS = 0.25  # of work that a consumer holds behind the first event of a key
MAX_MEAN_AHEAD = 0.2  # seconds; beside longer events, the wait for the consumer does not matter
RECORDED_SHARE = 0.2  # of AHEAD_SECONDS, for events that count as started as soon as they are sent ahead
MAX_HELD = 500
MAX_HELD_PER_SLOT = 4
"""The limit for a queue with many slots. Finished events count against the prefetch until the broker has their
acknowledgements, so ``MAX_HELD`` would leave some of those slots idle."""
MAX_AHEAD = 500
HALF_LIFE = 15.0
EVENT_WEIGHT = 0.02  # of one event in the moving average of the run time
MAX_WEIGHT = 0.5  # of one measurement in that average


def prefetch_count(mean: float | None, slots: int) -> int:
    """Returns the prefetch for this many slots, given an event's ``mean`` run time in seconds.

    That is about one second of work, and at least one event for each slot. So slow events spread over all consumers,
    and fast ones never wait for the broker. The limit is 500 events, or four for each slot if that is more. While
    ``mean`` is unknown, events are assumed to be slow.
    """
    if mean is None:
        return slots
    count = int(HELD_SECONDS * slots / max(mean, MIN_RUN_TIME))
    limit = max(MAX_HELD, MAX_HELD_PER_SLOT * slots)
    return max(slots, min(limit, count))


def ahead_count(mean: float | None, slots: int = 1, seconds: float = AHEAD_SECONDS) -> int:
    """Returns how many events an executor gets beyond its ``slots``: about ``seconds`` of work for each. So the
    executor never waits for the consumer, and few events wait behind a slow one."""
    if mean is None or mean > MAX_MEAN_AHEAD:
        return 0
    return min(MAX_AHEAD, int(seconds * slots / max(mean, MIN_RUN_TIME)))


def follower_count(mean: float | None) -> int:
    """Returns how many events of a key a consumer gets behind one that may start: about a quarter of a second of
    work. So the wait for the broker between two such runs hardly counts."""
    return ahead_count(mean, seconds=FOLLOWER_SECONDS)


def recorded_ahead_count(mean: float | None, slots: int, note_seconds: float) -> int:
    """Returns ``ahead_count`` for a queue whose starts are recorded. These are fewer events, because a killed
    consumer would leave them in doubt: about 10 ms of work, or more if the executor would otherwise wait for the
    ``note_seconds`` in which the broker records a start."""
    share = min(1.0, max(RECORDED_SHARE, 5 * note_seconds / AHEAD_SECONDS))
    return math.ceil(ahead_count(mean, slots) * share)


def update_mean(mean: float | None, seconds: float, events: int) -> float:
    """Returns the moving average of the run time, after ``events`` more took ``seconds`` in total. It rises fast and
    falls slowly, so that one slow event already lowers the prefetch. A delay of a few milliseconds on a busy machine
    does not count as slow."""
    run_time = seconds / max(events, 1)
    if mean is None:
        return run_time
    is_slower = run_time > max(mean, AHEAD_SECONDS)
    weight = MAX_WEIGHT if is_slower else min(MAX_WEIGHT, EVENT_WEIGHT * events)
    return mean + weight * (run_time - mean)


class ThroughputTally(Struct):
    """A queue's recent throughput and run time in one consumer, as sums that decay with a half-life of 15 seconds.
    All times are in seconds, and must come from the same clock."""

    began: float
    done: int = 0
    mean: float | None = None
    latest: float | None = None
    _events: float = 0.0
    _seconds: float = 0.0

    def add(self, now: float, seconds: float, events: int) -> None:
        """Records a number of finished ``events`` that took ``seconds`` in total."""
        self.advance(now)
        self._events += events
        self._seconds += seconds
        self.mean = self._seconds / self._events
        self.done += events

    def advance(self, now: float) -> None:
        """Records that the queue has moved, without counting an event."""
        factor = self._decay_factor(now)
        self._events *= factor
        self._seconds *= factor
        self.latest = now

    def rate(self, now: float) -> float:
        """Returns the recent throughput in events per second."""
        age = max(now - self.began, 1.0)
        # The length of the tally's life, in which each second has decayed like the events of that second.
        window = HALF_LIFE / math.log(2) * (1 - math.pow(0.5, age / HALF_LIFE))
        return self._events * self._decay_factor(now) / window

    def _decay_factor(self, now: float) -> float:
        """Returns the fraction of the sums that has not decayed since the latest event."""
        if self.latest is None:
            return 0.0
        return math.pow(0.5, max(0.0, now - self.latest) / HALF_LIFE)
