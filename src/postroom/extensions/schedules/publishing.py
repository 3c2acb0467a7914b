"""Works out when a stored schedule publishes, to which queue, and with which id and header.

Both kinds of stored schedules use this: those of ``Schedules``, and those in Django's database.
"""

from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from postroom.base.schedules.schedule_header import with_schedule
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.base.wire.message import Message, id_for_job
from postroom.errors import UnknownQueue
from postroom.extend import find_route

TIME_RESOLUTION: Final = timedelta(microseconds=1)
"""The smallest difference between two datetimes."""


def due_times(
    times: ScheduleTimes, first: datetime, now: datetime, until: datetime
) -> tuple[list[datetime], datetime]:
    """Returns the times for which to publish an event, and the schedule's next time after them.

    Args:
        times: When the schedule runs.
        first: The earliest time that has not been published yet.
        now: The current time. Of the times that have passed, ``times.missed`` decides which are published.
        until: How far ahead to publish. Every time after ``now`` and up to this one is included.
    """
    # ``times.due`` and ``times.after`` exclude the time that they start from, but ``first`` must count.
    since = first - TIME_RESOLUTION
    due = times.due(since, now)
    next_time = times.after(max(since, now))
    while next_time <= until:
        due.append(next_time)
        next_time = times.after(next_time)
    return due, next_time


def with_schedule_header(times: ScheduleTimes, message: Message) -> Message:
    """Returns the message with a header that holds its schedule's times, so that its retries do not delay the next
    run. ``with_schedule`` says which runs need no such header."""
    return replace(message, headers=with_schedule(message.headers, times, may_pile_up=times.missed == "all"))


def describe_error(error: Exception) -> str:
    """Returns the text that a schedule stores as its ``problem`` when it cannot publish."""
    return f"{type(error).__name__}: {error}"


def queue_and_event(target: str, event_id: str) -> tuple[str, str]:
    """Returns the queue to which a schedule publishes, and the id that one of its events has there. ``target`` names
    a queue, or a job on a shared one. The id is unchanged if it is empty or the target is not declared here."""
    try:
        route = find_route(target)
    except UnknownQueue:
        return target, event_id
    if not event_id:  # The schedule has not run yet.
        return route.name, event_id
    return route.name, id_for_job(route.job, event_id)
