"""Reading deletes no event and runs none early, whatever policy is set, and a reader never hides events silently."""

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing

import pika
import pytest

from postroom import Queue
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.rabbitmq import delays, readers
from postroom.brokers.rabbitmq.amqp.connection import AMQPConnection
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.browse import IDLE_TIMEOUT, PAGE_SIZE, PREFETCH, QueueBrowser
from postroom.errors import BrokerError, NotPublished
from postroom.operate.health.listing import list_queues
from postroom.operate.health.problems.finder import ProblemFinder
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, letters, message, messages, new_queue

pytestmark = pytest.mark.rabbitmq

READS = 4
LIMIT = '{"delivery-limit": 2}'


class Host:
    """A virtual host of one test, with a broker that has all permissions."""

    def __init__(self, node: RabbitNode) -> None:
        self.node = node
        self.name = new_queue()
        self.url = node.add_vhost(self.name)
        self.broker = RabbitMQBroker(self.url, None)

    def set_policy(self, definition: str, pattern: str = ".*") -> None:
        words = [self.name, "all", pattern, definition.replace('"', '\\"')]
        listed = ", ".join(f'<<"{word}">>' for word in words)
        self.node.evaluate(f'ok = rabbit_policy:parse_set({listed}, 0, <<"queues">>, <<"tests">>)')

    def read_only(self, management: str | None = None) -> RabbitMQBroker:
        self.node.add_user(self.name, "secret")
        self.node.set_permissions(self.name, self.name, "^$", "^$", ".*")
        return RabbitMQBroker(self.url.replace("guest:guest", f"{self.name}:secret"), None, management)

    def bury(self, count: int = 3) -> list[str]:
        self.broker.add_dead("mails", sent := messages(count))
        return ids(sent)


@pytest.fixture
def host(rabbit_node: RabbitNode) -> Iterator[Host]:
    new_host = Host(rabbit_node)
    yield new_host
    new_host.broker.close()
    rabbit_node.delete_vhost(new_host.name)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ['{"delivery-limit": 1}', '{"delivery-limit": 2, "max-length": 3}'])
def test_dead_letters_outlast_a_delivery_limit(host: Host, policy: str) -> None:
    host.set_policy(policy)
    buried = host.bury()
    for _ in range(READS):
        host.broker.browse("mails", EventState.DEAD, lambda _: True)  # which stops at the first
        assert ids(letters(host.broker, "mails")) == buried


@pytest.mark.slow
def test_more_dead_letters_than_one_consumer_holds_keep_their_order(host: Host) -> None:
    host.set_policy('{"delivery-limit": 1}')
    buried = host.bury(PREFETCH + 100)
    for _ in range(3):
        assert ids(letters(host.broker, "mails")) == buried


@pytest.mark.medium
def test_ready_events_outlast_a_delivery_limit(host: Host) -> None:
    host.set_policy(LIMIT)
    host.broker.publish("mails", sent := messages(3), 0, TIMEOUT)
    for _ in range(READS):
        assert sorted(ids(host.broker.peek("mails", 10))) == sorted(ids(sent))
    figures = host.broker.figures("mails")
    assert (figures.ready, figures.dead) == (3, 0)


@pytest.mark.slow
@pytest.mark.parametrize("policy", [LIMIT, '{"message-ttl": 100}'])
def test_a_delayed_event_that_arrives_early_waits_again(host: Host, policy: str) -> None:
    host.set_policy(policy, "delay")
    with closing(Consumer(host.broker)) as consumer:
        consumer.subscribe("mails", 10)
        due = time.time() + 4
        host.broker.publish("mails", [sent := message()], 4, TIMEOUT)
        for _ in range(READS):
            host.broker.peek_delayed("mails", 10)
        (delivery,) = consumer.next("mails", 1)
        assert time.time() > due - 0.5
        assert (delivery.message.id, delivery.message.headers) == (sent.id, sent.headers)


@pytest.mark.slow
def test_an_event_that_is_made_due_does_not_wait_again(host: Host) -> None:
    host.broker.publish("mails", [sent := message()], 600, TIMEOUT)
    assert host.broker.make_due("mails", lambda _: True) == 1
    with closing(Consumer(host.broker)) as consumer:
        assert ids(consumer.take("mails", 1)) == [sent.id]


@pytest.mark.slow
def test_events_without_a_queue_outlast_a_delivery_limit(host: Host) -> None:
    async def delete(connection: AMQPConnection) -> None:
        await (await connection.channel()).call("queue_delete", queue="mails")

    host.set_policy(LIMIT)
    host.broker.publish("mails", messages(2), 2, TIMEOUT)
    host.broker._request(delete)
    eventually(lambda: host.broker.without_queue() == {"mails": 2})
    with closing(host.read_only()) as monitor:
        for _ in range(READS):
            assert monitor.without_queue() == {delays.UNROUTABLE: 2}
            assert host.broker.without_queue() == {"mails": 2}


@pytest.mark.medium
def test_a_read_only_account_reads_dead_letters_and_is_warned(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    buried = host.bury()
    with closing(host.read_only()) as monitor:
        for _ in range(READS):
            assert ids(letters(monitor, "mails")) == buried
    assert "this account may not write to the exchange 'postroom'" in caplog.text


@pytest.mark.medium
def test_dead_letters_are_read_during_an_alarm(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    buried = host.bury()
    host.node.set_memory("{absolute, 1000000}")
    try:
        eventually(lambda: host.broker.risk_of_sweeping("mails"))
        for _ in range(2):
            assert ids(letters(host.broker, "mails")) == buried
    finally:
        host.node.set_memory("0.6")
    assert "RabbitMQ has an alarm" in caplog.text


@pytest.mark.medium
@pytest.mark.usefixtures("own_registry")
def test_a_check_reads_no_dead_letters_that_it_cannot_copy(host: Host) -> None:
    Queue("mails")
    host.set_policy(LIMIT)
    buried = host.bury()
    with closing(host.read_only()) as monitor:
        for _ in range(READS):
            problems = ProblemFinder(monitor).find_in_queues(list_queues(monitor, ["mails"], []))
            assert any("may not write to the exchange" in problem.what for problem in problems)
    assert ids(letters(host.broker, "mails")) == buried


@pytest.mark.slow
@pytest.mark.usefixtures("quick_statistics")  # The API learns of a policy only when the queue next reports.
def test_the_management_api_tells_a_read_only_account_whether_it_may_read(host: Host) -> None:
    def is_refused() -> bool:
        return "Its policy's delivery-limit" in (monitor.risk_of_sweeping("mails") or "")

    buried = host.bury()
    with closing(host.read_only(host.node.management_url.replace("//", "//guest:guest@"))) as monitor:
        eventually(lambda: monitor.risk_of_sweeping("mails") is None)
        assert ids(letters(monitor, "mails")) == buried
        host.set_policy(LIMIT)
        eventually(is_refused)
        for _ in range(READS):
            with pytest.raises(BrokerError, match="delivery-limit deletes jobs"):
                letters(monitor, "mails")
    assert ids(letters(host.broker, "mails")) == buried


@pytest.mark.slow
@pytest.mark.parametrize(
    ("held", "act"),
    [
        (delays.rung(9), lambda broker: broker.cancel("mails", "any", running=False)),
        (delays.rung(9), lambda broker: broker.cancel_many("mails", lambda _: True)),
        (delays.rung(9), lambda broker: broker.make_due("mails", lambda _: True)),
        (delays.rung(9), lambda broker: broker.move_out("mails", lambda *_, dead: None)),
        ("mails.dead", lambda broker: broker.sweep_dead("mails", lambda _: SweepAction.REQUEUE)),
        ("mails.dead", lambda broker: broker.purge_dead("mails")),
    ],
    ids=["cancel", "erase", "retry", "move", "requeue", "purge"],
)
def test_events_that_another_reader_holds_are_not_reported_as_absent(
    host: Host, monkeypatch: pytest.MonkeyPatch, held: str, act: Callable[[Broker], object]
) -> None:
    async def hold(connection: AMQPConnection) -> None:
        browser = await QueueBrowser.on(connection, held, 1)
        assert await browser.page(timeout=TIMEOUT)
        await browser.stop()  # a cancelled consumer still holds its events
        with pytest.raises(BrokerError, match=f"another program is looking at the RabbitMQ queue '{held}'"):
            act(host.broker)

    monkeypatch.setattr(readers, "TIMEOUT", 0.2)
    monkeypatch.setattr(readers, "COUNT_TIMEOUT", 0.2)
    host.bury(1)
    host.broker.publish("mails", [message()], 600, TIMEOUT)
    host.broker._request(hold)


@pytest.mark.medium
def test_dead_letters_outlast_requeueing_into_a_full_queue(host: Host) -> None:
    def is_full() -> bool:
        try:
            host.broker.publish("mails", [message()], 0, TIMEOUT)
        except NotPublished:
            return True
        return False

    buried = host.bury()
    host.set_policy('{"delivery-limit": 1, "max-length": 3}')
    eventually(is_full)
    for _ in range(READS):
        with pytest.raises(BrokerError, match="the queue is full"):
            host.broker.sweep_dead("mails", lambda _: SweepAction.REQUEUE)
    assert ids(letters(host.broker, "mails")) == buried


@pytest.mark.medium
@pytest.mark.parametrize("error", [BrokenPipeError, SystemExit, KeyboardInterrupt])
def test_dead_letters_outlast_an_interrupted_reader(host: Host, error: type[BaseException]) -> None:
    def judge(letter: Message) -> SweepAction:
        if letter.id == buried[0]:
            if error is not KeyboardInterrupt:
                raise error
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)  # wakes the caller, as Ctrl-C does
        return SweepAction.KEEP

    host.set_policy('{"delivery-limit": 1}')
    buried = host.bury(PAGE_SIZE + 1)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background process ignores the signal
    try:
        for _ in range(2):
            with pytest.raises(error):
                host.broker.sweep_dead("mails", judge)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert ids(letters(host.broker, "mails")) == buried


@pytest.mark.medium
def test_dead_letters_outlast_a_move_that_fails(host: Host) -> None:
    def receive(*_: object, dead: bool) -> None:
        raise BrokerError("the other broker is down")

    host.set_policy('{"delivery-limit": 1}')
    buried = host.bury()
    for _ in range(2):
        with pytest.raises(BrokerError, match="the other broker is down"):
            host.broker.move_out("mails", receive)
    assert ids(letters(host.broker, "mails")) == buried


@pytest.mark.slow
def test_dead_letters_outlast_a_queue_that_refuses_their_copies(host: Host) -> None:
    buried = host.bury(2 * PAGE_SIZE + 100)
    host.set_policy('{"delivery-limit": 1, "max-length": 100, "overflow": "reject-publish"}')
    for _ in range(3):
        assert sorted(ids(letters(host.broker, "mails"))) == sorted(buried)


@pytest.mark.slow
def test_a_peek_that_cannot_publish_leaves_dead_letters_alone(host: Host) -> None:
    host.set_policy('{"delivery-limit": 1}')
    expected = host.bury()
    with closing(host.read_only()) as monitor:
        for _ in range(2):
            host.broker.publish("mails", sent := messages(1), 0, TIMEOUT)
            expected.extend(ids(sent))
            for _ in range(2):
                eventually(lambda: host.broker.figures("mails").ready == 1)
                assert ids(monitor.peek("mails", 10)) == ids(sent)
            eventually(lambda: host.broker.figures("mails").dead == len(expected))
    assert ids(letters(host.broker, "mails")) == expected


@pytest.mark.medium
def test_an_adopted_queue_is_peeked_during_an_alarm(host: Host) -> None:
    with pika.BlockingConnection(pika.URLParameters(host.url)) as connection:
        connection.channel().queue_declare("mails", durable=True, arguments={"x-queue-type": "quorum"})
    host.broker.publish("mails", sent := messages(1), 0, TIMEOUT)
    host.node.set_memory("{absolute, 1000000}")
    try:
        eventually(lambda: host.broker.risk_of_sweeping("mails"))
        for _ in range(2):
            assert ids(host.broker.peek("mails", 10)) == ids(sent)
    finally:
        host.node.set_memory("0.6")


@pytest.mark.medium
def test_dead_letters_are_managed_at_the_limit_of_queues(host: Host) -> None:
    buried = host.bury()
    host.node.evaluate(f'ok = rabbit_vhost_limit:set(<<"{host.name}">>, [{{<<"max-queues">>, 1}}], <<"tests">>)')
    actions = dict(zip(buried, [SweepAction.REQUEUE, SweepAction.DROP, SweepAction.KEEP], strict=True))
    assert host.broker.sweep_dead("mails", lambda letter: actions[letter.id]) == dict.fromkeys(SweepAction, 1)
    assert host.broker.purge_dead("mails") == 1


@pytest.mark.medium
@pytest.mark.parametrize("how", ["peek", "move"])
def test_events_that_are_slow_to_arrive_are_not_reported_as_absent(
    host: Host, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    async def subscribe_and_stall(connection: AMQPConnection, queue: str, *args, **kwargs) -> QueueBrowser:
        browser = await subscribe(connection, queue, *args, **kwargs)
        proxy.down.held = True
        threading.Timer(IDLE_TIMEOUT + 0.3, setattr, (proxy.down, "held", False)).start()
        return browser

    subscribe, messages = QueueBrowser.on, []
    large = Message(new_id(), b'"%s"' % (b"x" * 4_000_000), {}, time.time())  # so it is still on its way at the stall
    host.broker.publish("mails", [large], 0, TIMEOUT)
    monkeypatch.setattr(QueueBrowser, "on", subscribe_and_stall)
    with closing(Proxy(host.node.port)) as proxy, closing(RabbitMQBroker(proxy.through(host.url), None)) as far:
        if how == "peek":
            messages += far.peek("mails", 10)
        else:
            far.move_out("mails", lambda events, delay, dead: messages.extend(events))
    assert ids(messages) == [large.id]


@pytest.mark.slow
def test_peeking_at_many_suspects_duplicates_none(host: Host) -> None:
    """Each is replaced by a copy, and a quorum queue may drop a burst of acknowledgements before a close."""
    suspects = [Message(new_id(), b"null", {"postroom-suspect": True}, time.time()) for _ in range(500)]
    host.broker.publish("mails", suspects, 0, TIMEOUT)
    for _ in range(READS):
        assert sorted(ids(host.broker.peek("mails", 1000))) == sorted(ids(suspects))
