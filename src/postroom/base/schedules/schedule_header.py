"""The header with which a run names the schedule that waits for it, so that its retries do not delay that schedule.

It has the seconds of an interval, or a cron expression and its time zone. A consumer needs it because it does not
know the stored schedules, or the schedule of a step's flow.
"""

import math
from datetime import UTC, datetime

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.errors import DeclarationError

from .schedule_times import ScheduleTimes, cron, parse_schedule


def with_schedule(headers: Headers, schedule: ScheduleTimes, *, may_pile_up: bool) -> Headers:
    """Returns the headers for a run of the schedule. If runs ``may_pile_up``, the next does not wait for this one,
    which therefore keeps its whole backoff. But runs with an ordering key always wait for each other."""
    if may_pile_up and h.KEY not in headers:
        return dict(headers)
    return {**headers, h.SCHEDULE: schedule.seconds or f"{schedule.cron} {schedule.timezone}"}


def until_next_run(headers: Headers, now: float) -> float:
    """Returns the seconds until the next time of the schedule that waits for an event, or infinity if none does."""
    if h.SCHEDULE not in headers:
        return math.inf
    expression, _, timezone = h.text(headers, h.SCHEDULE).rpartition(" ")
    every = h.moment(headers, h.SCHEDULE) or cron(expression, timezone)
    try:
        schedule = parse_schedule(every, "latest")
    except DeclarationError:  # Other programs may write anything.
        return math.inf
    return schedule.after(datetime.fromtimestamp(now, UTC)).timestamp() - now
