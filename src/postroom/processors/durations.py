"""Reads the durations that users give to the processors."""

from datetime import timedelta
from typing import Any, Final

from django.conf import settings

DAY: Final = 86400.0


def as_seconds(duration: Any, unit: float = 1.0) -> float:
    """Returns the seconds of a timedelta, or of a number that counts in ``unit`` seconds."""
    return duration.total_seconds() if isinstance(duration, timedelta) else float(duration) * unit


def seconds_of_setting(name: str, default: float, unit: float = 1.0) -> float:
    """Returns a Django setting in seconds. If it is a number, it counts in ``unit`` seconds, as ``default`` does."""
    return as_seconds(getattr(settings, name, default), unit)
