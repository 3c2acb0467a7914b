"""Durations, which users give as seconds, as a text such as ``"10m"`` or as a ``timedelta``, and which Postroom keeps
as seconds."""

import re
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final
lazy from numbers import Number

UNIT_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
DURATION_FORMS: Final = 'seconds or a duration such as "30s", "10m", "2h" or "1d"'
"""What an error tells users to give."""

_NUMBER_AND_UNIT: Final = re.compile(r"(\d+(?:\.\d+)?) ?(s|m|h|d)")

Duration = float | str | timedelta


def in_seconds(value: Any) -> float | None:
    """Returns the seconds of a duration, or None if the value is none. The caller checks their range."""
    if isinstance(value, int | float):
        return value
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str):
        match = _NUMBER_AND_UNIT.fullmatch(value.strip())
        return None if match is None else float(match[1]) * UNIT_SECONDS[match[2]]
    if isinstance(value, Number):  # such as a Decimal, or an integer of NumPy
        with suppress(TypeError, ValueError):
            return float(value)  # type: ignore[arg-type]
    return None


def setting_in_seconds(value: Any, unit: float = 1.0) -> float | None:
    """Like ``in_seconds``, for a setting or a flag, whose number may be a text too. A number counts in ``unit``
    seconds."""
    try:
        return float(value) * unit
    except TypeError, ValueError:
        return in_seconds(value)
