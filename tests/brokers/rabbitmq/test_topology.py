"""Tests declarations in RabbitMQ: their arguments, the errors for conflicts, and the names of connections."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pika
import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.declaring import QUORUM
from postroom.errors import NotPublished
from testbed import rabbit
from testbed.rabbit import RabbitNode
from testbed.waiting import eventually
from tests import forked
from tests.brokers.rabbitmq.declarations import declare
from tests.core.consumer.stage import Stage

ROOT = Path(__file__).resolve().parents[3]

pytestmark = pytest.mark.rabbitmq


@pytest.fixture
def queue() -> str:
    return f"topology-{new_id()[-8:].lower()}"


@pytest.fixture
def broker(rabbit_node: RabbitNode) -> Iterator[RabbitMQBroker]:
    broker = RabbitMQBroker(rabbit_node.url, None)
    yield broker
    broker.close()


def message(body: bytes = b"{}") -> Message:
    return Message(new_id(), body, {}, time.time())


def postroom(node: RabbitNode, folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """``postroom WORDS`` without an application."""
    environment = {**os.environ, "POSTROOM_BROKER": node.url, "PYTHONPATH": f"{ROOT}/src:{ROOT}"}
    return forked.run(["-m", "postroom", *words], folder, environment)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suffix", "arguments", "difference"),
    [
        ("", {"x-message-ttl": 5}, "its x-message-ttl is '5', and must not be set"),
        ("", {"x-max-priority": 5}, "its x-max-priority is '5', and must not be set"),
        ("", {"x-queue-type": "quorum", "x-max-length": 5}, "its x-max-length is '5', and must not be set"),
        ("", {"x-queue-type": "quorum", "x-delivery-limit": 5}, "its x-delivery-limit is '5', and must not be set"),
        ("", {"x-dead-letter-exchange": "theirs"}, "its x-dead-letter-exchange is 'theirs', not ''"),
        (".dead", {"x-queue-type": "classic"}, "its x-queue-type is 'classic', not 'quorum'"),
        (".dead", {**QUORUM, "x-delivery-limit": 3}, "its x-delivery-limit is '3', not '1000000'"),
    ],
)
def test_a_queue_that_is_declared_otherwise_is_refused_by_its_difference(
    broker: RabbitMQBroker,
    rabbit_node: RabbitNode,
    queue: str,
    tmp_path: Path,
    suffix: str,
    arguments: dict[str, Any] | None,
    difference: str,
) -> None:
    broker.declare(queue)
    with pika.BlockingConnection(pika.URLParameters(rabbit_node.url)) as connection:
        connection.channel().queue_delete(queue + suffix)
    declare(rabbit_node, queue + suffix, arguments)
    with pytest.raises(NotPublished) as refused:
        broker.publish(queue, [message()], 0, 30)
    assert difference in str(refused.value)
    assert "then delete it: Postroom creates it again" in str(refused.value)
    listed = postroom(rabbit_node, tmp_path, "queues", queue, "--json")
    assert listed.returncode == 1
    assert difference in json.loads(listed.stdout)["queues"][0]["error"]


@pytest.mark.slow
def test_a_worker_and_the_doctor_name_the_difference(stage: Stage, rabbit_node: RabbitNode, tmp_path: Path) -> None:
    declare(rabbit_node, "tasks", {"x-message-ttl": 5})
    consumer = stage.consumer("--queue", "tasks")
    stage.until(lambda: "the queue 'tasks' exists in RabbitMQ with other properties" in stage.log(consumer))
    output = postroom(rabbit_node, tmp_path, "doctor", "--app", "tests.apps.shapes")
    (line,) = [line for line in output.stdout.splitlines() if line.startswith("problem  queue tasks: ")]
    assert "the queue 'tasks' exists in RabbitMQ with other properties" in line
    assert output.returncode == 1
    with pika.BlockingConnection(pika.URLParameters(rabbit_node.url)) as connection:
        connection.channel().queue_delete("tasks")  # other tests' workers have one too


@pytest.mark.slow
def test_the_last_places_of_a_virtual_host_are_used_and_then_its_limit_is_named(
    rabbit_node: RabbitNode, queue: str
) -> None:
    broker = RabbitMQBroker(rabbit_node.add_vhost(queue), None)
    broker.publish("first", [message()], 0, 30)
    limit = int(rabbit_node.evaluate(f'rabbit_amqqueue:count(<<"{queue}">>)')) + 2  # a queue and its dead letters
    rabbit_node.evaluate(f'ok = rabbit_vhost_limit:set(<<"{queue}">>, [{{<<"max-queues">>, {limit}}}], <<"tests">>)')
    broker.publish("last", [message()], 0, 30)
    broker.set_paused("last", paused=True)
    with pytest.raises(NotPublished, match=rf"'surplus' cannot be created.* limit of {limit} queues \(max-queues\)"):
        broker.publish("surplus", [message()], 0, 30)
    broker.close()
    rabbit_node.delete_vhost(queue)


@pytest.mark.medium
def test_replicas_and_leaders_are_stated(broker: RabbitMQBroker, rabbit_node: RabbitNode, queue: str) -> None:
    broker.publish(queue, [message()], 1, 30)
    broker.declare(queue)
    for name in (queue, f"{queue}.dead", "postroom.delay.00"):
        listing = rabbit_node.manage(f"queues/%2F/{name}")
        assert listing["arguments"]["x-quorum-initial-group-size"] == 3
        assert listing["arguments"]["x-queue-leader-locator"] == "balanced"
        assert len(listing["members"]) == 1


@pytest.mark.medium
def test_connections_tell_program_host_and_queues(stage: Stage, rabbit_node: RabbitNode) -> None:
    some = stage.consumer("--queue", "plain", "--queue", "batch")
    every = stage.consumer("--all")
    stage.publish("plain", {"n": 1})
    stage.until(lambda: stage.ns() == [1])
    eventually(lambda: f"more (pid {every.pid})" in rabbit_node.client_properties())
    eventually(lambda: f"batch (pid {some.pid})" in rabbit_node.client_properties())
    properties = rabbit_node.client_properties()
    host = os.uname().nodename
    assert f'"postroom: tests.apps.shapes@{host} consumer plain, batch (pid ' in properties
    assert f"@{host} publisher" in properties


@pytest.mark.medium
@pytest.mark.skipif(rabbit.DEBIAN is None, reason="RabbitMQ 3.10 has no such setting")
def test_relaxed_redeclaration_hides_nothing_from_us(tmp_path: Path) -> None:
    """It lets a quorum queue pass for a classic one, and never another for ours."""
    relaxed = "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration = true\n"
    with RabbitNode(relaxed) as node:
        broker = RabbitMQBroker(node.url, None)
        broker.declare("ours")
        declare(node, "ours.dead", {"x-queue-type": "classic"})  # passes, so the setting is in force
        for arguments in (QUORUM, {**QUORUM, "x-delivery-limit": 3}):
            declare(node, "theirs", arguments)
            with pytest.raises(NotPublished, match="the queue 'theirs' exists in RabbitMQ with other"):
                broker.publish("theirs", [message()], 0, 30)
            with pika.BlockingConnection(pika.URLParameters(node.url)) as connection:
                connection.channel().queue_delete("theirs")
        declare(node, "theirs", QUORUM)
        assert "with other properties" in postroom(node, tmp_path, "queues", "theirs").stdout
        broker.close()


@pytest.fixture
def stage(tmp_path: Path, rabbit_node: RabbitNode) -> Iterator[Stage]:
    own_stage = Stage(tmp_path, rabbit_node.url)
    yield own_stage
    own_stage.end()
    rabbit_node.wait_for_declarations()
    with pika.BlockingConnection(pika.URLParameters(rabbit_node.url)) as connection:
        for name in ("plain", "batch", "threads", "tasks"):
            connection.channel().queue_delete(name)
            connection.channel().queue_delete(f"{name}.dead")
