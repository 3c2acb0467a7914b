"""Date arithmetic for days, weeks and months, in the time zone of the setting TIME_ZONE."""

import time
from datetime import date, timedelta

from postroom.processors.pages import local

from .models import Period


def date_of(at: float) -> date:
    """Returns the local date of a time in seconds since the epoch."""
    return local(at).date()


def start_of(period: Period, day: date) -> date:
    """Returns the first day of the period that contains ``day``. Weeks begin on Monday."""
    if period is Period.WEEK:
        return day - timedelta(days=day.weekday())
    return day.replace(day=1) if period is Period.MONTH else day


def recent_starts(period: Period, number: int) -> list[date]:
    """Returns the first day of each of the last ``number`` periods, ending with the current one."""
    start = start_of(period, date_of(time.time()))
    starts = [start]
    while len(starts) < number:
        starts.append(start_of(period, starts[-1] - timedelta(days=1)))
    return starts[::-1]
