"""Tests a consumer on RabbitMQ: outcomes, crashes, stops and broker outages."""

import datetime
import decimal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pika
import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Header
from postroom.operate.health.listing import list_queues, running_count
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT
from tests.core.consumer.limited_events import publish_pages
from tests.core.consumer.stage import Stage, alive, children, kill

pytestmark = pytest.mark.rabbitmq

QUEUES = ("plain", "threads", "batch", "tasks", "pages")


@pytest.fixture
def stage(tmp_path: Path, rabbit_vhost: str) -> Iterator[Stage]:
    """A stage on the node, its queues empty."""
    stage = Stage(tmp_path, rabbit_vhost)
    for queue in QUEUES:
        stage.broker.declare(queue)
        stage.broker.purge(queue)
        stage.broker.purge_dead(queue)
    yield stage
    stage.end()


def test_only_failing_undecodable_and_crashing_events_are_buried(stage: Stage) -> None:
    (bad,) = stage.publish("plain", {"do": "fail", "n": "bad"})
    (rubbish,) = stage.publish("plain", b"\xff")
    (killer,) = stage.publish("plain", {"do": "segfault", "n": "killer"})
    stage.publish("plain", {"do": "snooze", "n": "snooze"}, *({"n": n} for n in range(100)))
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: len(stage.dead("plain")) == 3 and len(stage.ns()) == 101)
    assert stage.reasons("plain").keys() == {bad, rubbish, killer}
    assert set(stage.ns()) == {*range(100), "snooze"}
    assert stage.stop(consumer) == 0
    stage.until(lambda: stage.broker.figures("plain").ready == 0)


@pytest.mark.medium
def test_only_the_crashing_event_of_a_batch_is_buried(stage: Stage) -> None:
    ids = stage.publish("batch", *({"n": n, "do": "segfault" if n == 3 else "ok"} for n in range(20)))
    stage.consumer("--queue", "batch")
    stage.until(lambda: stage.dead("batch"))
    assert stage.reasons("batch").keys() == {ids[3]}
    stage.until(lambda: len([n for e in stage.effects("batch done") for n in e["ns"]]) == 19)


@pytest.mark.medium
def test_a_shutdown_returns_the_waiting_events(stage: Stage) -> None:
    stage.publish("plain", *({"do": "gate", "n": n} for n in range(5)))
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: stage.ns("begin"))
    stage.begin_stopping(consumer)
    stage.until(lambda: stage.broker.figures("plain").ready == 4)
    stage.open_gate()
    assert consumer.wait(TIMEOUT) == 0
    assert stage.ns() == [0]
    assert [len(stage.dead("plain")), stage.broker.figures("plain").ready] == [0, 4]


@pytest.mark.slow
@pytest.mark.parametrize("is_paused", [False, True], ids=["stopping", "paused"])
def test_a_limited_queue_shows_the_running_job_of_a_worker_that_takes_no_more(stage: Stage, is_paused: bool) -> None:
    stage.broker.declare("singles", keys=True)
    (event_id,) = stage.publish("singles", {"do": "gate", "n": 0}, headers={h.LIMIT_KEY: ""})
    consumer = stage.consumer("--queue", "singles", app="tests.apps.limited")
    stage.until(lambda: stage.ns("begin"))
    if is_paused:
        stage.broker.pause("singles")
    else:
        consumer.terminate()
    with pika.BlockingConnection(pika.URLParameters(stage.url)) as connection:
        channel = connection.channel()
        stage.until(lambda: channel.queue_declare("singles", passive=True).method.consumer_count == 0)
    (state,) = list_queues(stage.broker, ["singles"], []).queues
    assert running_count(state) == 1
    assert stage.broker.look_in_hand("singles", event_id) is not None
    stage.open_gate()
    stage.until(lambda: stage.broker.figures("singles").consumers == 0)
    stage.broker.resume("singles")


@pytest.mark.slow
def test_peeking_at_a_suspect_does_not_count_as_a_crash(stage: Stage) -> None:
    stage.broker.pause("plain")
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: "plain is paused" in stage.log(consumer))
    # One more return that is its own fault, and it is buried.
    marked: dict[str, Header] = {h.SUSPECT: True, h.CRASHES: 2}
    stage.publish("plain", {"n": "marked"}, headers=marked)
    assert [len(stage.broker.peek("plain", 10)) for _ in range(3)] == [1, 1, 1]
    stage.broker.resume("plain")
    stage.until(lambda: stage.ns() == ["marked"])
    assert stage.dead("plain") == []


@pytest.mark.slow
def test_slow_events_spread_over_two_consumers(stage: Stage) -> None:
    first = stage.consumer("--queue", "plain")
    stage.publish("plain", *({"n": n} for n in range(300)))
    stage.until(lambda: len(stage.ns()) == 300)
    stage.publish("plain", *({"do": "gate", "n": n} for n in range(8)))
    stage.until(lambda: len(stage.ns("begin")) == 301)
    second = stage.consumer("--queue", "plain")
    stage.until(lambda: len(stage.ns("begin")) == 302)
    stage.open_gate()
    stage.until(lambda: len(stage.ns()) == 308)
    assert stage.stop(first) == stage.stop(second) == 0
    assert stage.dead("plain") == []


@pytest.mark.medium
def test_an_outage_loses_no_event_and_does_not_repeat_one_that_finishes(
    stage: Stage, rabbit_node: RabbitNode
) -> None:
    """Those that go on through it run once; those whose executor dies meanwhile run again."""
    proxy = Proxy(rabbit_node.port)
    stage.publish("apart", {"do": "gate", "n": "goes on", "gate": "first"}, *({"n": n} for n in range(20)))
    stage.publish("pairs", *({"do": "gate", "n": f"killed {n}", "gate": "second"} for n in range(4)))
    consumer = stage.consumer(
        "--queue", "apart", "--queue", "pairs", app="tests.apps.pooled", POSTROOM_BROKER=proxy.through(stage.url)
    )
    stage.until(lambda: len(stage.ns("begin")) == 3)
    doomed = next(e["pid"] for e in stage.effects("begin") if str(e["n"]).startswith("killed"))
    proxy.hold()
    proxy.cut()
    stage.until(lambda: "the broker is gone" in stage.log(consumer))
    assert doomed in children(consumer.pid)
    kill(doomed)
    stage.open_gate("first")
    stage.until(lambda: "goes on" in stage.ns())
    proxy.heal()
    stage.open_gate("second")
    expected_numbers = {"goes on", *range(20), *(f"killed {n}" for n in range(4))}
    stage.until(lambda: set(stage.ns()) == expected_numbers)
    assert stage.ns("begin").count("goes on") == 1
    assert consumer.poll() is None
    assert stage.stop(consumer) == 0
    proxy.close()
    for queue in ("apart", "pairs"):
        assert stage.broker.figures(queue).ready == 0
        assert stage.dead(queue) == []


@pytest.mark.medium
def test_in_process_an_outcome_outlives_its_connection(stage: Stage, rabbit_node: RabbitNode) -> None:
    proxy = Proxy(rabbit_node.port)
    stage.publish("plain", {"do": "gate", "n": 1}, {"do": "gate", "n": 2, "gate": "second"})
    consumer = stage.consumer("--queue", "plain", "--in-process", POSTROOM_BROKER=proxy.through(stage.url))
    stage.until(lambda: stage.ns("begin") == [1])
    # The first ends while the broker cannot be reached,
    proxy.hold()
    proxy.cut()
    stage.until(lambda: "the broker is gone" in stage.log(consumer))
    stage.open_gate()
    stage.until(lambda: stage.ns() == [1])
    proxy.heal()
    stage.until(lambda: stage.ns("begin") == [1, 2])
    # and the second after the broker is back.
    proxy.cut()
    stage.until(lambda: stage.log(consumer).count("the broker is back") == 2)
    stage.until(lambda: stage.broker.figures("plain").consumers == 1)
    stage.open_gate("second")
    # The second may be redelivered later still. The worker holds one at a time, so a third follows its settlement.
    stage.publish("plain", {"n": 3})
    stage.until(lambda: 3 in stage.ns())
    assert stage.stop(consumer) == 0
    proxy.close()
    assert stage.ns("begin") == stage.ns() == [1, 2, 3]
    assert stage.broker.figures("plain").ready == 0


@pytest.mark.slow
def test_a_shutdown_redelivers_a_waiting_event_at_most_once(stage: Stage) -> None:
    """Twice would make suspects of events that no worker has ever seen."""
    consumer = stage.consumer("--queue", "plain")
    stage.publish("plain", *({"n": n} for n in range(300)))
    stage.until(lambda: len(stage.ns()) == 300)
    stage.publish("plain", *({"do": "gate", "n": n} for n in range(50)))
    stage.until(lambda: len(stage.ns("begin")) == 301)
    stage.begin_stopping(consumer)
    stage.until(lambda: stage.broker.figures("plain").ready == 49)
    stage.open_gate()
    assert consumer.wait(TIMEOUT) == 0
    assert max(returns(stage.url, "plain", 49)) <= 1


@pytest.mark.slow
def test_a_deleted_queue_is_recreated_and_consumed(stage: Stage) -> None:
    """It is made again and consumed; what was in hand is finished, and its neighbour notices nothing."""
    consumer = stage.consumer("--queue", "plain", "--queue", "threads")
    stage.publish("plain", {"do": "gate", "n": "in hand"})
    stage.publish("threads", {"do": "gate", "n": "neighbour", "gate": "second"})
    stage.until(lambda: len(stage.ns("begin")) == 2)
    connection = pika.BlockingConnection(pika.URLParameters(stage.url))
    connection.channel().queue_delete("plain")
    connection.close()
    stage.until(lambda: "the queue 'plain' was deleted in RabbitMQ, with all its waiting jobs" in stage.log(consumer))
    stage.publish("plain", {"n": "after"})
    stage.open_gate()
    stage.open_gate("second")
    stage.until(lambda: set(stage.ns()) == {"in hand", "neighbour", "after"})
    assert len(stage.ns("begin")) == 3
    assert stage.stop(consumer) == 0
    for queue in ("plain", "threads"):
        assert stage.broker.figures(queue).ready == 0
    assert "the broker is gone" not in stage.log(consumer)


def returns(url: str, queue: str, count: int) -> list[int]:
    """How often each of the ready events came back."""
    connection = pika.BlockingConnection(pika.URLParameters(url))
    try:
        channel = connection.channel()
        responses = [channel.basic_get(queue) for _ in range(count)]
        return [(one.headers or {}).get("x-delivery-count", 0) for _, one, _ in responses if one is not None]
    finally:
        connection.close()


@pytest.mark.slow
def test_foreign_messages_with_oversized_properties_do_not_block_the_queue(stage: Stage) -> None:
    """They are retried, buried or answered, and the events behind them are done."""
    long: Any = b"\xff" * 100  # as U+FFFD it would take 300 bytes, and 255 are the limit
    many = {f"postroom-{number}": "y" * 1000 for number in range(118)}
    connection = pika.BlockingConnection(pika.URLParameters(stage.url))
    channel = connection.channel()
    channel.confirm_delivery()  # or the last ones may be lost with the connection
    for properties in (
        pika.BasicProperties(message_id=long),
        pika.BasicProperties(message_id="reply", reply_to=long),
        pika.BasicProperties(message_id="correlation", reply_to="nobody", correlation_id=long),
        pika.BasicProperties(message_id="headers", headers=many),
    ):
        channel.basic_publish("", "plain", b"no json", properties)
        channel.basic_publish("", "plain", b'{"do": "fail"}', properties)
    connection.close()
    stage.publish("plain", *({"n": n} for n in range(20)))
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: set(range(20)) <= set(stage.ns()) and stage.broker.figures("plain").dead == 4)
    stage.until(lambda: stage.empty("plain"))
    assert all(h.text(letter.headers, h.REASON) for letter in stage.dead("plain"))
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_events_with_foreign_headers_of_any_type_run(stage: Stage) -> None:
    connection = pika.BlockingConnection(pika.URLParameters(stage.url))
    channel = connection.channel()
    channel.confirm_delivery()  # otherwise RabbitMQ may drop a message when the connection closes
    strange: dict[str, Any] = {
        "table": {"a": 1},
        "list": [1, "x"],
        "none": None,
        "bytes": b"\xff\xfe",
        "big": 2**62,
        "": 1,
    }
    strange |= {"moment": datetime.datetime.now(datetime.UTC), "decimal": decimal.Decimal("1.5")}
    strange |= {h.ATTEMPTS: "five", h.FIRST_FAILED: {"x": 1}, h.CRASHES: -3, h.VERSION: 0}
    channel.basic_publish("", "plain", b'{"n": 1}', pika.BasicProperties(headers=strange))
    channel.basic_publish("", "plain", b'{"n": 2}')
    channel.basic_publish("", "plain", b'{"n": 3}', pika.BasicProperties(message_id="é" * 100, priority=9))
    connection.close()
    stage.consumer("--queue", "plain")
    stage.until(lambda: {1, 2, 3} <= set(stage.ns()))
    assert stage.dead("plain") == []


@pytest.mark.slow
def test_events_without_the_key_of_unique_by_all_run(stage: Stage) -> None:
    """Of another program, and from a time when the queue had a limit instead."""
    stage.publish("pages", *({"n": number} for number in range(5)))
    stage.publish("pages", *({"n": number} for number in range(5, 10)), headers={h.LIMIT_KEY: ""})
    stage.consumer("--queue", "pages", app="tests.apps.limited")
    stage.until(lambda: len(stage.ns()) == 10)
    assert sorted(stage.ns()) == list(range(10))


@pytest.mark.slow
def test_events_with_the_same_key_that_wait_run_once(stage: Stage) -> None:
    """With two consumers, of which one may have both pages, and more events than they take at once."""
    for _ in range(2):
        stage.consumer("--queue", "pages", app="tests.apps.limited")
    publish_pages(stage, *({"page": page, "n": f"{page}0", "do": "gate"} for page in "ab"))
    stage.until(lambda: len(stage.ns("begin")) == 2)
    publish_pages(stage, *({"page": page, "n": f"{page}{number}"} for number in range(1, 301) for page in "ab"))
    stage.until(lambda: stage.broker.figures("pages").ready == 0)
    stage.open_gate()
    stage.until(lambda: len(stage.ns()) == 4)
    assert sorted(stage.ns()) == ["a0", "a300", "b0", "b300"]


@pytest.mark.slow
def test_a_key_moves_only_after_a_disconnected_consumer_has_stopped_it(stage: Stage, rabbit_node: RabbitNode) -> None:
    proxy = Proxy(rabbit_node.port)
    stage.broker.declare("ordered_threads", keys=True)
    stage.broker.purge("ordered_threads")
    flags, app = ("--queue", "ordered_threads"), "tests.apps.ordered"
    stage.consumer(*flags, app=app, POSTROOM_BROKER=proxy.through(stage.url))
    stage.publish("ordered_threads", {"do": "gate", "n": 1, "key": "a"}, {"n": 2, "key": "a"}, headers={h.KEY: "a"})
    stage.until(lambda: stage.ns("begin") == [1])
    stage.consumer(*flags, app=app)
    stage.until(lambda: stage.broker.figures("ordered_threads").consumers == 2)
    proxy.close()
    stage.until(lambda: stage.ns("begin") == [1, 1])
    assert not alive(stage.effects("begin")[0]["pid"])
    stage.open_gate()
    stage.until(lambda: 2 in stage.ns())
    assert stage.ns() == [1, 2]
