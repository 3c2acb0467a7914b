"""Durations of jobs that vary, as real ones do."""

import statistics
from random import Random

SCATTER = {
    "log-normal": lambda random: min(8, random.lognormvariate(0, 1)),
    "exponential": lambda random: random.expovariate(1),
    "half are slow": lambda random: random.choice([0.1, 2]),
    "a fifth is slow": lambda random: random.choice([0.2, 0.2, 0.2, 0.2, 4]),
}


def scattered(kind, seed, jobs):
    """Returns durations whose mean is one second."""
    random = Random(seed)
    durations = [SCATTER[kind](random) for _ in range(jobs)]
    mean = statistics.fmean(durations)
    return [seconds / mean for seconds in durations]
