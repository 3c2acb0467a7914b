"""Reads the header with which an HTTP service asks us to wait."""

from datetime import UTC, datetime
from email.utils import parsedate_to_datetime


def parse_retry_after(value: str) -> float | None:
    """Returns the seconds to wait according to a Retry-After header, which is a number or a date. Returns None if the
    value is empty or invalid."""
    try:
        if value.isdecimal():
            return float(value)
        return max(0.0, (parsedate_to_datetime(value) - datetime.now(UTC)).total_seconds())
    except TypeError, ValueError:  # no date, or a date without a time zone
        return None
