"""Selecting jobs by time."""

import json
import random
import time
from contextlib import closing
from datetime import datetime

import pytest
import time_machine

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.connect import connect
from postroom.core.history import packing, stream
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from postroom.operate.events.time_range import InvalidTimeRange, TimeRange, parse_time_range
from testbed.waiting import TIMEOUT, eventually

HOUR = 3600


@pytest.fixture
def in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.fixture
def broker(project, own_registry, request):
    if project.broker.startswith("amqp"):  # The history of other tests would be found too.
        project.broker = project.environment["POSTROOM_BROKER"] = request.getfixturevalue("rabbit_vhost")
    with closing(connect(project.broker)) as broker:
        broker.declare(project.invites)
        yield broker


def letter(event_id, died_at):
    return Message(event_id, b"{}", {h.DIED: died_at, h.REASON: "refused"}, 1.0)


@pytest.mark.parametrize(
    "text",
    ["2027-01-02 22:00", "2027-01-02 22:00:00 CET", "2027-01-02 21:00 UTC", "20270102T2100Z", "2027-01-02T16:00-05"],
)
def test_a_time_is_stated_in_the_local_zone(in_berlin, text):
    assert parse_time_range(text).describe() == "since 2027-01-02 22:00:00 CET"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        *[(text, "2027-01-04 12:30:00") for text in ("2H", "2 hours", "2 Hours  ago", "120 MIN", "2hrs", "7200 s")],
        *[(text, "2027-01-02 09:05:00") for text in ("2027-01-02 9:05", "2027-1-2 9:05", " 2027-01-2  09:05 ")],
        *[(text, "2027-01-04 13:00:00") for text in ("1h30m", "1h 30m", "1 hour 30 minutes ago")],
        *[(text, "2027-01-04 09:00:00") for text in ("9:00", "09:00:00", "8:00 UTC")],
        ("22:00", "2027-01-04 22:00:00"),
        ("Now", "2027-01-04 14:30:01"),
        ("1w", "2026-12-28 14:30:00"),
        ("today", "2027-01-04 00:00:00"),
        ("Yesterday 9:00", "2027-01-03 09:00:00"),
    ],
)
def test_a_time_is_read_as_people_type_it(in_berlin, typed, meant):
    with time_machine.travel(datetime.fromisoformat("2027-01-04T14:30+01:00").timestamp(), tick=False):
        assert parse_time_range(until=typed).describe() == f"until {meant} CET"


@pytest.mark.parametrize(
    "text",
    [
        *("2 months", "2ms", "today 25:00", "2027-1-2 9", "1h30", "1h30M", "9:0"),
        *("", "2", "2M", "-2h", "nan", "25:00", "999999999d", "1801011200000", "2027-02-30", "2027-01-02+01:00"),
        *("2027-01-02T22:00:00 01:00", "2027-01-02 22:00 EST", "2026-10-25 02:30", "2027-03-28 02:30"),
    ],
)
def test_an_unclear_time_is_refused(in_berlin, text):
    with pytest.raises(InvalidTimeRange, match=r"of 'until' .*: give an"):
        parse_time_range(until=text)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("2026-03-29 02:30", "does not exist, because the clocks skip it"),
        ("2026-10-25 02:30", "is ambiguous"),
        ("2026-03-29 02:30 EST", "is not in the local time zone"),
    ],
)
def test_a_skipped_time_is_told_from_a_repeated_one(in_berlin, text, problem):
    with pytest.raises(InvalidTimeRange, match=problem):
        parse_time_range(text)


def test_a_range_keeps_its_meaning_in_links_while_the_clocks_change(in_berlin):
    midnight = datetime.fromisoformat("2026-10-25T00:00+02:00").timestamp()
    for half_hours in range(10):
        time_range = TimeRange(midnight - 0.5, midnight + half_hours * 1800)
        assert parse_time_range(**time_range.parameters()) == time_range


@pytest.mark.medium
def test_a_search_finds_exactly_the_jobs_of_a_half_open_range(project, broker):
    queue = project.invites
    times = [float(int(time.time()) - hours * HOUR) for hours in range(6, 0, -1)]
    broker.add_dead(queue, [Message("undated", b"{}", {}, times[2])])
    for at in times:
        broker.add_dead(queue, [letter(f"dead-{at}", at)])
        broker.publish(queue, [Message(f"ready-{at}", b"{}", {}, at)], 0, TIMEOUT)
        retry = Message(f"retrying-{at}", b"{}", {h.ATTEMPTS: 1, h.FIRST_FAILED: at}, 1.0)
        broker.publish(queue, [retry, Message(f"scheduled-{at}", b"{}", {}, at)], HOUR, TIMEOUT)
    store_of(broker).add([RecordedAttempt(queue, f"ended-{at}", at, 0.0, "consumed") for at in times])
    generator = random.Random(1)
    for _ in range(3):
        start, end = sorted(generator.sample(range(len(times)), 2))
        query = SearchQuery(queue=queue, time_range=TimeRange(times[start], times[end]))
        result = search_events(broker, query, 99, TIMEOUT)
        kinds = "dead", "ready", "retrying", "scheduled", "ended"
        assert {hit.id for hit in result.hits} == {f"{kind}-{at}" for kind in kinds for at in times[start:end]}
        note = f"Some dead jobs of {queue} were left out, because their time is not known."
        assert any(gap.startswith(note) for gap in result.gaps)


@pytest.mark.slow
def test_an_early_range_is_found_without_reading_the_newer_history(project, broker, monkeypatch):
    monkeypatch.setattr(stream, "MAX_WRITE_DELAY", 1.0)  # RabbitMQ seeks to whole seconds.
    monkeypatch.setattr(stream, "FIRST_PAGE", 5)
    monkeypatch.setattr(stream, "MAX_LOADED", 1)  # A reader of the stream's end never gets to its beginning.

    def record(event_id):
        store_of(broker).add([RecordedAttempt(project.invites, event_id, time.time(), 0.0, "consumed")])

    record("early")
    time_range = TimeRange(time.time() - HOUR, time.time())
    eventually(lambda: time.time() > time_range.until + 2, "the range has not become old")
    for number in range(50):
        record(f"later-{number}")
    unpacked = []
    unpack = packing.unpack
    monkeypatch.setattr(packing, "unpack", lambda body, hint: unpacked.append(body) or unpack(body, hint))
    result = search_events(broker, SearchQuery(states=("finished",), time_range=time_range), 9, TIMEOUT)
    assert [hit.id for hit in result.hits] == ["early"]
    assert len(unpacked) == 1
    assert any("for example after an outage" in gap for gap in result.gaps) == project.broker.startswith("amqp")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["search --retry", "search --drop", "dead requeue", "dead drop {} --all"])
def test_a_command_changes_only_its_range_and_records_it(project, broker, command):
    queue = project.invites
    project.environment["TZ"] = "JST-9"
    broker.add_dead(queue, [letter(f"{hours}h", time.time() - hours * HOUR) for hours in (30, 6, 1)])
    words = [*command.format(queue).split(), "--yes"]
    for since in ("", "last night", "1h"):
        assert project.command(*words, "--since", since, "--until", "2h").status == 2

    def listed_ids(*flags):
        lines = project.command("dead", "list", queue, "--json", *flags).out.splitlines()
        return [json.loads(line)["id"] for line in lines]

    assert listed_ids("--since", "12h") == ["6h", "1h"]
    announcement = project.ok(*words, "--since", "12h", "--until", "2h").splitlines()[0]
    assert announcement.count("JST") == 2
    assert listed_ids() == ["30h", "1h"]
    assert announcement.removeprefix("only jobs") in project.ok("audit", "--json")
