"""``process_queue --until-empty``."""

import sqlite3
import time
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.core.outbox.database import OutboxDatabase
from testbed.proxy import Proxy
from testbed.waiting import TIMEOUT

APP = "tests.apps.one_off"
MODES = pytest.mark.parametrize("mode", [[], ["--in-process"]], ids=["executors", "in-process"])


def start(stage, queues, *flags, impatient=False, **environment):
    command = ["-m", "tests.core.consumer.impatient" if impatient else "postroom", "process_queue", "--app", APP]
    return stage.fork(*command, "--until-empty", *(f"--queue={queue}" for queue in queues), *flags, **environment)


def run(stage, queues, *flags, **more):
    consumer = start(stage, queues, *flags, **more)
    stage.until(lambda: consumer.poll() is not None)
    return consumer.poll()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("anywhere", "mode"),
    [
        ("sqlite", []),
        ("sqlite", ["--in-process"]),
        pytest.param("postgresql", ["--in-process"], marks=pytest.mark.postgres),
        pytest.param("rabbitmq", [], marks=pytest.mark.rabbitmq),
    ],
    indirect=["anywhere"],
    ids=["sqlite-executors", "sqlite-in-process", "postgresql-in-process", "rabbitmq-executors"],
)
def test_until_empty_runs_everything_that_is_ready_or_becomes_so_and_nothing_else(anywhere, mode):
    stage = anywhere
    with closing(OutboxDatabase.open("shop", lambda: sqlite3.connect(stage.folder / "shop.db"))) as outbox:
        outbox.create_tables()
    stage.publish("chain", {"n": "first"})
    stage.publish("plain", {"do": "fail", "n": "fails"})
    stage.broker.publish("plain", [Message(new_id(), b'{"n": "later"}', {}, time.time())], 3000, TIMEOUT)
    assert run(stage, ["chain", "plain"], *mode) == 0, stage.log()
    assert stage.ns() == ["first", "directly", "through the outbox"]
    assert stage.broker.delayed() == 2


@pytest.mark.slow
@MODES
@pytest.mark.parametrize("anywhere", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_until_empty_waits_for_a_rate_limit_and_a_batch(anywhere, mode):
    anywhere.publish("limited", *({"n": n} for n in range(4)))
    anywhere.publish("batches", {"n": 4}, {"n": 5})
    assert run(anywhere, ["limited", "batches"], *mode) == 0, anywhere.log()
    assert sorted(anywhere.ns()) == list(range(6))


@pytest.mark.slow
def test_until_empty_waits_for_events_that_it_has_postponed_for_a_limit(simulated):
    simulated.publish("by_key", *({"n": n} for n in range(260)), headers={h.LIMIT_KEY: "one"})
    assert run(simulated, ["by_key"]) == 0, simulated.log()
    assert sorted(simulated.ns()) == list(range(260))


def test_until_empty_waits_for_a_suspect_that_it_has_postponed(simulated):
    simulated.publish("fragile", {"do": "os._exit", "n": "bad"})
    assert run(simulated, ["fragile"]) == 0, simulated.log()
    assert len(simulated.dead("fragile")) == 1


@pytest.mark.medium
@MODES
def test_until_empty_runs_the_parallel_steps_of_a_flow(simulated, mode):
    simulated.publish("sums", [1, 2, 3])
    assert run(simulated, ["sums"], *mode) == 0, simulated.log()
    assert simulated.ns() == [12]


def test_until_empty_publishes_a_tick_that_is_due_and_no_later_ones(simulated):
    assert run(simulated, ["ticks"]) == 0, simulated.log()  # the schedule begins
    before, due = len(simulated.ns()), time.monotonic() + 1
    simulated.until(lambda: time.monotonic() > due)
    assert run(simulated, ["ticks"]) == 0, simulated.log()
    assert len(simulated.ns()) > before


@pytest.mark.medium
@pytest.mark.parametrize("anywhere", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_until_empty_does_not_wait_for_the_retry_of_an_ordered_event(anywhere):
    anywhere.broker.declare("ordered", keys=True)
    anywhere.publish("ordered", {"do": "fail", "n": 1}, {"n": 2}, headers={h.KEY: "a"})
    anywhere.publish("ordered", {"n": 3}, headers={h.KEY: "b"})
    assert run(anywhere, ["ordered"]) == 0, anywhere.log()
    assert anywhere.ns() == [3]


@pytest.mark.slow
@pytest.mark.parametrize("anywhere", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_until_empty_leaves_an_event_to_the_consumer_that_runs_it(anywhere):
    anywhere.publish("plain", {"do": "gate", "n": 1})
    anywhere.consumer("--queue=plain", app=APP)
    anywhere.until(lambda: anywhere.ns("begin"))
    assert run(anywhere, ["plain"]) == 0, anywhere.log()


@pytest.mark.medium
def test_until_empty_says_why_it_goes_on_and_does_not_give_up_on_a_running_event(simulated):
    simulated.publish("plain", {"do": "wait", "seconds": 130, "n": 1})
    consumer = start(simulated, ["plain"])
    simulated.until(lambda: simulated.log().count("not finished yet: jobs of plain are running") == 2, seconds=125)
    assert time.monotonic() - simulated.effects("begin")[0]["at"] == pytest.approx(120, abs=1)
    assert consumer.wait(TIMEOUT) == 0
    assert simulated.ns() == [1]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("anywhere", "mode"),
    [
        ("sqlite", []),
        ("sqlite", ["--in-process"]),
        pytest.param("rabbitmq", ["--in-process"], marks=pytest.mark.rabbitmq),
    ],
    indirect=["anywhere"],
    ids=["sqlite-executors", "sqlite-in-process", "rabbitmq-in-process"],
)
def test_a_paused_queue_is_a_failure_only_if_it_has_events(anywhere, mode):
    stage, queues = anywhere, ["plain", "limited"]
    stage.broker.declare("plain")
    stage.broker.pause("plain")
    assert run(stage, queues, *mode) == 0, stage.log()
    stage.publish("plain", {"n": "paused"})
    stage.publish("limited", {"n": "other"})
    assert run(stage, queues, *mode) == 1, stage.log()
    assert stage.ns() == ["other"]
    assert "the queues may not be empty: plain is paused and has ready jobs" in stage.log()


@pytest.mark.medium
@pytest.mark.parametrize("others", [[], ["plain"]])
def test_a_worker_that_cannot_start_is_a_failure(simulated, others):
    simulated.publish("plain", {"n": "plain"})
    assert run(simulated, ["broken", *others]) == 1, simulated.log()
    assert simulated.ns() == others
    assert "the queues may not be empty: the handler of broken cannot start" in simulated.log()


@pytest.mark.medium
def test_an_import_that_kills_its_process_is_a_failure(stage):
    assert run(stage, ["plain"], DIES="1") not in (0, None)
    assert "cannot be imported: the executor exited with status 3" in stage.log()


@pytest.mark.slow
@MODES
def test_an_outbox_that_cannot_be_read_is_a_failure(stage, mode):
    assert run(stage, ["plain"], *mode, impatient=True, SHOP="missing/shop.db") == 1, stage.log()
    assert "nothing has moved for 2 s: the outbox cannot be emptied" in stage.log()


@pytest.mark.slow
@pytest.mark.parametrize("when", ["at the start", "later"])
@pytest.mark.parametrize(
    "anywhere",
    [pytest.param("postgresql", marks=pytest.mark.postgres), pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)],
    indirect=True,
)
def test_an_unreachable_broker_is_a_failure(anywhere, when):
    stage, port = anywhere, urlsplit(anywhere.url).port
    stage.publish("plain", {"do": "gate", "n": 1})
    with closing(Proxy(port)) as proxy:
        url = proxy.through(stage.url)
        if when == "at the start":
            proxy.redirect(None)
        consumer = start(stage, ["plain"], impatient=True, POSTROOM_BROKER=url)
        if when == "later":
            stage.until(lambda: stage.ns("begin"))
            proxy.redirect(None)
            stage.open_gate()
        stage.until(lambda: consumer.poll() is not None)
    assert consumer.poll() == 1, stage.log()
    assert "the queues may not be empty" in stage.log()
