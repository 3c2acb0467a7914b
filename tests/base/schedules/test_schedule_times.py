"""When periodic events are due, and what becomes of those that were missed."""

import sys
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from postroom import Queue, Tick, assign_queue, cron
from postroom.base.schedules.schedule_doubts import find_doubt
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.core.queues import registry
from postroom.core.runtime import runtime
from postroom.errors import DeclarationError
from postroom.operate.health.doctor import diagnose_application
from tests import long_runs

pytestmark = pytest.mark.usefixtures("own_registry")

BERLIN = ZoneInfo("Europe/Berlin")


def declared(every: Any, missed: Any = "latest") -> ScheduleTimes:
    @assign_queue("report", every=every, missed=missed)
    def report(tick: Tick) -> None: ...

    schedule = registry.assignments()["report"].schedule
    assert schedule is not None
    return schedule


def berlin(text: str) -> datetime:
    return datetime.fromisoformat(text).replace(tzinfo=BERLIN)


def times(schedule: ScheduleTimes, start: datetime, count: int) -> list[datetime]:
    due_times = [start]
    for _ in range(count):
        due_times.append(schedule.after(due_times[-1]))
    return due_times[1:]


@pytest.mark.parametrize(
    ("every", "seconds", "text"),
    [
        ("30s", 30, "every 30s"),
        ("5m", 300, "every 5m"),
        ("1.5h", 5400, "every 90m"),
        (timedelta(days=1), 86400, "every 1d"),
        (0.5, 0.5, "every 0.5s"),
    ],
)
def test_an_interval_comes_at_its_multiples(every: Any, seconds: float, text: str) -> None:
    schedule = declared(every)
    assert str(schedule) == text
    due_times = times(schedule, datetime(2027, 3, 1, 10, 17, 3, 123456, UTC), 5)
    assert {(later - earlier).total_seconds() for earlier, later in pairwise(due_times)} == {seconds}
    assert due_times[0].timestamp() % seconds == 0


def test_cron_keeps_the_local_time_of_its_zone() -> None:
    schedule = declared(cron("0 7 * * mon", timezone="Europe/Berlin"))
    due_times = [each.astimezone(BERLIN) for each in times(schedule, datetime(2027, 3, 1, tzinfo=UTC), 6)]
    assert {(each.hour, each.minute, each.weekday()) for each in due_times} == {(7, 0, 0)}
    assert {(later.date() - earlier.date()).days for earlier, later in pairwise(due_times)} == {7}


def test_where_the_clocks_change_each_day_has_its_event() -> None:
    """At 02:00 on 28 March 2027 they go to 03:00, and at 03:00 on 31 October back to 02:00."""
    schedule = declared(cron("30 2 * * *", timezone="Europe/Berlin"))
    for start, change in (("2027-03-26T12:00", "2027-03-28"), ("2027-10-29T12:00", "2027-10-31")):
        due_times = [each.astimezone(BERLIN) for each in times(schedule, berlin(start).astimezone(UTC), 4)]
        assert [each.date() for each in due_times] == [
            berlin(start).date() + timedelta(days=day) for day in range(1, 5)
        ]
        assert {f"{each:%H:%M}" for each in due_times if str(each.date()) != change} == {"02:30"}
    within = datetime(2027, 10, 31, 1, 10, tzinfo=UTC)  # 02:10 for the second time
    assert schedule.after(within).astimezone(BERLIN) == berlin("2027-11-01T02:30")


CLOCK_CHANGES = [
    ("Europe/Berlin", "2027-03-28T01:00Z"),
    ("Europe/Berlin", "2027-10-31T01:00Z"),
    ("America/Havana", "2027-03-14T05:00Z"),  # at midnight
    ("America/Havana", "2027-11-07T05:00Z"),
    ("Australia/Lord_Howe", "2027-04-03T15:00Z"),  # by half an hour
    ("Australia/Lord_Howe", "2027-10-02T15:30Z"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("timezone", "change"), CLOCK_CHANGES)
@settings(max_examples=long_runs.size(30, 1000))
@given(
    seconds=st.lists(st.integers(0, 59), min_size=1, max_size=3, unique=True).map(sorted),
    minute=st.sampled_from(["0,30", "*/20", "5-55/25"]) | st.integers(0, 59),
    hour=st.sampled_from(["0-3", "*", "*/2"]) | st.integers(0, 3),
    offset=st.floats(-7200, 7200) | st.integers(-60, 60),
)
def test_six_fields_are_due_in_the_same_minutes_as_five(
    timezone: str, change: str, seconds: list[int], minute: str | int, hour: str | int, offset: float
) -> None:
    # When clocks change by half an hour, CronSim can skip a run of an hourly schedule, with five fields or six.
    assume(not (timezone == "Australia/Lord_Howe" and hour == "*" and isinstance(minute, int)))
    five = cron(f"{minute} {hour} * * *", timezone)
    six = cron(f"{','.join(map(str, seconds))} {five.cron}", timezone)
    start = datetime.fromisoformat(change) + timedelta(seconds=offset)
    minutes = times(five, start - timedelta(minutes=1), 8)
    expected = [time for each in minutes for second in seconds if (time := each + timedelta(seconds=second)) > start]
    assert times(six, start, len(expected)) == expected


@pytest.mark.parametrize(("timezone", "change"), CLOCK_CHANGES)
def test_the_recommended_spelling_of_every_hour_holds_when_clocks_change(timezone: str, change: str) -> None:
    start = datetime.fromisoformat(change) - timedelta(hours=2)
    assert times(cron("30 9 0-23 * * *", timezone), start, 5) == times(cron("30 9 * * * *", timezone), start, 5)


@pytest.mark.medium
@pytest.mark.parametrize("every", ["5m", cron("*/5 * * * *"), cron("*/5 * * * *", timezone="Asia/Kolkata")])
def test_missed_selects_the_overdue_times_that_are_published(every: Any) -> None:
    now = datetime(2027, 3, 1, 10, 17, tzinfo=UTC)
    quarter = [now.replace(minute=minute) for minute in (5, 10, 15)]
    since = now.replace(minute=3)

    def due(missed: str, since: datetime = since, now: datetime = now) -> list[datetime]:
        registry_before = runtime.swap(runtime.current().copy())
        try:
            return declared(every, missed).due(since, now)
        finally:
            runtime.swap(registry_before)

    assert due("latest") == quarter[-1:]
    assert due("all") == quarter
    assert due("none") == []
    for missed in ("latest", "all", "none"):
        assert due(missed, quarter[-1]) == []
        assert due(missed, quarter[1], quarter[2] + timedelta(seconds=2)) == quarter[2:]
    a_year_ago = now - timedelta(days=365)
    assert due("latest", a_year_ago) == quarter[-1:]
    made_up = due("all", a_year_ago)
    assert len(made_up) == 1000
    assert made_up[-3:] == quarter


@pytest.mark.parametrize(
    ("every", "said"),
    [
        ("5 minutes", 'write "30s", "5m", "2h" or "1d"'),
        (0.01, "give 0.1 seconds to a year"),
        (cron("0 7 * *"), "write minute, hour, day, month and weekday"),
        (cron("0 25 * * *"), "Bad hour"),
        (cron("60 0 7 * * *"), "Bad second"),
        (cron("0 0 30 2 *"), "Bad day"),
        (cron("0 7 * * *", timezone="Europe/Brelin"), "there is no time zone 'Europe/Brelin'"),
    ],
)
def test_an_invalid_schedule_is_refused(every: Any, said: str) -> None:
    with pytest.raises(DeclarationError, match=said):
        declared(every)


def test_utc_needs_no_files_of_time_zones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "zoneinfo", None)
    schedule = declared(cron("0 7 * * *"))
    assert schedule.after(datetime(2026, 3, 1, 8, tzinfo=UTC)) == datetime(2026, 3, 2, 7, tzinfo=UTC)


def test_a_time_zone_may_be_an_object() -> None:
    assert cron("0 7 * * *", timezone=BERLIN) == cron("0 7 * * *", timezone="Europe/Berlin")


def test_a_schedule_is_refused_on_an_incompatible_queue() -> None:
    def work(event: int) -> None: ...

    with pytest.raises(DeclarationError, match="carries int, and a schedule publishes Tick"):
        assign_queue(Queue("numbers", int), every="5m")(work)
    with pytest.raises(DeclarationError, match="the jobs of a schedule have no key"):
        assign_queue(Queue("ordered", Tick, order_by=str), every="5m")(lambda tick: None)
    with pytest.raises(DeclarationError, match='missed=\'some\': give "latest", "all" or "none"'):
        declared("5m", "some")


@pytest.mark.parametrize(
    ("pasted", "plain"),
    [
        ("@daily", "0 0 * * *"),
        (" @Weekly\n", "0 0 * * sun"),
        ("0 7 * * sat-sun", "0 7 * * 6,0"),
        ("0 7 * * Friday-Monday", "0 7 * * 5,6,0,1"),
        ("0 7 * * 7-2", "0 7 * * 0-2"),
        ("0 7 * * mon, wed ,fri", "0 7 * * 1,3,5"),
        ("0 22-2/2 1 nov-feb ?", "0 22,0,2 1 11,12,1,2 *"),
        ("0 7 ? * mon", "0 7 * * 1"),
        ("0 30 7 ? * MON-FRI", "30 7 * * 1-5"),
    ],
)
def test_a_pasted_expression_has_the_times_of_its_plain_form(pasted: str, plain: str) -> None:
    start = berlin("2027-01-01 00:00")
    assert times(declared(cron(pasted)), start, 20) == times(cron(plain), start, 20)


@pytest.mark.parametrize(
    ("expression", "said"),
    [
        ("", "Wrong number of fields"),
        (" \n", "Wrong number of fields"),
        ("@reboot", "write one of @hourly"),
        ("0 7 ? * mon *", "if the last one is the year"),
        ("0 0 7 * * ? 2027", "a year cannot be given"),
        ("CRON_TZ=Europe/Berlin 0 7 * * *", "timezone='Europe/Berlin'"),
        ("0 7 * * fri#2 # payday", "without '# payday'"),
        ("0 7 * * * /usr/bin/backup", "without '/usr/bin/backup'"),
        ("0 25-2 * * *", "Bad hour"),
        ("0 7 * * dec-jan", "Bad day-of-week"),
    ],
)
def test_an_invalid_expression_is_refused_with_advice(expression: str, said: str) -> None:
    with pytest.raises(DeclarationError, match=said):
        declared(cron(expression))


@pytest.mark.parametrize("expression", ["0  7 * * MON-fri ", "0 7 * * * *", "0 7 * * 5-7", "0 7 L * sun-sun"])
def test_a_released_expression_keeps_the_name_by_which_consumers_agree(expression: str) -> None:
    assert str(declared(cron(expression))) == f"{expression} UTC"


@pytest.mark.parametrize(
    ("every", "said", "same"),
    [
        ("7d", "Thursdays", "0 0 * * thu"),
        (timedelta(weeks=1), "next on Thu ", "0 0 * * thu"),
        (cron("0 7 * * * *"), 'write "0 7 * * *".', "7 * * * *"),
        (cron("30 9-17 * * * *"), "every hour", "30 9-17 0-23 * * *"),
        (cron("0 0 7 ? * 2-6"), 'Quartz, write "0 0 7 * * mon-fri"', "0 0 7 * * tue-sat"),
        (cron("0 0 7 ? * 6L"), 'Quartz, write "0 0 7 * * 5L"', "0 0 7 * * 6L"),
    ],
)
def test_a_doubt_names_a_clear_spelling_of_the_same_times(every: Any, said: str, same: str) -> None:
    schedule, start = declared(every), berlin("2027-01-01 00:00")
    assert said in str(find_doubt(schedule))
    assert f'"{same}"' in str(find_doubt(schedule))
    assert times(cron(same), start, 30) == times(schedule, start, 30)
    assert find_doubt(cron(same)) is None


@pytest.mark.parametrize("expression", ["*/10 * * * * *", "0 */5 * * * *", "0 30 7 * * *", "0 0 7 ? * mon#2"])
def test_unambiguous_six_fields_raise_no_doubt(expression: str) -> None:
    assert find_doubt(declared(cron(expression))) is None


def test_doctor_reports_a_doubt() -> None:
    declared("7d")
    runtime.override(app=None, broker="memory://")
    (finding,) = [each for each in diagnose_application() if each.about.startswith("schedule ")]
    assert (finding.level, "Thursdays" in finding.what, "0 0 * * thu" in finding.remedy) == ("warning", True, True)
