"""What a stored schedule publishes, and how it is listed. Django's stored schedules use this too."""

from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from postroom.base.schedules.schedule_header import with_schedule
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.base.wire.message import Message, id_for_job
from postroom.errors import UnknownQueue
from postroom.extend import find_route

MOMENT: Final = timedelta(microseconds=1)


def due_times(
    times: ScheduleTimes, first: datetime, now: datetime, until: datetime
) -> tuple[list[datetime], datetime]:
    """Returns the times from ``first`` to ``until`` for which to publish an event, and the time that follows them."""
    since = first - MOMENT
    due = times.due(since, now)
    following = times.after(max(since, now))
    while following <= until:
        due.append(following)
        following = times.after(following)
    return due, following


def as_run_of(times: ScheduleTimes, message: Message) -> Message:
    """Returns the message as a run of a stored schedule with these times."""
    return replace(message, headers=with_schedule(message.headers, times, may_pile_up=times.missed == "all"))


def problem_of(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"


def queue_and_event(target: str, event_id: str) -> tuple[str, str]:
    """Returns the queue to which a schedule publishes, and the id that one of its events has there. ``target`` names
    a queue, or a job on a shared one."""
    try:
        declared = find_route(target)
    except UnknownQueue:
        return target, event_id
    return declared.name, event_id and id_for_job(declared.job, event_id)
