"""A histogram of query durations with logarithmic buckets.

Each bucket is 5 % longer than the one before it, so a percentile is off by 2.5 % at most, and a million queries need
only a few hundred counters."""

import math
from collections.abc import Mapping

BUCKET_RATIO = 1.05
MIN_SECONDS = 1e-6


def bucket_of(seconds: float) -> str:
    """Returns the number of a duration's bucket. It is a string, because it is used as a key in JSON."""
    return str(round(math.log(max(seconds, MIN_SECONDS), BUCKET_RATIO)))


def percentile(counts: Mapping[str, int], percent: float) -> float:
    """Returns a percentile of the durations, in seconds. ``counts`` maps buckets to counts, and must not be empty."""
    left = sum(counts.values()) * percent / 100
    buckets = sorted(counts, key=int)
    for bucket in buckets:
        left -= counts[bucket]
        if left <= 0:
            break
    return BUCKET_RATIO ** int(bucket)
