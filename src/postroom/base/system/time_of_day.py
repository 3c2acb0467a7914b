"""The time of day, which a test's ``advance`` may have moved ahead of the process's clock."""

import math
import time
import warnings

_earliest = -math.inf
_last_distinct = 0.0


def now() -> float:
    """Returns the seconds since the epoch."""
    return max(time.time(), _earliest)


def distinct_now() -> float:
    """Returns ``now``, but a little later with each call while the clock stands still, as it may in a test."""
    global _last_distinct
    moment = now()
    if moment <= _last_distinct < moment + 1:
        moment = math.nextafter(_last_distinct, math.inf)
    _last_distinct = moment
    return moment


def set_earliest(moment: float) -> None:
    """Makes ``now`` return at least this time. Minus infinity undoes that."""
    global _earliest
    _earliest = moment


def is_advanced() -> bool:
    """Returns whether a test's ``advance`` has left the process's clock behind by a second or more."""
    return _earliest >= time.time() + 1


def warn_if_advanced(queue: str, option: str) -> None:
    """Warns that a due time is converted to a delay by a clock that is behind. Only the test knows whether it has
    meant a fixed time or a time relative to its own clock."""
    if is_advanced():
        warnings.warn(
            f"{option} for queue {queue!r} is measured from this test's clock, which advance() has not moved. A job "
            "for a fixed time will therefore run late. After each advance(), move your clock by the same duration, "
            "with shift() in time-machine or tick() in freezegun.",
            RuntimeWarning,
            stacklevel=1,
        )
