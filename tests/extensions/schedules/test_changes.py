"""When the change of a schedule is seen, and what users may type."""

import asyncio
import itertools
import time
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from postroom import Schedules, cron, job
from postroom.base.databases.connections import ConnectionTarget
from postroom.base.databases.dialect import Dialect
from postroom.base.wire.codec import parse, to_json
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.core.publish.publish import deliver
from postroom.core.runtime.runtime import broker, current
from postroom.errors import DeclarationError
from postroom.extend import Transaction
from postroom.extensions.schedules.changes import ScheduleEvent, StoredSchedule
from postroom.extensions.schedules.store import ScheduleStore
from postroom.operate.health.schedule_list import has_schedule, search_schedules

pytestmark = pytest.mark.usefixtures("own_registry")


@pytest.fixture
def schedules():
    return Schedules()


@pytest.fixture
def digest():
    @job(name="digest")
    def digest(to: str) -> None: ...

    return digest


def stored(name, to="ada"):
    return StoredSchedule(
        name, "digest", {"to": to}, 1, is_call=True, times=cron("0 7 * * *"), next=datetime(2100, 1, 1, tzinfo=UTC)
    )


def change(action, name, published, to="ada"):
    event = ScheduleEvent(action, name, stored(name, to) if action == "set" else None)
    return Message(new_id(), to_json(event), {}, published)


def state(schedules, name):
    schedule = schedules.get(name)
    return schedule and (schedule.arguments["to"], schedule.paused)


def test_a_change_is_seen_without_a_worker(postroom, schedules, digest):
    schedules.pause("a")
    schedules.set("a", digest, {"to": "old"}, every="1d")
    asyncio.run(schedules.aset("a", digest, {"to": "new"}, every="1d"))
    assert state(schedules, "a") == ("new", False)
    schedules.run_now("a")
    assert postroom.published(digest) == [{"to": "new"}]
    postroom.drain()
    assert state(schedules, "a") == ("new", False)
    schedules.pause("a")
    assert state(schedules, "a") == ("new", True)
    schedules.delete("a")
    assert schedules.list() == []


@pytest.mark.parametrize(
    ("actions", "expected"),
    [
        (("set", "set", "delete"), None),
        (("set", "set", "pause"), ("1", True)),
        (("set", "pause", "resume"), ("0", False)),
        (("pause", "delete", "set"), ("2", False)),
        (("set", "delete", "set"), ("2", False)),
        (("set", "delete", "resume"), None),
    ],
)
def test_changes_count_in_the_order_in_which_they_were_made(postroom, schedules, digest, actions, expected):
    for number, order in enumerate(itertools.permutations(range(3))):
        name = f"order-{number}"
        changes = [change(action, name, time.time() - 9 + i, str(i)) for i, action in enumerate(actions)]
        deliver(SCHEDULES, [changes[i] for i in order], 0.0, is_forwarded=True)
        assert state(schedules, name) == expected, order
        postroom.drain()
        assert state(schedules, name) == expected, order


def test_a_direct_change_follows_one_from_a_clock_that_is_ahead(postroom, schedules, digest):
    deliver(SCHEDULES, [change("set", "a", time.time() + 60)], 0.0)
    schedules.set("a", digest, {"to": "new"}, every="1d")
    assert state(schedules, "a") == ("new", False)
    postroom.drain()
    assert state(schedules, "a") == ("new", False)


def test_a_worker_stores_the_change_of_an_older_release(postroom, schedules, digest):
    broker().publish(SCHEDULES, [change("set", "a", time.time())], 0.0, 5.0)
    postroom.drain()
    assert state(schedules, "a") == ("ada", False)


def test_a_commit_is_seen_before_it_is_forwarded(postroom, schedules, digest):
    transaction = Transaction(ConnectionTarget(), Dialect("sqlite"), lambda *call: broker().results(*call, True))
    messages = [change("set", name, time.time()) for name in "ab"]
    current().extensions.of_queue(SCHEDULES).on_written(messages, transaction, "results")
    assert state(schedules, "a") == ("ada", False)
    assert [schedule.name for schedule in schedules.list()] == ["a", "b"]


@pytest.mark.medium
def test_a_transaction_is_seen_without_a_worker(anywhere, saas):
    is_on_postgresql = anywhere.url.startswith("postgres")
    with psycopg.connect(anywhere.url) if is_on_postgresql else saas.Session() as connection:
        saas.schedules.set("rolled-back", saas.report, {"customer": 1}, every="1d", connection=connection)
        connection.rollback()
        saas.schedules.set("committed", saas.report, {"customer": 2}, every="1d", connection=connection)
        connection.commit()
    if anywhere.url.startswith("sqlite"):  # The broker's file is not the application's database.
        anywhere.until(saas.schedules.list)
    assert [schedule.name for schedule in saas.schedules.list()] == ["committed"]
    saas.schedules.pause("committed")
    (plan,), total = search_schedules(broker(), "MIT", 10)
    assert (plan.next, total) == (None, 1)
    saas.schedules.delete("committed")
    assert saas.schedules.list("comm") == []


@pytest.mark.medium
def test_run_now_has_the_arguments_that_its_transaction_has_set(anywhere, saas):
    if not broker().shows_events:
        pytest.skip("this broker cannot show a waiting job")
    saas.schedules.set("a", saas.report, {"customer": 1}, every="1d")
    with saas.Session() as session:
        saas.schedules.set("a", saas.report, {"customer": 2}, every="1d", connection=session)
        during = saas.schedules.run_now("a")
        session.rollback()
        afterwards = saas.schedules.run_now("a")
    bodies = [broker().find("report", job_id).message.body for job_id in (during, afterwards)]
    assert [parse(body)["customer"] for body in bodies] == [2, 1]


def test_a_page_reads_only_its_rows(postroom, schedules, digest, monkeypatch):
    store = ScheduleStore()
    for tenant, number in itertools.product(range(30), range(100)):
        store.swap(None, stored(f"t{tenant}/{number:02}"))
    table = type(broker().results)
    run = table.__call__
    rows = []

    def counted(self, statement, values, changes):
        result_rows = run(self, statement, values, changes)
        rows.extend([] if changes else result_rows)
        return result_rows

    monkeypatch.setattr(table, "__call__", counted)
    assert [schedule.name for schedule in schedules.list("t2/", after="t2/07", limit=2)] == ["t2/08", "t2/09"]
    assert [schedule.name for schedule in schedules.list("t2/", after="t2/98")] == ["t2/99"]
    plans, total = search_schedules(broker(), "T2/", 5)
    assert (len(plans), total, search_schedules(broker(), "%", 5)) == (5, 100, ([], 0))
    assert (has_schedule("digest", "t2/07"), has_schedule("other", "t2/07")) == (True, False)
    assert [schedule.name for schedule in schedules.list(after=None, limit=1)] == ["t0/00"]
    assert len(rows) < 15
    assert len({schedule.name for schedule in schedules.list()}) == 3000


@pytest.mark.parametrize("every", ["59m", cron("0,59 7 1 1 *"), cron("0,30 0 7 * * *"), cron("*/45 * * * *")])
def test_a_schedule_that_is_due_too_often_is_refused(postroom, digest, every):
    with pytest.raises(DeclarationError, match="at most every 1h"):
        Schedules(min_interval="1h").set("a", digest, {"to": "ada"}, every=every)


def test_a_preview_has_the_next_times(postroom):
    schedules = Schedules(min_interval="1d")
    assert len(schedules.preview(cron("0 7 * * *", timezone="Europe/Berlin"))) == 5
    first, second = schedules.preview("1d", 2)
    assert (second - first, first > datetime.now(UTC), schedules.list()) == (timedelta(days=1), True, [])


@pytest.mark.parametrize(
    ("typed", "name"), [("utc", "UTC"), ("europe/berlin", "Europe/Berlin"), ("asia/calcutta", "Asia/Calcutta")]
)
def test_a_zone_is_found_in_any_case(postroom, schedules, digest, typed, name):
    schedules.set("a", digest, {"to": "ada"}, every=cron("0 7 * * *", timezone=typed))
    assert schedules.get("a").every == f"0 7 * * * {name}"


@pytest.mark.parametrize("every", [cron("0" + " " * 1000 + "7 * * *"), cron("0 7 * * *", timezone="a/" * 2000)])
def test_an_overlong_text_is_refused(postroom, schedules, every):
    with pytest.raises(DeclarationError, match=r"at most [\d,]+ characters"):
        schedules.preview(every)
