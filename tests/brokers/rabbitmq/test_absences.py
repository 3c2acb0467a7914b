"""RabbitMQ is asked only once for a part that does not exist, and the part is still seen when it appears."""

import asyncio
import re
from collections.abc import Callable, Iterator
from contextlib import closing

import msgspec
import pika
import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import new_id
from postroom.brokers.rabbitmq import session, session_link, subscriptions, topology
from postroom.brokers.rabbitmq.absences import ROUTING_KEY, Absences, InUse, Lookup, Missing
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.errors import BrokerError
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.rabbitmq.sessions import Recorder, consuming, message

pytestmark = pytest.mark.rabbitmq


@pytest.fixture
def url(rabbit_node: RabbitNode) -> Iterator[str]:
    vhost = new_id()
    yield rabbit_node.add_vhost(vhost)
    rabbit_node.delete_vhost(vhost)


def inspect(url: str) -> dict[str, object]:
    """Returns what a new program sees, such as a check."""
    with closing(RabbitMQBroker(url, None)) as broker:
        figures = broker.figures("mail")
        assert broker.hazards() == []
        in_use = broker.queues_in_use(["invite"])
        return {"ready": figures.ready, "paused": figures.paused, "delayed": broker.delayed(), "in_use": in_use}


def beside_a_worker(url: str, test: Callable[[RabbitMQBroker], None]) -> None:
    """Runs the test when a worker of another queue has learned what the queue ``mail`` lacks."""

    async def body(worker: session.RabbitMQSession, recorder: Recorder) -> None:
        worker.subscribe("other", 1)
        for queue in ("mail", "other"):
            await asyncio.to_thread(broker.publish, queue, [message()], 0, TIMEOUT)
        await recorder.until(lambda: bool(recorder.deliveries))
        await asyncio.to_thread(inspect, url)
        await asyncio.to_thread(test, broker)

    with closing(RabbitMQBroker(url, None)) as broker:
        consuming(broker, body)


def replace_queue(url: str, arguments: dict[str, object]) -> None:
    """Creates the queue ``mail`` anew, as another program does."""
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        channel = connection.channel()
        channel.queue_delete("mail")
        channel.queue_declare("mail", durable=True, arguments=arguments)


@pytest.mark.medium
def test_workers_are_still_counted_after_a_lookup_without_an_answer(url: str) -> None:
    with closing(RabbitMQBroker(url, None)) as broker:
        broker.publish("mail", [message() for _ in range(5)], 0, TIMEOUT)
        with pika.BlockingConnection(pika.URLParameters(url)) as lost_worker:
            channel = lost_worker.channel()
            notices = channel.queue_declare("", exclusive=True).method.queue
            channel.queue_bind(notices, topology.EXCHANGE, ROUTING_KEY)
            assert broker.figures("mail").consumers == 0
            assert channel.queue_declare(notices, passive=True).method.message_count == 1
        with closing(Consumer(broker)) as worker:
            worker.take("mail", 1)
            worker.take("mail", 1, prefetch=2)  # RabbitMQ now counts two consumers.
            assert broker.figures("mail").consumers == 1


@pytest.mark.parametrize(
    "form",
    ["classic", pytest.param("quorum", marks=pytest.mark.medium), pytest.param(None, marks=pytest.mark.medium)],
)
def test_polling_adds_no_errors_to_the_log(
    rabbit_node: RabbitNode, url: str, monkeypatch: pytest.MonkeyPatch, form: str | None
) -> None:
    if form is not None:
        replace_queue(url, {"x-queue-type": form})
    for module in (session_link, subscriptions):
        monkeypatch.setattr(module, "POLL_INTERVAL", 0.02)

    def log_an_error(broker: RabbitMQBroker) -> str:
        name = new_id()
        broker.consumer_counts([name])
        eventually(lambda: name in rabbit_node.log())
        return name

    def test(broker: RabbitMQBroker) -> None:
        start = log_an_error(broker)
        for _ in range(3):
            inspect(url)
        end = log_an_error(broker)
        lines = rabbit_node.log().partition(start)[2].splitlines()
        errors = [
            line
            for line in lines
            if re.search("not_found|precondition_failed", line) and url.rpartition("/")[2] in line
        ]
        assert [line for line in errors if end not in line] == []

    beside_a_worker(url, test)


def test_each_part_is_seen_once_it_is_used(url: str) -> None:
    def test(broker: RabbitMQBroker) -> None:
        broker.publish("mail", [message(b"{}", **{h.KEY: "ada"})], 0, TIMEOUT)
        assert inspect(url)["ready"] == 2
        broker.publish("mail", [message(b"{}", **{h.URGENT: True})], 0, TIMEOUT)
        assert inspect(url)["ready"] == 3
        broker.publish("invite", [message()], 64, TIMEOUT)
        assert inspect(url) == {"ready": 3, "paused": False, "delayed": 1, "in_use": ["invite"]}

    beside_a_worker(url, test)


@pytest.mark.medium
def test_a_pause_by_an_older_release_is_seen(url: str) -> None:
    def test(_: RabbitMQBroker) -> None:
        with pika.BlockingConnection(pika.URLParameters(url)) as connection:
            channel = connection.channel()
            channel.exchange_declare("postroom.paused.mail", "fanout", durable=True)
            channel.basic_publish("postroom.control", "", b"mail")
        assert inspect(url)["paused"]

    beside_a_worker(url, test)


@pytest.mark.medium
def test_a_report_is_ignored_if_the_part_was_created_since_its_lookup() -> None:
    absences = Absences(on_use=lambda name: None)
    urgent = topology.urgent("mail")
    for step in (Lookup("1", ["mail"]), InUse([urgent]), Missing("1", [("queue", urgent)])):
        absences.receive(msgspec.json.encode(step))
    assert absences.receive(msgspec.json.encode(Lookup("2", ["mail"]))) == b"[]"


@pytest.mark.medium
def test_an_adopted_queue_that_gets_other_arguments_fails_the_checks(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    def has_conflict() -> bool:
        try:
            inspect(url)
        except BrokerError as error:
            return "x-max-length" in str(error)
        return False

    def test(broker: RabbitMQBroker) -> None:
        replace_queue(url, {"x-max-length": 10})
        with closing(Consumer(broker)) as consumer:
            consumer.subscribe("mail", 1)
            eventually(lambda: "cannot be read" in caplog.text, "the worker has tried the queue")
            eventually(has_conflict, "a check reports the arguments")
        assert has_conflict()  # Only the first worker is left to answer.

    replace_queue(url, {})
    beside_a_worker(url, test)


def test_a_worker_hears_of_each_queue_that_is_announced() -> None:
    names = [topology.members("mail"), topology.urgent("mail")]
    heard_names = []
    Absences(heard_names.append).receive(msgspec.json.encode(InUse(names)))
    assert heard_names == names
