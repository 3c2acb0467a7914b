"""``advance`` runs the schedules in the database."""

import sys
from datetime import UTC, datetime, timedelta
from types import ModuleType
from typing import Any

import pytest
import time_machine
from django.db import connection
from django.utils import timezone
from freezegun import freeze_time

from postroom import Retry, job
from postroom.base.system import time_of_day
from postroom.core.runtime import runtime
from postroom.django.apps import import_handlers
from postroom.django.schedules import workers
from postroom.django.schedules.models import Schedule

START = datetime(2031, 3, 3, 0, 30, tzinfo=UTC)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
CLOCKS = {
    "time-machine": lambda: time_machine.travel(START, tick=False),
    "freezegun": lambda: freeze_time(START, ignore=["_pytest"]),
}


@pytest.fixture(autouse=True)
def _own_queues():
    import_handlers()
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


@pytest.mark.parametrize("library", ["time-machine", pytest.param("freezegun", marks=pytest.mark.medium)])
def test_a_job_sees_the_time_of_its_schedule(postroom: Any, db: None, library: str) -> None:
    times = []

    @job("advanced-report")
    def report() -> None:
        times.append(timezone.now())

    with CLOCKS[library]():
        postroom.advance(DAY)
        Schedule.objects.create(name="report", queue="advanced-report", payload={}, every="0 7 * * *", timezone="UTC")
        postroom.advance(2 * DAY)
    assert times == [START + DAY + 6.5 * HOUR, START + 2 * DAY + 6.5 * HOUR]


def test_a_short_interval_needs_no_library(postroom: Any, db: None) -> None:
    @job("advanced-report")
    def report() -> None: ...

    postroom.advance(DAY)
    # The relay rounds due times up to 0.1 s, so the periods must not end just after the time of a run.
    postroom.advance(7.5 - time_of_day.now() % 5)
    Schedule.objects.create(name="report", queue="advanced-report", payload={}, every="5s")
    assert [postroom.advance(15).done for _ in range(3)] == [3, 3, 3]


def test_a_schedule_waits_for_its_previous_run(postroom: Any, db: None) -> None:
    times = []

    @job("advanced-report")
    def report() -> None:
        times.append(timezone.now() - START)
        if len(times) == 1:
            raise Retry(after=5 * DAY + HOUR / 4)

    with CLOCKS["time-machine"]():
        Schedule.objects.create(name="report", queue="advanced-report", payload={}, every="1h")
        postroom.advance(5 * DAY + HOUR)
    ended = 5 * DAY + 0.75 * HOUR
    assert times == [HOUR / 2, ended, ended + timedelta(seconds=10)]


def test_a_test_without_the_database_can_advance(
    postroom: Any, django_db_setup: None, django_db_blocker: Any, monkeypatch: Any
) -> None:
    # A test that calls a management command loads this module, and handlers then get a worker's middleware.
    monkeypatch.setitem(sys.modules, "postroom.django.project", ModuleType("project"))
    with django_db_blocker.unblock():  # as if an earlier test had left its connection open
        connection.ensure_connection()

    @job("advanced-plain")
    def plain() -> None: ...

    plain.enqueue()
    assert postroom.advance(DAY).done == 1


@pytest.mark.slow
def test_a_month_runs_the_handler_only_when_a_schedule_is_due(postroom: Any, db: None, monkeypatch: Any) -> None:
    ticks = []
    advance_schedules = workers._advance_schedules
    monkeypatch.setattr(workers, "_advance_schedules", lambda now: ticks.append(advance_schedules(now)))

    @job("advanced-declared", every="1h")
    def declared() -> None: ...

    @job("advanced-report")
    def report() -> None: ...

    Schedule.objects.create(name="report", queue="advanced-report", payload={}, every="1h")
    assert postroom.advance(30 * DAY).done == 2 * 720
    assert len(ticks) == 720
