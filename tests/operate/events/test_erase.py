"""Tests erasing a person's data."""

import itertools
import json
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pika
import pytest
from msgspec import structs

from postroom import Bury, Queue, Run, assign_queue, flow, list_flows, queue_json_publish
from postroom.base.policy.report import HistoryProgress
from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.states import EventState
from postroom.brokers.connect import connect
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.recorder import MAX_PAYLOAD_BYTES
from postroom.core.history.store import HistoryStore, store_of
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.runtime import broker, current
from postroom.errors import BrokerError
from postroom.extensions.results.searched_rows import scan_rows
from postroom.operate.events.contents import in_attempt
from postroom.operate.events.erase import erase_value
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from postroom.operate.events.words import hit_phase
from postroom.testing.room import Room
from testbed.waiting import TIMEOUT
from tests.project import PATIENT_FLUSH, Project

from .outbox_application import Shop

PEOPLE = ("ada@example.com", "nada@example.com", "ada@example.com.au")


def events() -> list[Message]:
    return [Message(new_id(), json.dumps({"to": each}).encode(), {}, time.time()) for each in PEOPLE]


@pytest.mark.medium
def test_one_person_is_erased_from_all_queues_and_nobody_else(project: Project, request) -> None:
    if project.broker.startswith("amqp"):  # the search would also find the events of other tests
        project.broker = project.environment["POSTROOM_BROKER"] = request.getfixturevalue("rabbit_vhost")
    queue = project.idle
    with closing(connect(project.broker)) as its:
        its.publish(queue, events(), 0, TIMEOUT)
        its.publish(queue, events(), 3600, TIMEOUT)
        in_error = Message(new_id(), b"7", {h.REASON: "it failed: no mailbox <Ada@example.com>"}, 1.0)
        its.add_dead(queue, [*events(), in_error])
    expected = {f"ready events of {queue}": 1, f"delayed events of {queue}": 1, f"dead letters of {queue}": 2}
    assert json.loads(project.ok("erase", PEOPLE[0], "--dry-run", "--json"))["found"] == expected
    assert "Erase 4 items" in project.on_terminal("erase", PEOPLE[0], typed="n\n").out
    done = project.command("erase", PEOPLE[0], "--yes", "--json", "--reason", f"{PEOPLE[0]} has asked")
    assert (done.status, json.loads(done.out)["erased"]) == (0, expected)
    left = [
        json.loads(line)["payload"]["to"] for line in project.command("search", "ada*", "--json").out.splitlines()
    ]
    assert left.count(PEOPLE[0]) == 0
    assert left.count(PEOPLE[2]) == 3
    assert project.broker_figures(queue).dead == 2
    audit = project.ok("audit")
    assert "[erased] has asked" in audit
    assert f"delayed events of {queue} (1)" in audit


@pytest.mark.medium
@pytest.mark.rabbitmq
def test_other_events_on_rabbitmq_are_read_only_once(own_registry: None, rabbit_vhost: str) -> None:
    """An event that was delivered twice would run in isolation."""
    with closing(connect(rabbit_vhost)) as its:
        Queue("read_once")
        its.publish("read_once", sent := events(), 0, TIMEOUT)
        assert erase_value(its, Value(PEOPLE[0]), delete=True).counts == {"ready events of read_once": 1}
    with pika.BlockingConnection(pika.URLParameters(rabbit_vhost)) as connection:
        channel = connection.channel()
        left = [channel.basic_get("read_once", auto_ack=True)[1] for _ in sent[1:]]
    assert [each.message_id for each in left] == [each.id for each in sent[1:]]
    assert max(each.headers.get("x-delivery-count", 0) for each in left) <= 1


@pytest.mark.medium
@pytest.mark.rabbitmq
def test_one_sentence_reports_the_jobs_that_rabbitmq_hides_in_all_queues(own_registry, rabbit_vhost: str) -> None:
    with closing(connect(rabbit_vhost)) as its, pika.BlockingConnection(pika.URLParameters(rabbit_vhost)) as worker:
        for name in ("first", "second"):
            Queue(name)
            its.publish(name, events(), 0, TIMEOUT)
            worker.channel().basic_consume(name, lambda *_: None)
        left = erase_value(its, Value(PEOPLE[0]), delete=False).left
    (hidden,) = [each for each in left if "RabbitMQ does not show" in each]
    assert "the jobs that workers hold" in hidden


@pytest.mark.slow
def test_the_history_the_outbox_and_the_audit_log_forget_the_value(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    queues = tmp_path / "shop" / "queues.py"
    queues.write_text(queues.read_text().replace("max_attempts=1", 'search_by=["email"], keep_details=True'))
    shop.ok("relay", "--create-tables")
    lines = "".join(json.dumps({"email": each, "team": 1}) + "\n" for each in PEOPLE)
    shop.ok("publish", shop.invites, stdin=lines)
    shop.prelude = PATIENT_FLUSH
    shop.consume_until(lambda: shop.empty(shop.invites))
    shop.commit(shop.invites, [0])
    shop.ok("pause", shop.invites, "--reason", f"{PEOPLE[0]} gets too many")
    assert json.loads(shop.ok("erase", PEOPLE[0], "--yes", "--json"))["erased"] == {
        "events in the outbox in shop:connect": 1,
        f"attempts in the history of {shop.invites}": 1,
        "mentions in the audit log": 1,
    }
    assert [len(shop.command("search", each, "--json").out.splitlines()) for each in PEOPLE] == [0, 1, 1]
    with closing(sqlite3.connect(tmp_path / "postroom.db")) as database:
        assert b"ada@" not in b"".join(body for (body,) in database.execute("SELECT body FROM results"))
    assert "name its field" in shop.command("erase", "1", "--yes").err


@pytest.mark.medium
@pytest.mark.parametrize(("outage", "is_left"), [(0, False), (6, False), (60, True)])
def test_erase_waits_until_the_consumers_have_written_their_attempts(simulated, monkeypatch, outage, is_left):
    append, down_until = HistoryStore.append, [0.0]

    def append_unless_down(*arguments):
        if time.monotonic() < down_until[0]:
            raise BrokerError("the history is down")
        return append(*arguments)

    monkeypatch.setattr(HistoryStore, "append", append_unless_down)
    monkeypatch.setenv("POSTROOM_HISTORY", f"sqlite:///{simulated.folder}/history.db")
    simulated.consumer("--queue", "orders", app="tests.apps.searched")
    store = store_of(simulated.broker)
    simulated.until(lambda: "pending" in [gap.kind for gap in store.gaps()])
    down_until[0] = time.monotonic() + outage
    simulated.publish("orders", {"order": "ada-4711"})
    simulated.until(lambda: simulated.empty("orders"))
    assert store.find() == []
    began = time.monotonic()
    report = erase_value(simulated.broker, Value("ada-4711"), delete=True)
    assert time.monotonic() - began < min(outage, 11) + 1.5
    assert ["could not write" in each for each in report.left] == [True] * is_left
    assert (len(store.find()), store.find(value="ada-4711")) == (0 if is_left else 1, [])


def test_a_preview_finds_an_attempt_that_was_still_buffered(simulated, monkeypatch):
    monkeypatch.setenv("POSTROOM_HISTORY", f"sqlite:///{simulated.folder}/history.db")
    simulated.consumer("--queue", "orders", app="tests.apps.searched")
    store = store_of(simulated.broker)
    simulated.until(lambda: "pending" in [gap.kind for gap in store.gaps()])
    simulated.publish("orders", {"order": "ada-4711"})
    simulated.until(lambda: simulated.empty("orders"))
    assert store.find() == []
    report = erase_value(simulated.broker, Value("ada-4711"), delete=False)
    assert report.counts == {"attempts in the history of orders": 1}


def test_erase_says_that_a_consumer_does_not_answer(simulated):
    consumer = simulated.consumer("--queue", "orders", app="tests.apps.searched")
    simulated.until(lambda: simulated.broker.figures("orders").consumers == 1)
    consumer.send_signal(signal.SIGSTOP)
    (left,) = erase_value(simulated.broker, Value("ada-4711"), delete=True).left
    assert "A worker does not answer" in left
    consumer.send_signal(signal.SIGCONT)


def test_a_consumer_that_is_behind_and_falls_silent_is_reported(simulated, monkeypatch):
    consumer = simulated.consumer("--queue", "orders", app="tests.apps.searched")
    simulated.until(lambda: simulated.broker.figures("orders").consumers == 1)
    (report,) = simulated.broker.reports({"orders": 1}, 1)
    answers = [[structs.replace(report, history=HistoryProgress(400, 0))]]
    monkeypatch.setattr(simulated.broker, "reports", lambda *_, **__: answers.pop() if answers else [])
    (left,) = erase_value(simulated.broker, Value("ada-4711"), delete=True).left
    assert "could not write" in left
    assert simulated.stop(consumer) == 0


@pytest.mark.medium
def test_the_hook_of_the_apps_does_not_make_a_publish_import_the_orm(tmp_path):
    code = (
        "import sys, postroom.processors; from postroom import Queue, queue_json_publish\n"
        "queue_json_publish(Queue('mails', int), 1)\n"
        "assert 'postroom.processors.erasing' in sys.modules and 'django.db' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True, cwd=tmp_path, env={"POSTROOM_BROKER": "memory://"})


def test_an_extension_erases_its_own_store_and_one_that_fails_stops_no_other(own_registry, tmp_path):
    class Notes(Extension):
        def __init__(self, notes):
            self.notes = notes

        def erase(self, erasure):
            with erasure.place("The notes"):
                if self.notes is None:
                    raise BrokerError("they are locked")
                erasure.counts["notes"] += self.notes.count(erasure.value.text)

    for each in (Notes(None), Notes([PEOPLE[0], PEOPLE[1]])):
        current().extensions.install(each)
    with closing(connect(f"sqlite:///{tmp_path}/postroom.db")) as its:
        report = erase_value(its, Value(PEOPLE[0]), delete=False)
    assert report.counts == {"notes": 1}
    assert "The notes could not be searched to the end: they are locked" in report.left


@pytest.mark.medium
def test_an_event_whose_attempt_fails_during_the_search_is_erased(
    own_registry: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(connect(f"sqlite:///{tmp_path}/postroom.db")) as its:
        its.declare("mails")
        browse, all_figures = its.browse, its.all_figures

        def with_consumer(queues):
            return {name: structs.replace(each, consumers=1, in_hand=1) for name, each in all_figures(queues).items()}

        scans = itertools.count(1)

        def after_a_failure(queue, state, visit):
            if queue == "mails" and state is EventState.READY and next(scans) == 2:  # The first scan deletes nothing.
                its.publish("mails", events(), 3600, TIMEOUT)
            browse(queue, state, visit)

        monkeypatch.setattr(its, "all_figures", with_consumer)
        monkeypatch.setattr(its, "browse", after_a_failure)
        assert erase_value(its, Value(PEOPLE[0]), delete=True).counts == {"delayed events of mails": 1}
        assert its.delayed() == 2


def address_of(customer: int) -> str:
    return PEOPLE[customer]


def test_results_are_deleted_and_a_flow_that_waits_ends_first(own_registry: None, postroom: Room) -> None:
    @assign_queue("lookups", keep_results=3600)
    def look_up(customer: int) -> str:
        return address_of(customer)

    @flow("shop")
    def order(run: Run, event: list[int]) -> None:
        run.step(address_of, event[0])
        if event[1]:
            raise Bury("sold out")
        run.wait_for("paid")

    for customer in (0, 1):
        queue_json_publish("lookups", customer)
        for dies in (0, 1):
            queue_json_publish("shop", [customer, dies], event_id=f"order-{customer}-{dies}")
    postroom.drain(raises=False)
    hits = search_events(broker(), SearchQuery(PEOPLE[0]), 9, TIMEOUT).hits
    assert [(hit.id, hit_phase(hit)) for hit in hits] == [("order-0-1", "dead"), ("order-0-0", "waiting")]
    report = erase_value(broker(), Value(PEOPLE[0]), delete=True)
    assert report.counts == {
        "results and checkpoints of lookups": 1,
        "dead letters of shop": 1,
        "unfinished flows of shop": 1,
    }
    assert any("1 flow of shop must end first" in each for each in report.left)
    postroom.drain(raises=False)
    assert not any("flow" in each for each in erase_value(broker(), Value(PEOPLE[0]), delete=True).left)
    assert sorted(each.id for each in list_flows("shop")) == ["order-1-0", "order-1-1"]
    assert broker().figures("shop").dead == 1
    table = broker().results
    assert table is not None
    stored = b"".join(each.row.body for each in scan_rows(table))
    assert (stored.count(b'"ada@'), stored.count(b'"nada@')) == (0, 3)


def test_erase_mentions_the_hash_that_a_stream_gets_of_an_event_that_a_consumer_held(simulated):
    simulated.publish("orders", {"order": "other", "do": "gate"}, {"order": "ada-4711"})
    simulated.consumer("--queue", "orders", app="tests.apps.searched")
    simulated.until(lambda: simulated.broker.figures("orders").in_hand == 2)
    erasure = erase_value(simulated.broker, Value("ada-4711"), delete=True)
    (left,) = erasure.left
    assert "keeps a hash of the value" in left
    assert erasure.counts["search results in the history of orders"] == 1
    assert not erase_value(simulated.broker, Value("ada-4711"), delete=True).counts


def test_an_event_that_a_new_consumer_holds_leaves_nothing_in_the_history(simulated, monkeypatch):
    """Until its first write, which takes a while here, the history does not know that a consumer buffers attempts."""
    append = HistoryStore.append
    monkeypatch.setattr(HistoryStore, "append", lambda *arguments: time.sleep(0.3) or append(*arguments))
    monkeypatch.setenv("POSTROOM_HISTORY", f"sqlite:///{simulated.folder}/history.db")
    simulated.publish("orders", {"order": "other", "do": "gate"}, {"order": "ada-4711"})
    consumer = simulated.consumer("--queue", "orders", app="tests.apps.searched")
    simulated.until(lambda: simulated.broker.figures("orders").in_hand == 2, seconds=1)
    assert "pending" not in [gap.kind for gap in store_of(simulated.broker).gaps()]
    report = erase_value(simulated.broker, Value("ada-4711"), delete=True)
    assert report.left == []
    simulated.open_gate()
    simulated.until(lambda: simulated.empty("orders"))
    assert simulated.stop(consumer) == 0
    assert len(store_of(simulated.broker).find(value="other")) == 1
    assert store_of(simulated.broker).find(value="ada-4711") == []
    assert erase_value(simulated.broker, Value("ada-4711"), delete=False).counts == {}


@pytest.mark.medium
def test_erase_says_that_a_field_does_not_match_a_positional_argument(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    shop.ok("relay", "--create-tables")
    with closing(connect(shop.broker)) as its:
        its.publish(shop.invites, [Message(new_id(), b'{"args":[4711],"kwargs":{}}', {}, time.time())], 0, TIMEOUT)
    assert "Positional arguments" in shop.ok("erase", "user_id=4711", "--yes")
    assert sum(json.loads(shop.ok("erase", "args=4711", "--yes", "--json"))["erased"].values()) == 1


@pytest.mark.medium
def test_a_field_is_erased_from_a_payload_that_the_history_has_truncated(local: Project) -> None:
    queues = local.folder / "shop" / "queues.py"
    queues.write_text(queues.read_text().replace("max_attempts=1", "keep_details=True"))
    with closing(connect(local.broker)) as its:
        bodies = [json.dumps({"team": team, "email": "x" * MAX_PAYLOAD_BYTES}).encode() for team in (7, 78)]
        its.publish(local.invites, [Message(new_id(), body, {}, time.time()) for body in bodies], 0, TIMEOUT)
        local.prelude = PATIENT_FLUSH
        local.consume_until(lambda: local.empty(local.invites))
        local.ok("erase", "team=7", "--yes")
        assert [each.payload[:11] for each in store_of(its).find() if each.payload] == [b'{"team": 78']


@pytest.mark.slow
@pytest.mark.parametrize("ensure_ascii", [False, True])
def test_a_field_matches_exactly_wherever_its_payload_is_truncated(
    ensure_ascii: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = 200
    monkeypatch.setattr("postroom.operate.events.contents.MAX_PAYLOAD_BYTES", limit)
    data = {
        "user": {"id": 7},
        "to": '<ada@example.com> ë😀😀\\u"]},',
        "rows": [{"n": 78}, [], {"n": "78"}, "a", None],
    }
    tail = json.dumps(data, ensure_ascii=ensure_ascii).encode()
    for length in range(tail.index(b"}") + 1, len(tail) + 1):
        attempt = RecordedAttempt("orders", "one", 1.0, 0.1, "consumed")
        attempt.payload = tail[:length].rjust(limit)
        assert in_attempt(Value("user.id=7"), attempt), tail[:length]
        assert in_attempt(Value("to=ada@example.com"), attempt) == (b">" in attempt.payload), tail[:length]
        assert not in_attempt(Value("n=7"), attempt), tail[:length]
