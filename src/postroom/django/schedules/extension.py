"""Lets ``postroom schedule`` list and publish the schedules that are stored in the database, and keeps their
handler from waiting for other jobs."""

from collections.abc import Iterator
from datetime import UTC
from typing import Final

from django.db import DatabaseError

from postroom.base.finding import Finding
from postroom.django.routing import on_primary
from postroom.errors import DeclarationError, PostroomError
from postroom.extend import Broker, Extension, PlannedSchedule, QueuePolicy, ScheduledCall
from postroom.extensions.schedules.publishing import queue_and_event

from .models import Schedule

QUEUE: Final = "schedules"


class StoredSchedules(Extension):
    def policy(self, queue: str) -> QueuePolicy | None:
        return QueuePolicy(is_scheduler=True) if queue == QUEUE else None

    def schedules(self) -> list[PlannedSchedule]:
        try:
            return [_planned(schedule) for schedule in Schedule._default_manager.all()]
        except DatabaseError as error:
            raise PostroomError(f"the schedules of the database cannot be read: {error}") from error

    def scheduled_calls(self) -> Iterator[ScheduledCall]:
        try:
            for schedule in Schedule._default_manager.iterator():
                yield ScheduledCall(
                    schedule.name, schedule.target(), is_paused=not schedule.enabled, message=schedule.message
                )
        except DatabaseError as error:
            raise PostroomError(f"the schedules of the database cannot be read: {error}") from error

    def diagnose(self, broker: Broker | None) -> Iterator[Finding]:
        if broker is None:  # Django's system checks must work without the database
            return
        try:
            schedules = list(Schedule._default_manager.filter(enabled=True))
        except DatabaseError as error:
            yield Finding.warning("schedules", f"those of the database cannot be read: {error}", "manage.py migrate")
            return
        for schedule in schedules:
            if doubt := schedule.doubt():
                yield Finding.warning(f"schedule {schedule.name}", doubt.what, doubt.advice)

    def publish_schedule(self, name: str) -> str:
        return on_primary(Schedule._default_manager).get(name=name).publish()


def _planned(schedule: Schedule) -> PlannedSchedule:
    problem = schedule.problem
    try:
        times = str(schedule.times())
    except DeclarationError as error:  # the handler notices it only when the schedule is due
        times = schedule.every
        problem = problem or f"DeclarationError: {error}"
    latest = None if schedule.latest is None else schedule.latest.astimezone(UTC)
    following = schedule.next.astimezone(UTC) if schedule.enabled and schedule.next else None
    queue, event = queue_and_event(schedule.target(), "" if latest is None else schedule.event_id(latest))
    return PlannedSchedule(queue, times, latest, following, schedule.name, problem, event, "Django admin")
