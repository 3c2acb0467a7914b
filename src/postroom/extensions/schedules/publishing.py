"""When a stored schedule may publish, and how it is listed. Django's stored schedules use this too."""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any, Final

from postroom.base.schedules.schedule_times import MISSED_AFTER, Schedule
from postroom.base.wire.message import id_for_job
from postroom.errors import BrokerError, UnknownQueue
from postroom.extend import Figures, Route, broker, find_route

MOMENT: Final = timedelta(microseconds=1)

FiguresOf = Callable[[str], Figures | None]


def due_times(times: Schedule, first: datetime, now: datetime, until: datetime) -> tuple[list[datetime], datetime]:
    """Returns the times from ``first`` to ``until`` for which to publish an event, and the time that follows them."""
    since = first - MOMENT
    due = times.due(since, now)
    following = times.after(max(since, now))
    while following <= until:
        due.append(following)
        following = times.after(following)
    return due, following


def is_blocked(queue: Route[Any], missed: str, latest: datetime | None, now: datetime, figures_of: FiguresOf) -> bool:
    """Returns whether another event would only pile up: the schedule's ``latest`` one still waits or, with ``missed``
    set to ``latest``, any event waits in a queue that is paused or has no consumer. A blocked schedule stays due, and
    ``missed`` decides what is published once the queue has moved on."""
    if missed == "all" or latest is None:
        return False
    figures = figures_of(queue.name)
    if figures is None or not figures.ready:
        return False
    stands_still = figures.paused or not figures.consumers
    if stands_still and missed == "latest":  # whichever events wait: it will catch up
        return True
    # In a queue with keys, the oldest event may only wait for its own key.
    if figures.oldest is None or (queue.has_keys and not stands_still):
        return False
    return figures.oldest > max(MISSED_AFTER, (now - latest).total_seconds())


def read_figures(queue: str) -> Figures | None:
    try:
        return broker().figures(queue)
    except BrokerError:  # the queue does not exist yet, or the outbox keeps the event until the broker is back
        return None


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
