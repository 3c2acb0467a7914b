"""Classic and quorum queues that another program has declared, and goes on declaring."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pika
import pytest

from postroom.base.wire.message import Message, new_id
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage

pytestmark = pytest.mark.rabbitmq

QUORUM = {"x-queue-type": "quorum"}
either_form = pytest.mark.parametrize("arguments", [None, QUORUM], ids=["classic", "quorum"])

MAX_RUNS = 8
"""An event that kills its consumer runs four times, and again for each acknowledgement that a kill has cut off."""


@pytest.fixture
def stage(tmp_path: Path, rabbit_node: RabbitNode, rabbit_vhost: str) -> Iterator[Stage]:
    own_stage = Stage(tmp_path, rabbit_vhost)
    yield own_stage
    own_stage.end()
    rabbit_node.wait_for_declarations()
    with pika.BlockingConnection(pika.URLParameters(rabbit_vhost)) as connection:
        for name in ("plain", "plain.dead"):
            connection.channel().queue_delete(name)


def publish_the_old_way(stage: Stage, *payloads: Any, arguments: dict[str, str] | None = None) -> None:
    with pika.BlockingConnection(pika.URLParameters(stage.url)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("plain", durable=True, arguments=arguments)
        for payload in payloads:
            channel.basic_publish("", "plain", json.dumps(payload), pika.BasicProperties(delivery_mode=2))


def delete(stage: Stage) -> None:
    with pika.BlockingConnection(pika.URLParameters(stage.url)) as connection:
        connection.channel().queue_delete("plain")


def exists(stage: Stage) -> bool:
    with pika.BlockingConnection(pika.URLParameters(stage.url)) as connection:
        try:
            connection.channel().queue_declare("plain", passive=True)
        except pika.exceptions.ChannelClosedByBroker:
            return False
    return True


def postroom(stage: Stage, *words: str) -> str:
    command = stage.fork("-m", "postroom", *words, "--app", "tests.apps.shapes")
    assert command.wait(TIMEOUT) == 0 or words == ("doctor",), stage.log(command)
    return stage.log(command)


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [None, {"x-queue-type": "classic"}, QUORUM])
def test_both_programs_publish_and_all_outcomes_work(stage: Stage, arguments: dict[str, str] | None) -> None:
    publish_the_old_way(
        stage, {"n": "old"}, {"do": "fail"}, {"do": "fail at first", "n": "retried"}, arguments=arguments
    )
    stage.publish("plain", {"n": "new"})
    stage.broker.publish("plain", [Message(new_id(), b'{"n": "delayed"}', {}, time.time())], 1, TIMEOUT)
    stage.consumer("--queue", "plain")
    stage.until(lambda: stage.ns())
    publish_the_old_way(stage, {"n": "old again"}, arguments=arguments)
    stage.until(lambda: len(stage.ns()) == 5 and stage.dead("plain"))
    assert sorted(stage.ns()) == ["delayed", "new", "old", "old again", "retried"]
    assert stage.broker.figures("plain").dead == 1


@pytest.mark.medium
@either_form
def test_a_consumer_declares_a_deleted_queue_as_it_was(stage: Stage, arguments: dict[str, str] | None) -> None:
    publish_the_old_way(stage, {"n": "before"}, arguments=arguments)
    stage.consumer("--queue", "plain")
    stage.until(lambda: stage.ns())
    delete(stage)
    stage.until(lambda: exists(stage))
    publish_the_old_way(stage, {"n": "after"}, arguments=arguments)
    stage.until(lambda: "after" in stage.ns())


@pytest.mark.medium
@either_form
def test_a_publisher_declares_a_deleted_queue_as_it_was(stage: Stage, arguments: dict[str, str] | None) -> None:
    publish_the_old_way(stage, arguments=arguments)
    stage.publish("plain", {"n": "before"})
    delete(stage)
    assert not stage.dead("plain")  # this declares the queue too, on another connection
    publish_the_old_way(stage, arguments=arguments)
    delete(stage)
    stage.publish("plain", {"n": "new"})
    publish_the_old_way(stage, {"n": "old"}, arguments=arguments)
    stage.until(lambda: stage.broker.figures("plain").ready == 2)


@pytest.mark.slow
def test_an_event_that_kills_its_consumer_is_buried_and_no_other(stage: Stage) -> None:
    """A classic queue does not count deliveries, as a quorum queue does."""
    publish_the_old_way(stage, {"do": "kill all", "n": "bad"}, *({"n": n} for n in range(20)))
    while not stage.dead("plain"):
        assert stage.ns("begin").count("bad") <= MAX_RUNS, stage.log()
        consumer = stage.consumer("--queue", "plain")
        stage.until(lambda: consumer.poll() is not None or stage.dead("plain"))  # noqa: B023
    stage.until(lambda: set(stage.ns()) == set(range(20)) and stage.dead("plain"))
    assert list(stage.reasons("plain").values()) == [
        "it killed 2 executors; the last ended together with its consumer"
    ]


@pytest.mark.medium
def test_events_that_were_returned_run_once_and_are_no_suspects(stage: Stage) -> None:
    publish_the_old_way(stage, *({"n": n} for n in range(20)))
    for _ in range(3):
        stage.until(lambda: len(stage.broker.peek("plain", 20)) == 20)
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: len(stage.ns()) == 20)
    assert stage.stop(consumer) == 0
    assert sorted(stage.ns()) == list(range(20))
    assert len({effect["pid"] for effect in stage.effects("end")}) == 1
    assert stage.empty("plain")


@pytest.mark.medium
def test_events_of_an_adopted_queue_move_to_another_broker(stage: Stage) -> None:
    publish_the_old_way(stage, *({"n": n} for n in range(20)))
    new = Stage(stage.folder, f"sqlite:///{stage.folder}/new.db")
    assert "plain: 20 jobs and 0 dead letters moved" in postroom(new, "move", "plain", "--from", stage.url)
    assert [json.loads(each.body)["n"] for each in new.broker.peek("plain", 100)] == list(range(20))
    assert stage.empty("plain")
    new.end()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "form", "flags"), [(None, "classic", ["--if-empty", "plain"]), (QUORUM, "quorum", ["plain"])]
)
def test_the_doctors_conversion_keeps_delayed_events_and_dead_letters(
    stage: Stage, rabbit_node: RabbitNode, arguments: dict[str, str] | None, form: str, flags: list[str]
) -> None:
    publish_the_old_way(stage, {"do": "bury"}, arguments=arguments)
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: stage.dead("plain"))
    stage.stop(consumer)
    stage.broker.publish("plain", [Message(new_id(), b'{"n": "delayed"}', {}, time.time())], 3000, TIMEOUT)
    output = postroom(stage, "doctor")
    assert f"warning  queue plain: This is a {form} queue" in output
    assert f"rabbitmqctl delete_queue -p VHOST {' '.join(flags)}" in output
    assert "other properties" not in output
    rabbit_node.control("delete_queue", "-p", stage.url.rpartition("/")[2], *flags)
    postroom(stage, "declare", "plain")  # the publisher of this test was not stopped, and must accept the change
    stage.consumer("--queue", "plain")
    stage.publish("plain", {"n": "new"})
    assert stage.broker.make_due("plain", lambda _: True) == 1
    stage.until(lambda: sorted(stage.ns()) == ["delayed", "new"])
    assert len(stage.dead("plain")) == 1
    assert "queue plain: it is a" not in postroom(stage, "doctor")


@pytest.mark.slow
def test_a_worker_that_may_not_declare_it_still_buries_a_killer(stage: Stage, rabbit_node: RabbitNode) -> None:
    publish_the_old_way(stage, {"do": "kill all", "n": "bad"})
    postroom(stage, "declare", "plain")
    user = f"worker-{new_id()}"
    rabbit_node.add_user(user, "secret")
    rabbit_node.set_permissions(stage.url.rpartition("/")[2], user, "^amq.gen.*$", ".*", ".*")
    while not stage.dead("plain"):
        assert stage.ns("begin").count("bad") <= MAX_RUNS, stage.log()
        consumer = stage.consumer(
            "--queue", "plain", POSTROOM_BROKER=stage.url.replace("guest:guest", f"{user}:secret")
        )
        stage.until(lambda: consumer.poll() is not None or stage.dead("plain"))  # noqa: B023
