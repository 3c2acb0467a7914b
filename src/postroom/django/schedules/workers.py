"""Publishes the events of the schedules in Django's database. ``extensions.schedules`` decides which are due.

The next time of a schedule is stored in the same transaction as its events, which go through the outbox. So each
event is published once, however often this handler is killed.

``QuerySet.update`` does not recalculate a schedule's next time, so its old times apply once more.
"""

from datetime import UTC, datetime, timedelta

from django.db import DatabaseError

from postroom.base.schedules.schedule_times import Tick
from postroom.base.system import time_of_day
from postroom.django.results import DjangoResults
from postroom.django.routing import atomic_for, postroom_database
from postroom.errors import OutboxError
from postroom.extend import PublishOptions, assign_queue, find_route, message_of, send
from postroom.extensions.schedules.previous_runs import PreviousRun, PreviousRuns, previous_run
from postroom.extensions.schedules.publishing import due_times_ahead, report_problem, with_schedule_header

from .extension import QUEUE
from .models import Schedule

AHEAD = timedelta(seconds=15)
"""Events are published this early, with a delay, so that they are on time although the handler runs every 10 s."""


@assign_queue(QUEUE, every="10s", once=True, using=postroom_database())
def publish_events(_: Tick) -> None:
    """Publishes the events of the stored schedules that are due within ``AHEAD``, and advances each schedule, unless
    it must wait for its previous run. A schedule's error is stored as its ``problem``; only DatabaseError and
    OutboxError end the call."""
    if DjangoResults(postroom_database()).is_held_back():
        return
    with atomic_for(Schedule):
        _advance_schedules(datetime.fromtimestamp(time_of_day.now(), UTC))


def _advance_schedules(now: datetime) -> None:
    schedules = list(Schedule._default_manager.select_for_update().filter(next__lte=now + AHEAD))
    for schedule, is_blocked in PreviousRuns(now).check(schedules, _previous_run):
        if is_blocked:
            continue
        try:
            with atomic_for(Schedule):
                changes = _publish_due(schedule, now)
        except DatabaseError, OutboxError:
            raise
        except Exception as error:  # noqa: BLE001 - it becomes the schedule's problem
            changes = {"problem": report_problem(schedule.name, error, schedule.problem)}
        Schedule._default_manager.filter(pk=schedule.pk).update(**changes)


def _previous_run(schedule: Schedule) -> PreviousRun | None:
    if not schedule.enabled or schedule.latest is None:
        return None
    latest = schedule.latest.astimezone(UTC)
    return previous_run(schedule.target(), schedule.times(), schedule.event_id(latest), latest)


def _publish_due(schedule: Schedule, now: datetime) -> dict[str, object]:
    """Publishes a schedule's events, and returns the fields to update in its row. A disabled one only advances."""
    times = schedule.times()
    route = find_route(schedule.target())
    due, following = due_times_ahead(times, schedule.next.astimezone(UTC), now, route, AHEAD)
    changes: dict[str, object] = {"next": following, "problem": ""}
    if schedule.version is None:
        changes["version"] = route.version
    if schedule.enabled and due:
        name = schedule.event_name()
        for time in due:
            delay = max(0.0, time.timestamp() - time_of_day.now()) if time > now else 0.0
            options = PublishOptions(delay=delay, event_id=schedule.event_id(time), name=name)
            send(route, [with_schedule_header(times, message_of(route, schedule.content(), options))], options)
        changes["latest"] = due[-1]
    return changes
