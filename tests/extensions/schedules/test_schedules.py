"""Schedules that are set at run time."""

import asyncio
import importlib
import json
import time
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from cryptography.fernet import Fernet
from msgspec.structs import replace

from postroom import Queue, Run, Schedules, Secret, Tick, cron, current_event, flow, job, queue_json_publish
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.core.queues.registry import find_route
from postroom.core.runtime.runtime import broker, current
from postroom.errors import DeclarationError, PostroomError, WrongPayload
from postroom.extensions.schedules.changes import ScheduleEvent
from postroom.extensions.schedules.store import ScheduleStore
from postroom.operate.health.problems import schedules as schedule_problems
from testbed.written import whole_lines
from tests.extensions.conftest import SAAS

pytestmark = pytest.mark.usefixtures("own_registry")

SCHEDULED = "tests.apps.user_schedules"


@pytest.fixture
def schedules():
    return Schedules()


@pytest.fixture
def report():
    @job
    def report(customer: int, language: str = "en") -> None:
        report.ran.append((customer, current_event().id))

    report.ran = []
    return report


def sweep(postroom, after):
    """Does what a consumer does when a schedule is due, so many seconds later."""
    postroom.drain()

    @job(name=f"later-{len(current().registry.queues)}")
    def later() -> None:
        queue_json_publish(SCHEDULES, ScheduleEvent("sweep"))

    later.with_options(delay=after).enqueue()
    postroom.drain()


def test_a_schedule_is_set_listed_paused_resumed_and_deleted(postroom, schedules, report):
    monday = cron("0 7 * * mon", timezone="Europe/Berlin")
    schedules.set("acme/weekly", report, {"customer": 7}, every=monday)
    schedules.set("other/daily", report, {"customer": 8}, every="1d", paused=True)
    postroom.drain()
    (weekly,) = schedules.list("acme/")
    local = weekly.next.astimezone(ZoneInfo("Europe/Berlin"))
    assert (weekly.job, weekly.arguments, local.weekday(), local.hour) == ("report", {"customer": 7}, 0, 7)
    assert [schedule.paused for schedule in schedules.list()] == [False, True]

    schedules.pause("acme/weekly")
    schedules.set("acme/weekly", report, {"customer": 7}, every=monday)
    sweep(postroom, after=8 * 86400)
    assert report.ran == []
    schedules.resume("acme/weekly")
    sweep(postroom, after=7 * 86400)
    assert [customer for customer, _ in report.ran] == [7]
    assert report.ran[0][1] == f"acme/weekly@{schedules.get('acme/weekly').latest:%Y-%m-%dT%H:%M:%SZ}"

    schedules.delete("acme/weekly")
    schedules.pause("unknown")
    sweep(postroom, after=7 * 86400)
    assert (len(report.ran), schedules.get("acme/weekly"), schedules.get("unknown")) == (1, None, None)


def test_the_async_methods_manage_schedules(postroom, schedules, report):
    async def manage():
        for name in "abc":
            await schedules.aset(name, report, {"customer": 7}, every="1h")
            await schedules.apause(name)
        await schedules.aresume("b")
        await schedules.adelete("c")
        await postroom.adrain()
        return [schedule.paused for schedule in await schedules.alist()], await schedules.aget("c")

    assert asyncio.run(manage()) == ([True, False], None)


@pytest.mark.parametrize(("missed", "runs"), [("latest", {1}), ("all", {5}), ("none", {0, 1})])
def test_missed_runs(postroom, schedules, report, missed, runs):
    schedules.set("hourly", report, {"customer": 7}, every="1h", missed=missed)
    sweep(postroom, after=5 * 3600)
    sweep(postroom, after=0.001)
    assert len(report.ran) in runs


def test_new_arguments_keep_a_run_that_is_due(postroom, schedules, report):
    schedules.set("hourly", report, {"customer": 7}, every="1h")
    report.with_options(delay=3600).enqueue(0)
    postroom.drain()
    schedules.set("hourly", report, {"customer": 8}, every="1h")
    sweep(postroom, after=0.001)
    assert [customer for customer, _ in report.ran] == [0, 8]


def test_schedules_run_flows_shared_jobs_and_older_arguments(postroom, schedules):
    ran = []

    @job(queue=Queue("mail"), version=1, upgrade=lambda data, version: {"to": data["to"].upper()})
    def digest(to: str) -> None:
        ran.append(to)

    @flow
    def close_books(run: Run, month: int) -> None:
        ran.append(month)

    schedules.set("digest", digest, {"to": "ada"}, every="1d")
    schedules.set("books", close_books, {"month": 3}, every="1d")
    find_route(digest).version = 2
    sweep(postroom, after=86400)
    assert sorted(ran, key=str) == [3, "ADA"]
    schedules.run_now("books")
    postroom.drain()
    assert ran[2:] == [3]


def test_a_broken_schedule_stops_no_other_and_is_a_problem(postroom, schedules, report):
    @job
    def removed() -> None: ...

    schedules.set("broken", removed, every="1h")
    schedules.set("sound", report, {"customer": 7}, every="1h")
    del current().registry.queues["removed"], current().registry.assignments["removed"]
    sweep(postroom, after=3600)
    assert len(report.ran) == 1
    assert "UnknownQueue" in schedules.get("broken").problem
    (problem,) = schedule_problems.find_schedule_problems(schedule_problems.read_schedules(broker()), {})
    assert (problem.subject, problem.state.value) == ("schedule broken", "schedule-broken")


def test_a_run_encrypts_the_arguments_with_the_newest_key(postroom, schedules, monkeypatch):
    old, new = (Fernet.generate_key().decode() for _ in range(2))
    monkeypatch.setenv("POSTROOM_ENCRYPTION_KEYS", old)
    ran = []

    @job
    def sync(token: Secret) -> None:
        ran.append(token.get_secret_value())

    schedules.set("sync", sync, {"token": "blue"}, every="1h")
    postroom.drain()
    for keys in (f"{new},{old}", new):
        monkeypatch.setenv("POSTROOM_ENCRYPTION_KEYS", keys)
        sweep(postroom, after=3600)
    assert (ran, schedules.get("sync").arguments) == (["blue", "blue"], {"token": "**********"})


def test_mistakes_are_refused_at_once(postroom, schedules, report):
    with pytest.raises(WrongPayload, match="customer"):
        schedules.set("a", report, {"customer": "seven"}, every="1h")
    with pytest.raises(DeclarationError, match="no time zone 'Mars'"):
        schedules.set("a", report, {"customer": 7}, every=cron("0 7 * * *", timezone="Mars"))
    with pytest.raises(PostroomError, match="1 to 80 printable"):
        schedules.delete("")
    with pytest.raises(PostroomError, match="pass the function of a job"):
        schedules.set("a", print, every="1h")
    assert postroom.published(SCHEDULES) == []


def test_a_periodic_job_may_have_parameters_with_defaults(postroom):
    ran = []

    @job(every="1h")
    def clean(days: int = 30, due: str = "never") -> None:
        ran.append((days, due))

    queue_json_publish(clean, Tick(datetime.now(UTC) - timedelta(seconds=1)))
    clean.enqueue(7)
    clean.enqueue(due="today")
    postroom.drain()
    assert ran == [(30, "never"), (7, "never"), (30, "today")]


@pytest.mark.slow
def test_two_consumers_run_each_time_once_and_a_rollback_sets_nothing(anywhere, saas):
    for _ in range(2):
        anywhere.consumer("--all", app=SAAS)
    with saas.Session() as session:
        saas.schedules.set("rolled-back", saas.report, {"customer": 1}, every="1s", connection=session)
        session.rollback()
        saas.schedules.set("committed", saas.report, {"customer": 2}, every="1s", missed="all", connection=session)
        session.commit()
    anywhere.until(lambda: len(whole_lines(anywhere.folder / "reports")) >= 4)
    saas.schedules.pause("committed")
    anywhere.until(lambda: saas.schedules.get("committed").paused)
    reports = whole_lines(anywhere.folder / "reports")
    assert len(set(reports)) == len(reports)
    assert {line.partition("@")[0] for line in reports} == {"2 committed"}
    command = anywhere.fork("-m", "postroom", "schedule", "--app", SAAS, "--json")
    assert command.wait() == 0
    listed = json.loads(anywhere.log(command))
    assert (listed["name"], listed["queue"], listed["next"]) == ("committed", "report", None)


def test_the_masked_arguments_of_get_cannot_replace_a_secret(postroom, schedules, monkeypatch):
    monkeypatch.setenv("POSTROOM_ENCRYPTION_KEYS", Fernet.generate_key().decode())

    @job
    def sync(token: Secret) -> None: ...

    schedules.set("sync", sync, {"token": "blue"}, every="1h")
    postroom.drain()
    with pytest.raises(WrongPayload, match="pass the secret itself"):
        schedules.set("sync", sync, schedules.get("sync").arguments, every="2h")


@pytest.mark.medium
@pytest.mark.parametrize(("name", "others"), [("plain", 0), ("fair", 0), ("ordered", 0), ("ordered", 1)])
def test_runs_neither_overlap_nor_pile_up(simulated, name, others):
    app = importlib.import_module(SCHEDULED)
    app.JOBS[name].enqueue_many([(7,)] * others)
    app.schedules.set("sync-7", app.JOBS[name], {"customer": 7}, every="10s")
    for _ in range(2):
        simulated.consumer("--all", "--threads", "8", app=SCHEDULED)
    time.sleep(70)
    figures = broker().figures(name)
    assert (len(simulated.ns("begin")), figures.ready + figures.in_hand) == (1, 1 + others)
    simulated.open_gate()
    simulated.until(lambda: len(simulated.ns("begin")) >= 4, 40)


@pytest.mark.medium
@pytest.mark.parametrize("name", ["plain", "fair", "ordered"])
def test_runs_do_not_pile_up_behind_a_retry(simulated, name):
    app = importlib.import_module(SCHEDULED)
    app.schedules.set("sync", app.JOBS[name], {"customer": app.UNREACHABLE}, every="10s")
    simulated.consumer("--all", app=SCHEDULED)
    time.sleep(70)
    figures = broker().figures(name)
    assert (len(simulated.ns("begin")), figures.ready + figures.delayed) == (1, 1)
    simulated.open_gate()
    simulated.until(lambda: len(simulated.ns("begin")) >= 4, 90)


def test_a_sweep_from_before_a_deploy_does_not_overtake_a_deletion(simulated):
    app = importlib.import_module(SCHEDULED)
    simulated.open_gate()
    for customer in (7, 8):
        app.schedules.set(f"sync-{customer}", app.JOBS["plain"], {"customer": customer}, every="10m")
    assert simulated.consumer("--all", "--until-empty", app=SCHEDULED).wait() == 0
    queue_json_publish(SCHEDULES, ScheduleEvent("sweep"))
    app.schedules.delete("sync-7")
    time.sleep(600)
    simulated.consumer("--all", app=SCHEDULED)
    time.sleep(10)
    assert simulated.ns("begin") == [8]


@pytest.mark.parametrize("every", ["5m", 1234567, cron("0 7 * * mon", "Europe/Berlin"), cron("@daily")], ids=str)
def test_set_takes_the_times_that_get_returns(postroom, schedules, report, every):
    schedules.set("report", report, {"customer": 7}, every=every)
    before = schedules.get("report")
    schedules.set("report", report, before.arguments, every=before.every)
    assert schedules.get("report") == before


@pytest.mark.parametrize(("version", "expected"), [(1, [500]), (2, [5]), (3, [])])
def test_stored_arguments_are_read_by_their_version(postroom, schedules, version, expected):
    paid = []

    @job(version=2, upgrade=lambda old, version: {"amount": old["amount"] * 100})
    def pay(amount: int) -> None:
        paid.append(amount)

    schedules.set("rent", pay, {"amount": 5}, every="1h")
    postroom.drain()
    ScheduleStore().update("rent", lambda stored: replace(stored, version=version))
    sweep(postroom, 3600)
    assert paid == expected
