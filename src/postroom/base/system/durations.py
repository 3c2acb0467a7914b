"""Durations, which users give as seconds or as a ``timedelta``, and which Postroom keeps as seconds."""

from datetime import timedelta
from typing import Final

UNIT_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


Duration = float | timedelta


def in_seconds[T](value: timedelta | T) -> float | T:
    """Returns a timedelta as seconds, and any other value unchanged, for the caller to validate."""
    return value.total_seconds() if isinstance(value, timedelta) else value
