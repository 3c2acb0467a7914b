"""The range of time by which people select jobs, as they type it and as they read it."""

import math
import re
import time
from datetime import UTC, date, datetime, timedelta
from typing import Final

from msgspec import Struct

from postroom.base.formatting import format_time
from postroom.base.system.durations import UNIT_SECONDS
from postroom.errors import PostroomError

# A capital M alone is left out, because it may mean months.
_AGE_PART: Final = re.compile(
    r"(\d+(?:\.\d+)?) ?((?-i:m)|[shdw]|(?:sec|second|min|minute|hr|hour|day|week)s?)", re.IGNORECASE
)
_AGE: Final = re.compile(rf"( ?{_AGE_PART.pattern})+( ago)?", re.IGNORECASE)
_AGE_UNIT_SECONDS: Final = UNIT_SECONDS | {"w": 7 * UNIT_SECONDS["d"]}
_DAYS_AGO: Final = {"TODAY": 0, "YESTERDAY": 1}
_LEADING_DATE: Final = re.compile(r"^\d{4}-\d\d?-\d\d?( \d\d?:)?")
_LONE_DIGIT: Final = re.compile(r"\b\d\b")
# ``fromisoformat`` accepts any character after the date, so it would misread "2027-01-02+01:00" or a long number.
_DATE: Final = re.compile(r"(?P<iso>\d{4}-?(\d\d-?\d\d|W\d\d-?\d)([T ]\d.*?)?)( (?P<zone>[A-Z]{3,5}))?")
_ADVICE: Final = "give an age such as 30m, 2h or 7d, a time such as yesterday 9:00 or 2027-01-02 22:00, or ISO 8601"


class InvalidTimeRange(PostroomError):
    """A time cannot be understood, or a range does not end after it begins."""


class TimeRange(Struct, frozen=True):
    """The Unix times from ``since`` up to, but not including, ``until``."""

    since: float = -math.inf
    until: float = math.inf

    @property
    def is_bounded(self) -> bool:
        return self != ALL_TIME

    def includes(self, timestamp: float | None) -> bool:
        """Returns whether a time is in the range. An unknown time is only in ``ALL_TIME``."""
        if timestamp is None:
            return not self.is_bounded
        return self.since <= timestamp < self.until

    def describe(self, subject: str = "") -> str:
        """Returns the subject followed by the bounds in local time: ``3 jobs since 2027-01-02 22:00:00 CET``."""
        bounds = [f"{name} {format_time(timestamp, zone=True)}" for name, timestamp in self._bounds().items()]
        return " ".join([subject, *bounds]).strip()

    def parameters(self) -> dict[str, str]:
        """Returns arguments for ``parse_time_range`` that mean this range at any time and in any time zone."""
        return {name: str(_local_datetime(timestamp)) for name, timestamp in self._bounds().items()}

    def _bounds(self) -> dict[str, float]:
        bounds = {"since": self.since, "until": self.until}
        return {name: timestamp for name, timestamp in bounds.items() if math.isfinite(timestamp)}


ALL_TIME: Final = TimeRange()


def parse_time_range(since: str | None = None, until: str | None = None) -> TimeRange:
    """Returns the range between two ages or times. A time without an offset is local, like those of ``format_time``.
    Raises InvalidTimeRange, also for an empty text, so that an unset variable in a script selects nothing."""
    now = int(time.time())
    time_range = TimeRange(
        since=-math.inf if since is None else _parse_bound("since", since, now),
        until=math.inf if until is None else _parse_bound("until", until, now),
    )
    if time_range.since >= time_range.until:
        raise InvalidTimeRange(f"the range {time_range.describe()} is empty: since must be earlier than until")
    return time_range


def _parse_bound(name: str, text: str, now: float) -> float:
    subject = f"the value {text!r} of {name!r}"
    text = " ".join(text.split())
    try:
        if text.lower() == "now":
            timestamp = now + 1  # ``now`` is rounded down, and what has just happened belongs before this time.
        elif _AGE.fullmatch(text):
            parts = _AGE_PART.findall(text.lower())
            timestamp = now - sum(float(number) * _AGE_UNIT_SECONDS[unit[0]] for number, unit in parts)
        else:
            timestamp = parse_time(subject, text).timestamp()
        return _local_datetime(timestamp).timestamp()  # This refuses a time beyond the calendar.
    except ValueError, OverflowError, OSError:
        raise InvalidTimeRange(f"{subject} is not a valid time: {_ADVICE}") from None


def _to_iso(text: str) -> str:
    """Replaces ``TODAY`` or ``YESTERDAY`` by its date, and adds the zeros that are missing in ``2027-1-2 9:00``.
    A time without a date is today's."""
    if re.match(r"\d\d?:\d\d", text):
        text = f"TODAY {text}"
    day, space, rest = text.partition(" ")
    if day in _DAYS_AGO:
        text = f"{date.today() - timedelta(days=_DAYS_AGO[day])}{space}{rest}"
    return _LEADING_DATE.sub(lambda start: _LONE_DIGIT.sub(r"0\g<0>", start[0]), text)


def parse_time(subject: str, text: str) -> datetime:
    """Parses ISO 8601, which may be followed by ``UTC`` or the local zone's name. Without either, it is local. Raises
    ValueError if the text has another form, and InvalidTimeRange if it is not clear which time it means."""
    text = _to_iso(" ".join(text.upper().split()))
    parts = _DATE.fullmatch(text)
    if parts is None:
        raise ValueError(text)
    moment = datetime.fromisoformat(parts["iso"])
    zone = parts["zone"]
    if moment.tzinfo is not None:
        readings = [moment]
    elif zone == "UTC":
        readings = [moment.replace(tzinfo=UTC)]
    else:  # These differ in an hour that a change of the clocks repeats or skips.
        readings = [_local_datetime(moment.replace(fold=fold).timestamp()) for fold in (0, 1)]
    candidates = {reading for reading in readings if zone in (None, reading.tzname())}
    if len(candidates) == 1:
        return candidates.pop()
    if not candidates:
        problem = "is not in the local time zone"
    elif readings[0].replace(tzinfo=None) == moment:
        problem = "is ambiguous, because the clocks change then"
    else:
        problem = "does not exist, because the clocks skip it"
    raise InvalidTimeRange(f"{subject} {problem}: give an offset, as in 2027-01-02 22:00+01:00")


def _local_datetime(timestamp: float) -> datetime:
    return datetime.fromtimestamp(timestamp, UTC).astimezone()
