"""Schedules in the database."""

import re
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.core.exceptions import ValidationError
from django.core.management import call_command
from django.db.models import F
from django.test import Client
from django.utils.formats import date_format

from postroom import Queue, Schedules, Tick, assign_queue, cron, current_event, job, queue_json_publish
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker
from postroom.django.checks import check_declarations
from postroom.django.schedules.models import Schedule
from postroom.errors import DeclarationError, UnknownQueue, WrongPayload
from postroom.operate.health.doctor import diagnose_extensions
from postroom.operate.health.listing import ListedQueue
from postroom.operate.health.problems import schedules

reports = Queue("scheduled-reports", dict[str, int])
ordered = Queue("scheduled-in-order", dict[str, int], order_by="customer")
unique = Queue("scheduled-unique", dict[str, int], unique_by="customer")
made: list[str] = []


@assign_queue(reports)
@assign_queue(ordered)
@assign_queue(unique)
def make_report(event: dict[str, int]) -> None:
    made.append(current_event().id)


@pytest.fixture(autouse=True)
def _empty(postroom: Any, db: None) -> None:
    made.clear()


def schedule(due: int = 0, **fields: Any) -> Schedule:
    """A new schedule: every hour, but not now. ``due``: it seems that so many events were not published yet."""
    minute = (datetime.now(UTC).minute + 30) % 60
    default = {"name": "report", "queue": reports.name, "payload": {"customer": 7}, "every": f"{minute} * * * *"}
    stored_schedule = Schedule(**{**default, **fields})
    stored_schedule.full_clean(exclude=["next"])
    stored_schedule.save()
    if due:
        Schedule.objects.filter(pk=stored_schedule.pk).update(next=stored_schedule.next - timedelta(hours=due))
    return stored_schedule


def tick(postroom: Any) -> Any:
    """What happens every 10 seconds."""
    queue_json_publish("schedules", Tick(datetime.now(UTC)))
    return postroom.drain()


def test_an_event_is_published_once_for_each_time(postroom: Any) -> None:
    stored_schedule = schedule(every="5s")
    tick(postroom)
    assert len(made) in (3, 4)  # those of the next 15 seconds
    tick(postroom)
    stored_schedule.refresh_from_db()
    assert len(set(made)) == len(made)
    assert made[-1] == f"schedule-{stored_schedule.pk}@{stored_schedule.latest:%Y-%m-%dT%H:%M:%S}Z"
    assert stored_schedule.next == stored_schedule.latest + timedelta(seconds=5)
    assert postroom.published(reports) == [{"customer": 7}] * len(made)


def test_nothing_comes_early(postroom: Any) -> None:
    schedule()
    tick(postroom)
    assert made == []


@pytest.mark.parametrize("queue", [ordered.name, unique.name])
def test_a_queue_without_delays_gets_its_events_when_they_are_due(postroom: Any, queue: str) -> None:
    schedule(queue=queue, every="5s")
    tick(postroom)
    assert len(made) <= 1
    Schedule.objects.update(next=F("next") - timedelta(seconds=5))
    tick(postroom)
    assert made


@pytest.mark.parametrize(("missed", "events"), [("latest", 1), ("all", 3), ("none", 0)])
def test_missed_runs_are_published_as_the_schedule_says(postroom: Any, missed: str, events: int) -> None:
    schedule(3, missed=missed)
    tick(postroom)
    assert len(made) == events


@pytest.mark.medium
@pytest.mark.parametrize(("missed", "waiting"), [("latest", 1), ("all", 3)])
def test_events_do_not_pile_up_in_a_paused_queue(postroom: Any, missed: str, waiting: int) -> None:
    stored_schedule = schedule(1, missed=missed)
    broker().pause(reports.name)
    for _ in range(3):
        Schedule.objects.update(next=stored_schedule.next - timedelta(hours=1))
        tick(postroom)
    assert broker().figures(reports.name).ready == waiting
    broker().resume(reports.name)
    postroom.drain()
    tick(postroom)
    assert len(made) == waiting + (missed == "latest")  # it catches up once


def test_events_of_a_job_do_not_pile_up_in_a_paused_shared_queue(postroom: Any) -> None:
    previous = runtime.swap(runtime.current().copy())
    try:
        job("count", queue="scheduled-shared")(lambda: None)
        stored_schedule = schedule(1, queue="count", payload={})
        broker().declare("scheduled-shared")
        broker().pause("scheduled-shared")
        for _ in range(3):
            Schedule.objects.update(next=stored_schedule.next - timedelta(hours=1))
            tick(postroom)
        assert broker().figures("scheduled-shared").ready == 1
    finally:
        runtime.swap(previous)


def test_a_pause_makes_up_for_nothing(postroom: Any) -> None:
    stored_schedule = schedule(1, enabled=False)
    tick(postroom)
    stored_schedule.enabled = True
    stored_schedule.save()
    tick(postroom)
    assert made == []
    stored_schedule.refresh_from_db()
    assert stored_schedule.next > datetime.now(UTC)


@pytest.mark.parametrize("resume", ["save", "admin"])
def test_a_pause_in_which_no_worker_ran_makes_up_for_nothing(postroom: Any, client: Client, resume: str) -> None:
    stored_schedule = schedule(1, enabled=False)
    if resume == "save":
        stored_schedule.enabled = True
        stored_schedule.save()
    else:
        client.force_login(User.objects.create_superuser("ada"))
        client.post(
            "/admin/postroom_schedules/schedule/", {"action": "resume", "_selected_action": [stored_schedule.pk]}
        )
    tick(postroom)
    assert made == []
    assert Schedule.objects.get().enabled


@pytest.mark.medium
@pytest.mark.databases("sqlite", "postgres", "mariadb")
def test_schedules_work_without_use_tz(postroom: Any, client: Client, settings: Any) -> None:
    settings.USE_TZ, settings.TIME_ZONE = False, "Europe/Berlin"
    stored_schedule = schedule(every="5s")
    tick(postroom)
    assert made
    stored_schedule.refresh_from_db()
    assert stored_schedule.next == stored_schedule.latest + timedelta(seconds=5)
    assert timedelta(0) < stored_schedule.next - datetime.now() < timedelta(minutes=1)
    call_command("postroom", "schedule")
    client.force_login(User.objects.create_superuser("ada"))
    page = client.get("/admin/postroom_schedules/schedule/")
    assert date_format(stored_schedule.next, "TIME_FORMAT") in page.content.decode()


@pytest.mark.databases("sqlite", "postgres", "mariadb")
def test_without_use_tz_both_hours_count_when_clocks_go_back(settings: Any) -> None:
    settings.USE_TZ, settings.TIME_ZONE = False, "Europe/Berlin"
    schedule()
    for hour in (0, 1):  # 2:30 in Berlin, twice
        moment = datetime(2027, 10, 31, hour, 30, tzinfo=UTC)
        Schedule.objects.update(next=moment)
        stored_schedule = Schedule.objects.get(next=moment)
        assert (stored_schedule.next.hour, stored_schedule.next.astimezone(UTC)) == (2, moment)


def test_saving_an_old_copy_publishes_nothing_twice(postroom: Any) -> None:
    stored_schedule = schedule(1)
    tick(postroom)
    stored_schedule.payload = {"customer": 8}
    stored_schedule.save()
    tick(postroom)
    assert len(made) == 1
    stored_schedule.every = "1h"
    stored_schedule.save()
    assert stored_schedule.latest is not None
    assert stored_schedule.next > stored_schedule.latest


def test_some_fields_alone_can_be_saved(postroom: Any) -> None:
    schedule(every="1d")
    stored_schedule, _ = Schedule.objects.update_or_create(name="report", defaults={"every": "5m"})
    stored_schedule.refresh_from_db()
    assert stored_schedule.next <= datetime.now(UTC) + timedelta(minutes=5)


def test_one_that_is_wrong_does_not_stop_the_others(postroom: Any, caplog: pytest.LogCaptureFixture) -> None:
    wrong = schedule(1, name="wrong")
    Schedule.objects.filter(pk=wrong.pk).update(queue="no-such-queue")
    strange = schedule(1, name="strange", queue=ordered.name)
    Schedule.objects.filter(pk=strange.pk).update(payload={})  # the function of order_by raises KeyError
    schedule(1)
    tick(postroom)
    tick(postroom)
    assert len(made) == 1
    wrong.refresh_from_db()
    assert "no queue 'no-such-queue' is declared" in wrong.problem
    assert [record.levelname for record in caplog.records if "'wrong'" in record.getMessage()] == ["ERROR"]
    wrong.queue = reports.name
    wrong.save()
    tick(postroom)
    assert len(made) == 2
    wrong.refresh_from_db()
    assert wrong.problem == ""


def test_one_that_is_broken_or_late_is_a_problem() -> None:
    def problems() -> dict[str, str]:
        reported_problems = schedules.find_schedule_problems(schedules.read_schedules(broker()), {})
        return {each.subject: each.state.value for each in reported_problems}

    schedule()
    schedule(1, name="late")
    Schedule.objects.filter(pk=schedule(name="garbled").pk).update(every="now and then")
    assert problems() == {"schedule late": "schedule-late", "schedule garbled": "schedule-broken"}
    Schedule.objects.update(enabled=False)
    assert problems() == {}


def test_what_cannot_work_is_refused() -> None:
    with pytest.raises(ValidationError) as refused:
        schedule(queue="report", every="60 * * * *", payload=[])
    assert set(refused.value.message_dict) == {"queue", "every"}
    with pytest.raises(ValidationError, match="does not match"):
        schedule(payload={"customer": "Ada"})
    with pytest.raises(ValidationError) as refused:
        schedule(every="0 7 * * mon", timezone="Berlin")
    assert "no time zone 'Berlin'" in refused.value.message_dict["timezone"][0]
    with pytest.raises(ValidationError) as refused:
        schedule(queue="tasks.default", payload={"task": "site_.tasks.ad"})
    assert "there is no task 'site_.tasks.ad'" in refused.value.message_dict["payload"][0]
    with pytest.raises(ValidationError, match="does not take these arguments: missing a required argument: 'a'"):
        schedule(queue="tasks.default", payload={"task": "site_.tasks.add"})
    schedule(queue="tasks.default", payload={"task": "site_.tasks.add", "args": [1]})


def test_code_cannot_save_what_cannot_work() -> None:
    fields = {"name": "x", "queue": reports.name, "every": "5m", "payload": {"customer": 7}}
    wrong = [
        ("every", "sometimes", DeclarationError),
        ("queue", "report", UnknownQueue),
        ("payload", [], WrongPayload),
    ]
    for field, value, error in wrong:
        with pytest.raises(error):
            Schedule.objects.create(**{**fields, field: value})
    stored_schedule = Schedule.objects.create(**fields)
    Schedule.objects.update(queue="gone")
    stored_schedule.refresh_from_db()
    stored_schedule.enabled = False
    stored_schedule.save()  # one that no longer works can still be paused


def test_the_times_are_those_of_the_projects_time_zone(settings: Any) -> None:
    settings.TIME_ZONE = "Asia/Tokyo"
    assert schedule(every="0 7 * * *").next.hour == 22


def test_the_command_lists_and_runs_them(postroom: Any, capsys: pytest.CaptureFixture[str]) -> None:
    schedule(name="Report for Ada", every="1h")
    schedule(name="Report for Bob", every="1d", enabled=False)
    call_command("postroom", "schedule")
    listed = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in listed] == ["queue", "schedules", reports.name, reports.name]
    assert re.search(rf"every 1h .* \d\d:\d\d:\d\d {time.strftime('%Z')} +Report for Ada$", listed[2])
    assert listed[3].endswith("Report for Bob  PAUSED")
    call_command("postroom", "schedule", "run", "Report for Ada")
    assert postroom.published(reports) == [{"customer": 7}]
    with pytest.raises(SystemExit):
        call_command("postroom", "schedule", "run", "Report for Eve")
    assert "no schedule 'Report for Eve'; did you mean 'Report for" in capsys.readouterr().err


@pytest.mark.medium
def test_the_admin_takes_pasted_expressions_and_warns_of_doubtful_ones(postroom: Any, client: Client) -> None:
    client.force_login(User.objects.create_superuser("ada"))
    fields = {
        "queue": reports.name,
        "payload": '{"customer": 7}',
        "timezone": "UTC",
        "missed": "latest",
        "enabled": "on",
    }

    def added(every: str) -> str:
        page = "/admin/postroom_schedules/schedule/add/"
        return client.post(page, {**fields, "name": every, "every": every}, follow=True).content.decode()

    for every in ("@daily", "0 7 ? * sat-sun", "0 7 * * mon, wed"):
        assert 'class="warning"' not in added(every)
    assert "Bad hour" in added("0 25 * * *")
    assert "Thursdays" in added("7d")
    assert "runs every hour" in added("0 7 * * * *")
    assert Schedule.objects.count() == 5
    about = [each.about for each in diagnose_extensions(broker())]
    assert about == ["schedule 0 7 * * * *", "schedule 7d"]


def test_a_doubtful_schedule_in_code_is_a_warning_of_the_checks() -> None:
    previous = runtime.swap(runtime.current().copy())
    try:
        assign_queue("every_week", every="7d")(lambda tick: None)
        (warning,) = [each for each in check_declarations() if each.id == "postroom.W015"]
    finally:
        runtime.swap(previous)
    assert "Thursdays" in warning.msg


@pytest.mark.parametrize(
    ("zone", "every", "is_error"),
    [
        ("Europe/Berlin", cron("0 7 * * *"), True),
        ("Europe/Berlin", cron("@daily"), True),
        ("Europe/Berlin", cron("* * * * mon"), True),
        ("Europe/London", cron("0 7 * * *"), True),
        ("Asia/Kolkata", cron("0 * * * *"), True),
        ("Europe/Berlin", cron("0 7 * * *", timezone="UTC"), False),
        ("Europe/Berlin", cron("0 * * * *"), False),
        ("Asia/Kolkata", cron("*/10 */5 * * * *"), False),
        ("Africa/Johannesburg", cron("0 */2 * * *"), False),
        ("UTC", cron("0 7 * * *"), False),
    ],
    ids=str,
)
def test_a_cron_that_depends_on_the_zone_must_name_one(settings: Any, zone: str, every: Any, is_error: bool) -> None:
    settings.TIME_ZONE = zone
    previous = runtime.swap(runtime.current().copy())
    try:
        assign_queue("mornings", every=every)(lambda tick: None)
        errors = [message for message in check_declarations() if message.id == "postroom.E017"]
    finally:
        runtime.swap(previous)
    assert [error.is_serious() and "names no time zone" in error.msg for error in errors] == [True] * is_error


def test_a_cron_without_its_zone_is_a_problem_and_no_run_time_schedule(settings: Any, postroom: Any) -> None:
    settings.TIME_ZONE = "Europe/Berlin"
    previous = runtime.swap(runtime.current().copy())
    try:
        assign_queue("mornings", every=cron("0 7 * * *"))(lambda tick: None)
        snapshot = schedules.ScheduleSnapshot(datetime.now(UTC), {}, [])
        (problem,) = schedules.find_schedule_problems(snapshot, {"mornings": ListedQueue("mornings", None)})
        with pytest.raises(DeclarationError, match='Give it timezone="Europe/Berlin"'):
            Schedules().set("weekly", reports, {"customer": 7}, every=cron("0 7 * * mon"))
    finally:
        runtime.swap(previous)
    assert (problem.state, problem.queue) == ("schedule-without-zone", "mornings")


@pytest.mark.medium
def test_the_admin_validates_and_lists_schedules(postroom: Any, client: Client) -> None:
    client.force_login(User.objects.create_superuser("ada"))
    fields = {"name": "weekly", "queue": reports.name, "payload": '{"customer": 7}', "every": "0 7 * * mon"}
    page = "/admin/postroom_schedules/schedule/"
    more = {"timezone": "Europe/Berlin", "missed": "latest", "enabled": "on"}
    refused = client.post(f"{page}add/", {**fields, **more, "payload": '{"customer": "x"}', "every": "Mondays"})
    assert "does not match" in refused.content.decode()
    assert "write an interval" in refused.content.decode()
    assert "cron(" not in refused.content.decode()
    assert client.post(f"{page}add/", {**fields, **more}).status_code == 302
    stored_schedule = Schedule.objects.get()
    assert stored_schedule.next.weekday() == 0
    assert "0 7 * * mon" in client.get(page).content.decode()
    form = {"action": "publish_now", "_selected_action": [stored_schedule.pk], "csrfmiddlewaretoken": "of this page"}
    for _ in range(2):
        assert "Weekly: enqueued in" in client.post(page, form, follow=True).content.decode()
    assert postroom.published(reports) == [{"customer": 7}]
    Schedule.objects.update(queue="gone")
    assert client.post(page, {"action": "pause", "_selected_action": [stored_schedule.pk]}).status_code == 302
    assert not Schedule.objects.get().enabled
    assert '<option value="gone" selected>' in client.get(f"{page}{stored_schedule.pk}/change/").content.decode()


@job(version=2, upgrade=lambda old, version: {"amount": old["amount"] * 100})
def pay_rent(amount: int) -> None:
    made.append(str(amount))


@pytest.mark.parametrize(("version", "paid"), [(None, ["5"]), (1, ["500"]), (2, ["5"]), (3, [])])
def test_a_payload_keeps_its_version_until_it_changes(postroom: Any, version: int | None, paid: list[str]) -> None:
    rent = schedule(due=1, queue="pay_rent", payload={"amount": 5})
    Schedule.objects.update(version=version)
    rent.save()
    tick(postroom)
    assert made == paid
    rent.payload = {"amount": 600}
    rent.save(update_fields=["payload"])
    assert Schedule.objects.get().version == 2
