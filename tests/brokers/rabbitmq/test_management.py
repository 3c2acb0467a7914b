"""Tests the information that only RabbitMQ's management API provides, on a real node."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pika
import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.interface.inspection import Figures, MissingQueue
from postroom.brokers.rabbitmq import topology
from postroom.brokers.rabbitmq.declaring import QUORUM
from postroom.errors import SettingsError
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode
from testbed.waiting import eventually
from tests import forked

pytestmark = pytest.mark.rabbitmq


@pytest.fixture
def node(rabbit_node: RabbitNode) -> RabbitNode:
    return rabbit_node


@pytest.fixture
def broker(node: RabbitNode) -> Iterator[Broker]:
    broker = connect(node.url, None, node.management_url)
    yield broker
    broker.close()


@pytest.fixture
def steady_rates(node: RabbitNode) -> Iterator[None]:
    """Restores RabbitMQ's default statistics interval. The API reports a rate of 0 once its latest sample is older
    than about that interval, and it stores a sample only every five seconds. With the test node's shorter interval,
    a rate shows so briefly that polling can miss it every time."""
    before = node.evaluate("element(2, application:get_env(rabbit, collect_statistics_interval))")
    node.evaluate("application:set_env(rabbit, collect_statistics_interval, 5000)")
    yield
    node.evaluate(f"application:set_env(rabbit, collect_statistics_interval, {before})")


def publish(broker: Broker, queue: str, count: int) -> None:
    now = time.time()
    broker.publish(queue, [Message(new_id(), b"{}", {}, now) for _ in range(count)], 0, 30)


def command(node: RabbitNode, folder: Path, *words: str, management: str) -> subprocess.CompletedProcess[str]:
    """``postroom WORDS`` without an application."""
    environment = {**os.environ, "POSTROOM_BROKER": node.url, "POSTROOM_MANAGEMENT": management}
    return forked.run(["-m", "postroom", *words], folder, environment)


@pytest.mark.medium
def test_numbers_that_may_be_old_come_from_the_samples(node: RabbitNode, broker: Broker) -> None:
    publish(broker, "sampled", 7)
    broker.add_dead("sampled", [Message(new_id(), b"{}", {}, time.time())])
    broker.pause("sampled")

    def figures() -> Figures:
        all_figures = broker.all_figures(["sampled", "missing"], age=5)
        assert isinstance(all_figures["missing"], MissingQueue)
        assert isinstance(all_figures["sampled"], Figures)
        return all_figures["sampled"]

    eventually(lambda: (figures().ready, figures().dead, figures().paused) == (7, 1, True))
    broker.resume("sampled")
    assert not figures().paused


@pytest.mark.slow
def test_the_queues_are_known_without_an_application(node: RabbitNode, broker: Broker, tmp_path: Path) -> None:
    publish(broker, "known", 3)
    pika_connection = pika.BlockingConnection(pika.URLParameters(node.url))
    pika_connection.channel().queue_declare("somebody-elses", durable=True)
    pika_connection.close()
    assert "known" in broker.queues()
    assert not {"known.dead", "somebody-elses"} & set(broker.queues())
    done = command(node, tmp_path, "queues", "--json", management=node.management_url)
    rows = {row["queue"]: row for row in json.loads(done.stdout)["queues"]}
    assert rows["known"]["ready"] == 3
    wrong = command(node, tmp_path, "peek", "knwn", management=node.management_url)
    assert wrong.returncode == 1
    assert "did you mean 'known'" in wrong.stderr


@pytest.mark.medium
@pytest.mark.parametrize(
    ("url", "says"),
    [("http://127.0.0.1:1", "does not answer"), ("http://guest:wrong@127.0.0.1:{port}", "refuses user 'guest'")],
)
def test_without_an_answer_amqp_must_do(
    node: RabbitNode, broker: Broker, tmp_path: Path, url: str, says: str
) -> None:
    publish(broker, "plain", 1)
    management = url.format(port=node.management_url.rpartition(":")[2])
    shown = command(node, tmp_path, "queues", "plain", management=management)
    assert shown.returncode == 0
    assert "plain" in shown.stdout
    assert says in shown.stderr
    doctor = command(node, tmp_path, "doctor", management=management)
    assert doctor.returncode == 1
    assert says in doctor.stdout
    assert "wrong" not in shown.stderr + doctor.stdout


@pytest.mark.medium
def test_the_api_is_asked_again_after_a_failure(
    node: RabbitNode, broker: Broker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A process may live for months, and the API may restart meanwhile."""
    publish(broker, "asked-again", 1)
    proxy = Proxy(int(node.management_url.rpartition(":")[2]))
    watcher = connect(node.url, None, f"http://127.0.0.1:{proxy.port}")
    proxy.up.cut_after = 0  # the next connection
    assert watcher.queues() == []
    proxy.heal()
    assert watcher.queues() == [], "not at once: each question to an API that is gone takes seconds"
    later = time.monotonic() + 31
    monkeypatch.setattr(time, "monotonic", lambda: later)
    assert "asked-again" in watcher.queues()
    assert caplog.text.count("does not answer") == 1
    proxy.close()


@pytest.mark.slow
def test_the_doctor_tells_that_it_answers(node: RabbitNode, broker: Broker, tmp_path: Path) -> None:
    publish(broker, "looked-at", 1)
    output = command(node, tmp_path, "doctor", management=node.management_url).stdout
    assert f"ok       management: {node.management_url} answers, and lists" in output


@pytest.mark.medium
def test_a_404_is_not_an_empty_list(node: RabbitNode) -> None:
    elsewhere = connect(f"{node.url.rpartition('/')[0]}/missing", None, node.management_url)
    (finding,) = [each for each in elsewhere.diagnose() if each.about == "management"]
    elsewhere.close()
    assert finding.level == "problem"
    assert "answers 404" in finding.what


@pytest.mark.medium
@pytest.mark.parametrize("url", ["mq1:15672", "amqp://mq1", "http://", "http://mq1:port", "http://mq1/?x=1"])
def test_a_url_that_cannot_be_meant_is_refused(url: str) -> None:
    with pytest.raises(SettingsError, match="the setting management"):
        connect("amqp://app@mq1", None, url)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_statistics")
def test_the_doctor_finds_what_amqp_hides(node: RabbitNode, broker: Broker, tmp_path: Path) -> None:
    """RabbitMQ does not compare arguments that it does not know, and says nothing of policies."""
    broker.declare("hidden")
    connection = pika.BlockingConnection(pika.URLParameters(node.url))
    channel = connection.channel()
    channel.queue_delete("hidden.dead")
    channel.queue_declare("hidden.dead", durable=True, arguments={**QUORUM, "x-somebody-elses": 1})
    publish(broker, "hidden", 1)
    node.set_policy("hidden", "message-ttl", 600000)

    def findings() -> str:
        return command(node, tmp_path, "doctor", management=node.management_url).stdout

    eventually(lambda: "A policy sets message-ttl = 600000" in findings())
    difference = "warning  queue hidden.dead: The queue is declared differently. Its x-somebody-elses is 1, not none"
    assert difference in findings()
    assert "queue hidden: it is declared differently" not in findings()
    node.clear_policy("hidden")
    channel.queue_delete("hidden")
    channel.queue_delete("hidden.dead")
    connection.close()


@pytest.mark.slow
@pytest.mark.usefixtures("quick_statistics")
def test_the_doctor_names_policies_that_break_promises(node: RabbitNode, broker: Broker, tmp_path: Path) -> None:
    """A policy for all queues, as many companies have one, reaches the delay queues and the shards too."""
    broker.declare("ledger", keys=True)
    harmful: list[tuple[str, str, int | str, str]] = [
        ("ledger.16.3", "delivery-limit", 5, "queues"),
        ("postroom.delay.03", "dead-letter-routing-key", "elsewhere", "queues"),
        ("postroom", "alternate-exchange", "elsewhere", "exchanges"),
        ("ledger.dead", "queue-leader-locator", "balanced", "queues"),
    ]
    for name, key, value, kind in harmful:
        node.set_policy(name, key, value, kind)
    if rabbit_version(node) >= (4, 3):
        node.set_policy("ledger.16.4", "delayed-retry-type", "all", **{"delayed-retry-min": 3000})

    queues = [name for name, _, _, kind in harmful if kind == "queues"]
    eventually(lambda: all(node.manage(f"queues/%2F/{name}").get("policy") == name for name in queues))
    output = command(node, tmp_path, "doctor", management=node.management_url).stdout
    for name, *_ in harmful:
        node.clear_policy(name)
    if rabbit_version(node) >= (4, 3):
        node.clear_policy("ledger.16.4")
    assert "queue ledger.16.3: A policy sets delivery-limit = 5" in output
    assert "queue postroom.delay.03: A policy sets dead-letter-routing-key = elsewhere. Delayed jobs" in output
    assert (
        "exchange postroom: The policy 'postroom' applies to this exchange. If it sets an alternate-exchange"
        in output
    )
    assert "queue ledger.dead: a policy" not in output
    if rabbit_version(node) >= (4, 3):
        assert "queue ledger.16.4: A policy sets delayed-retry-type = all" in output
        assert "order_by does not hold" in output


def rabbit_version(node: RabbitNode) -> tuple[int, ...]:
    return tuple(int(number) for number in node.evaluate("rabbit:product_version()").strip('"').split(".")[:2])


@pytest.mark.slow
def test_the_doctor_reports_a_queue_without_a_leader(node: RabbitNode, broker: Broker, tmp_path: Path) -> None:
    """RabbitMQ leaves it so if its only node is killed while it creates the queue."""
    with pika.BlockingConnection(pika.URLParameters(node.url)) as connection:
        for queue in (topology.main_queue("cut-off"), topology.dead_queue("cut-off")):
            connection.channel().queue_declare(queue.name, durable=True, arguments=queue.options["arguments"])
        node.kill()
        with pytest.raises(pika.exceptions.AMQPError):
            connection.process_data_events(10)
    node.start()
    report = command(node, tmp_path, "doctor", management=node.management_url).stdout
    assert "problem  queue cut-off.dead: RabbitMQ did not answer" in report
    assert "problem  queue cut-off:" not in report
    with pika.BlockingConnection(pika.URLParameters(node.url)) as connection:
        connection.channel().queue_delete("cut-off.dead")
    broker.add_dead("cut-off", [Message(new_id(), b"{}", {}, time.time())])
    assert broker.figures("cut-off").dead == 1


@pytest.mark.slow
@pytest.mark.usefixtures("quick_statistics", "steady_rates")
def test_a_queue_its_shards_and_urgent_queues_count_for_in_hand_and_rate(node: RabbitNode, broker: Broker) -> None:
    broker.declare("spread")
    broker.declare("spread", keys=True)
    parts = [topology.shards("spread")[0], topology.urgent("spread"), "spread"]
    with pika.BlockingConnection(pika.URLParameters(node.url)) as connection:
        channel = connection.channel()
        for name in parts:
            channel.basic_consume(name, lambda its, method, _, body: body and its.basic_ack(method.delivery_tag))
            channel.basic_publish("", name, b"")  # An empty message stays in hand.
        eventually(lambda: broker.figures("spread").in_hand == 3)

        def leaves() -> bool:
            channel.basic_publish("", parts[0], b"{}")
            connection.process_data_events(0.05)
            return (broker.figures("spread").rate or 0) > 0

        eventually(leaves)
