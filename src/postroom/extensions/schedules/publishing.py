"""Decides when a stored schedule publishes, to which queue, and with which id and header.

Both kinds of stored schedules use this and ``previous_runs``: those of ``Schedules``, and those in Django's database.
Their handlers only read the schedules that are due, send their events, and store what has changed.
"""

import logging
from datetime import datetime, timedelta
from typing import Any, Final

from msgspec.structs import replace

from postroom.base.schedules.schedule_header import with_schedule
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.base.wire.message import Message, id_for_job
from postroom.errors import UnknownQueue
from postroom.extend import Route, find_route

log = logging.getLogger("postroom")

TIME_RESOLUTION: Final = timedelta(microseconds=1)
"""The smallest difference between two datetimes."""


def due_times(times: ScheduleTimes, first: datetime, now: datetime) -> tuple[list[datetime], datetime]:
    """Returns the times for which to publish an event now, and the schedule's next time after them. ``first`` is the
    earliest time that has not been published yet."""
    due, following = _passed_times(times, first, now)
    if times.missed == "all":
        return due, following
    return due[-1:], following  # Several would run beside each other.


def due_times_ahead(
    times: ScheduleTimes, first: datetime, now: datetime, route: Route[Any], ahead: timedelta
) -> tuple[list[datetime], datetime]:
    """Does what ``due_times`` does, for a handler that is not called when a schedule is due. It includes the times
    within ``ahead``, whose events are to be delayed, unless the route's queue takes no delayed events."""
    due, following = _passed_times(times, first, now)
    takes_delays = route.queue.order is None and not route.unique
    while takes_delays and following <= now + ahead:
        due.append(following)
        following = times.after(following)
    if times.missed != "all" and len(due) > 1 and due[1] - due[0] > ahead:
        return due[:1], due[1]  # The second must wait for the run that catches up.
    return due, following


def _passed_times(times: ScheduleTimes, first: datetime, now: datetime) -> tuple[list[datetime], datetime]:
    """Returns those times from ``first`` up to ``now`` that ``times.missed`` keeps, and the next time after them."""
    # ``times.due`` and ``times.after`` exclude the time that they start from, but ``first`` must count.
    since = first - TIME_RESOLUTION
    return times.due(since, now), times.after(max(since, now))


def with_schedule_header(times: ScheduleTimes, message: Message) -> Message:
    """Returns the message with a header that holds its schedule's times, so that its retries do not delay the next
    run. ``with_schedule`` says which runs need no such header."""
    return replace(message, headers=with_schedule(message.headers, times, may_pile_up=times.missed == "all"))


def report_problem(name: str, error: Exception, known_problem: str) -> str:
    """Returns the text that a schedule stores as its ``problem`` when it cannot publish, and logs the error if it is
    a new one. The schedule is tried again until somebody has mended it, and the others do not wait for that."""
    problem = f"{type(error).__name__}: {error}"
    if problem != known_problem:
        message = "the schedule %r cannot enqueue its job. Fix the error below. Postroom keeps trying"
        log.error(message, name, exc_info=error)
    return problem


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
