"""Three accounts on a real node, with the permissions that the how-to gives them."""

import asyncio
import os
import re
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from postroom.base.policy.key_rules import KeyRules
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reply import Reply
from postroom.base.wire.stream import CANCELLED
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.interface.administration import IncompletePurge
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.rabbitmq import delays, old_data
from postroom.brokers.rabbitmq.amqp.connection import AMQPConnection, Channel
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.declaring import declare_all
from postroom.brokers.rabbitmq.readers import QueueLocked
from postroom.brokers.rabbitmq.session import RabbitMQSession
from postroom.brokers.session import KeyDemand
from postroom.errors import BrokerError, NoReply, NotPublished, PublishUnknown, Unsupported
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT, eventually
from tests import forked
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.rabbitmq.sessions import Recorder, consuming
from tests.brokers.rabbitmq.shard_counts import ready_in_shards
from tests.core.consumer.stage import ROOT, Stage

pytestmark = pytest.mark.rabbitmq

PAGE = ROOT / "docs" / "how-to" / "rabbitmq.md"
DETAILS = ROOT / "docs" / "reference" / "broker-details.md"


class Accounts:
    """A node with the accounts of the page, in the virtual host ``prod``."""

    def __init__(self, node: RabbitNode) -> None:
        self.node = node
        self.permissions: dict[str, list[str]] = {}  # to configure, to write, to read
        node.add_vhost("prod")
        for line in re.findall(r"^rabbitmqctl (.*)$", PAGE.read_text("utf-8"), re.MULTILINE):
            words = shlex.split(line)
            if words[0] == "set_permissions":
                assert words[1:3] == ["-p", "prod"]
                self.permissions[words[3]] = words[4:]
                node.set_permissions(*words[2:])
            elif words[0] == "add_user":
                node.add_user(words[1], "secret")

    def start_over(self) -> None:
        """Deletes all that other tests have declared."""
        self.node.delete_vhost("prod")
        self.node.add_vhost("prod")
        for account, permissions in self.permissions.items():
            self.node.set_permissions("prod", account, *permissions)

    def url(self, account: str) -> str:
        return f"amqp://{account}:secret@127.0.0.1:{self.node.port}/prod"

    def command(self, account: str, *words: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "POSTROOM_BROKER": self.url(account)}
        return forked.run(["-m", "postroom", *words], ROOT, environment)


@pytest.fixture(scope="module")
def accounts(rabbit_node: RabbitNode) -> Accounts:
    return Accounts(rabbit_node)


@pytest.fixture
def stage(accounts: Accounts, tmp_path: Path) -> Iterator[Stage]:
    """Its consumers run with the account for workers, and it publishes with the one for that."""
    own_stage = Stage(tmp_path, accounts.url("shop-worker"))
    own_stage.broker = connect(accounts.url("shop-web"))
    yield own_stage
    own_stage.end()


def message() -> Message:
    return Message(new_id(), b"{}", {}, time.time())


@pytest.mark.slow
def test_a_missing_declaration_is_reported_with_the_account_that_may_make_it(
    accounts: Accounts, stage: Stage
) -> None:
    """And a worker may be kept to its own queues."""
    accounts.start_over()
    own = r"^(amq\.gen.*|postroom\..*|(cancelled|owners)\.stream|plain)$"
    assert own.replace("plain", "receipts|invites") in DETAILS.read_text("utf-8")
    wide = accounts.permissions["shop-worker"]
    accounts.node.set_permissions("prod", "shop-worker", *wide[:2], own)
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: "run postroom declare with the account that has it" in stage.log(consumer))
    done = accounts.command("shop-deploy", "declare", "other")
    assert (done.returncode, done.stdout) == (0, "other is declared\n")
    with pytest.raises(
        NotPublished,
        match=r"(queue 'plain' does not exist .* user 'shop-web'|no such queue).*postroom declare",
    ):
        stage.broker.publish("plain", [message()], 0, 30)
    done = accounts.command("shop-deploy", "declare", "--app", "tests.apps.shapes")
    assert done.returncode == 0, done.stderr
    assert "plain is declared\n" in done.stdout
    stage.publish("plain", {"n": 1})
    stage.until(lambda: stage.ns() == [1])
    accounts.node.set_permissions("prod", "shop-worker", *wide)


@pytest.mark.slow
def test_separate_accounts_declare_consume_and_publish(accounts: Accounts, stage: Stage) -> None:
    accounts.command("shop-deploy", "declare", "--app", "tests.apps.surrounded")
    consumer = stage.consumer("--queue", "single", "--queue", "several", app="tests.apps.surrounded")
    stage.publish("single", {"n": 1}, {"n": "snoozes", "do": "snooze"}, {"n": "fails", "do": "fail"})
    stage.broker.publish("several", [Message(new_id(), b'{"n": 2}', {}, time.time())], 1, 30)
    deploy = connect(accounts.url("shop-deploy"))
    stage.broker.publish("several", [Message("later", b'{"n": 3}', {}, time.time())], 3600, 30)
    with pytest.raises(Unsupported, match="may not read RabbitMQ's delay queues"):
        stage.broker.cancel("several", "later", running=False)
    assert deploy.cancel("several", "later", running=False)
    stage.until(lambda: deploy.figures("single").dead == 1)
    stage.until(lambda: set(stage.ns()) >= {1, "snoozes"})
    stage.until(lambda: ("several", None) in [(each["queue"], each["error"]) for each in stage.effects("around")])
    deploy.pause("single")
    stage.until(lambda: "paused" in stage.log(consumer))
    stage.publish("single", {"n": "later"})
    assert deploy.purge_dead("single") == 1
    assert "later" not in stage.ns()
    deploy.resume("single")
    stage.until(lambda: "later" in stage.ns())
    assert stage.stop(consumer) == 0
    assert "cannot" not in stage.log(consumer)
    assert "may run" not in stage.log(consumer)  # it may read which events were cancelled
    for account in ("shop-worker", "shop-web"):
        done = accounts.command(account, "queues", "single")
        # From RabbitMQ 4.3 on, who may only publish sees no queue.
        assert (
            done.returncode == 0
            or "access to queue 'single' in vhost 'prod' refused for user 'shop-web'" in done.stdout
        )
    doctor = accounts.command("shop-worker", "doctor", "--app", "tests.apps.surrounded")
    assert "problem" not in doctor.stdout
    deploy.close()


@pytest.mark.medium
def test_a_lookup_says_that_the_account_may_not_read_the_dead_letters(accounts: Accounts) -> None:
    accounts.node.add_user("shop-status", "secret")
    accounts.node.set_permissions("prod", "shop-status", ".*", ".*", r"^(?!unread\.dead$)")
    with closing(connect(accounts.url("shop-deploy"))) as deploy:
        deploy.add_dead("unread", [message()])
    with closing(connect(accounts.url("shop-status"))) as broker, pytest.raises(BrokerError) as raised:
        broker.find("unread", "any")
    assert str(raised.value).startswith("this account may not read the RabbitMQ queue 'unread.dead'")
    assert "requeued" not in str(raised.value)


@pytest.mark.medium
def test_a_restricted_account_leaves_freeing_the_delay_queues_to_others(
    accounts: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each worker would read all delayed events, again and again."""
    monkeypatch.setattr(old_data, "START_DELAY", 0.01)
    deploy, worker = (RabbitMQBroker(accounts.url(f"shop-{name}"), None) for name in ("deploy", "worker"))
    deploy.publish("plain", [message()], 3600, 30)

    async def delete_mark(connection: AMQPConnection) -> None:
        await (await connection.channel()).call("exchange_delete", exchange=delays.FREED.name)

    async def free(connection: AMQPConnection) -> bool:
        async with asyncio.timeout(TIMEOUT):
            await old_data.free_stuck(worker._connect)
        return await delays.is_free(connection)

    deploy._request(delete_mark)
    assert not worker._request(free)
    deploy._request(lambda connection: declare_all(connection, [delays.FREED]))
    deploy.close()
    worker.close()


@pytest.mark.slow
def test_a_restricted_account_sends_delayed_events_through_the_queue_itself(accounts: Accounts) -> None:
    """It cannot see whether the shards get them: an older version may have declared these."""
    deploy, web = (connect(accounts.url(f"shop-{name}")) for name in ("deploy", "web"))
    deploy.declare("limited", keys=True)
    web.publish("limited", [Message(new_id(), b"{}", {h.LIMIT_KEY: ""}, time.time())], 1, 30)
    eventually(lambda: deploy.figures("limited").ready == 1)
    assert ready_in_shards(deploy, "limited") == 0
    deploy.close()
    web.close()


@pytest.mark.slow
def test_a_restricted_account_uses_the_declarations_of_an_older_version(accounts: Accounts) -> None:
    """That version has no exchange ``KNOWN``. ``shop-maker`` may make the queue, but not this exchange."""
    url = accounts.node.add_vhost("upgraded")
    accounts.node.add_user("shop-maker", "secret")
    accounts.node.set_permissions("upgraded", "shop-maker", "^limited", ".*", ".*")
    for account, patterns in accounts.permissions.items():
        accounts.node.set_permissions("upgraded", account, *patterns)
    admin = RabbitMQBroker(url, None)
    worker, web, maker = (
        RabbitMQBroker(url.replace("guest:guest", f"shop-{name}:secret"), None) for name in ("worker", "web", "maker")
    )
    admin.declare("limited", keys=True)

    async def make_older(connection: AMQPConnection) -> None:
        await (await connection.channel()).call("exchange_delete", exchange=delays.KNOWN)

    admin._request(make_older)
    consumer = Consumer(worker)
    consumer.subscribe_limited("limited", 10)
    sent = [Message(new_id(), b"{}", {h.LIMIT_KEY: ""}, time.time()) for _ in range(4)]
    for publisher, delay, each in zip((web, web, maker, maker), (0, 1, 0, 1), sent, strict=True):
        publisher.publish("limited", [each], delay, 30)
    assert {each.message.id for each in consumer.next("limited", 4)} == {each.id for each in sent}
    consumer.close()
    for broker in (admin, worker, web, maker):
        broker.close()
    accounts.node.delete_vhost("upgraded")


def ask(broker: Broker, queue: str) -> Reply:
    reply: Future[Reply] = Future()
    broker.request(queue, message(), 30, reply)
    return reply.result(TIMEOUT)


@pytest.mark.slow
def test_the_publishing_account_may_request_and_the_worker_account_may_reply(
    accounts: Accounts, stage: Stage
) -> None:
    accounts.command("shop-deploy", "declare", "asks")
    stage.consumer("--queue", "asks", app="tests.apps.answers")
    assert ask(stage.broker, "asks").body == b"{}"


@pytest.mark.slow
def test_the_reason_why_the_worker_account_cannot_reply_is_reported(accounts: Accounts, stage: Stage) -> None:
    accounts.command("shop-deploy", "declare", "asks")
    accounts.node.add_user("silent", "secret")
    accounts.node.set_permissions("prod", "silent", "^amq.gen.*", "^amq.gen.*", ".*")
    consumer = stage.consumer("--queue", "asks", app="tests.apps.answers", POSTROOM_BROKER=accounts.url("silent"))
    reply: Future[Reply] = Future()
    stage.broker.request("asks", message(), 5, reply)
    stage.until(
        lambda: "access to exchange 'amq.default' in vhost 'prod' refused for user 'silent'" in stage.log(consumer)
    )
    assert "replies to requests cannot be sent" in stage.log(consumer)
    all_seeing = connect(accounts.url("shop-deploy"))
    stage.until(lambda: all_seeing.figures("asks").ready == 0)
    assert stage.stop(consumer) == 0


@pytest.mark.medium
@pytest.mark.parametrize("account", ["shop-worker", "shop-web"])
def test_restricted_accounts_cannot_administer(accounts: Accounts, account: str) -> None:
    accounts.command("shop-deploy", "declare", "plain")
    broker = RabbitMQBroker(accounts.url(account), None)
    refused: list[Callable[[], Any]] = [
        lambda: broker.declare("new"),
        lambda: broker.pause("plain"),
    ]
    if account == "shop-web":
        refused += [
            lambda: broker.purge("plain"),
            lambda: broker.purge_dead("plain"),
            lambda: broker.peek("plain", 1),
        ]
        broker.publish("plain", [message()], 0, 30)
    for attempt in refused:
        with pytest.raises(BrokerError, match=f"refused for user '{account}'"):
            attempt()
    broker.close()


@pytest.mark.medium
def test_a_purge_says_that_it_may_not_delete_the_delayed_events(accounts: Accounts) -> None:
    accounts.node.add_user("purger", "secret")
    accounts.node.set_permissions("prod", "purger", ".*", ".*", "^purged.*")
    url = re.sub("//.*@", "//purger:secret@", accounts.url("shop-deploy"))
    with closing(connect(accounts.url("shop-deploy"))) as deploy, closing(connect(url)) as purger:
        deploy.publish("purged", [message()], 0, 30)
        deploy.publish("purged", [message()], 3600, 30)
        with pytest.raises(IncompletePurge, match="may not read RabbitMQ's delay queues") as caught:
            purger.purge("purged")
        assert caught.value.deleted_count == 1
        assert deploy.purge("purged") == 1


@pytest.mark.slow
def test_two_workers_do_not_share_dead_letters(accounts: Accounts) -> None:
    """They may not make the queue by which administrators take turns."""
    deploy, *workers = (connect(accounts.url(f"shop-{name}")) for name in ("deploy", "worker", "worker"))
    deploy.add_dead("swept", letters := [message() for _ in range(300)])

    def sweep(worker: Broker) -> int:
        seen = 0

        def judge(_: Message) -> SweepAction:
            nonlocal seen
            seen += 1
            time.sleep(0.001)
            return SweepAction.KEEP

        try:
            worker.sweep_dead("swept", judge)
        except QueueLocked:
            return 0
        return seen

    with ThreadPoolExecutor(2) as threads:
        for _ in range(3):
            assert {*threads.map(sweep, workers)} <= {0, len(letters)}
    for broker in (deploy, *workers):
        broker.close()


@pytest.mark.medium
def test_the_publishing_account_cannot_consume(accounts: Accounts, caplog: pytest.LogCaptureFixture) -> None:
    accounts.command("shop-deploy", "declare", "plain")

    async def consume() -> None:
        broker = RabbitMQBroker(accounts.url("shop-web"), None)
        hold = broker.session(asyncio.get_running_loop(), None, "intruder")  # type: ignore[arg-type]
        opening = asyncio.create_task(hold.open())
        async with asyncio.timeout(TIMEOUT):
            while "refused for user 'shop-web'" not in caplog.text:
                await asyncio.sleep(0.02)
        assert not opening.done(), "it tries again, as the permission may be given"
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening

    asyncio.run(consume())


@pytest.mark.medium
def test_a_permission_that_a_publisher_lacks_is_named(accounts: Accounts) -> None:
    accounts.command("shop-deploy", "declare", "plain")
    accounts.node.add_user("mute", "secret")
    accounts.node.set_permissions("prod", "mute", "^$", "^$", "^$")
    broker = RabbitMQBroker(accounts.url("mute"), None)
    with pytest.raises(PublishUnknown, match=r"access to exchange 'postroom' .* refused for user 'mute'"):
        broker.publish("plain", [message()], 0, 30)
    with pytest.raises(NoReply, match=r"access to exchange 'postroom' .* refused for user 'mute'"):
        ask(broker, "plain")
    broker.close()


@pytest.mark.slow
def test_a_worker_runs_without_the_permission_for_passive_declarations(
    accounts: Accounts, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """RabbitMQ 4.2.6 and 4.3.0 want the same permission for a passive declaration as for another one."""
    deploy, web, worker = (connect(accounts.url(f"shop-{name}")) for name in ("deploy", "web", "worker"))
    queues = ["unasked", "unasked-ordered", "unasked-paused"]
    for queue in queues:
        deploy.declare(queue, keys=queue == "unasked-ordered")
    deploy.pause("unasked-paused")
    web.publish("unasked-ordered", [Message(new_id(), b"{}", {h.KEY: "a"}, time.time())], 0, TIMEOUT)
    for queue in queues:
        web.publish(queue, [message()], 0, TIMEOUT)
    deploy.newest(CANCELLED)
    gone = message()
    assert deploy.cancel("unasked", gone.id, running=False).answer is None
    web.publish("unasked", [gone], 0, TIMEOUT)
    ask = Channel.call

    async def strictly(channel: Channel, name: str, **arguments: Any) -> Any:
        arguments.pop("passive", None)
        return await ask(channel, name, **arguments)

    async def consume(session: RabbitMQSession, recorder: Recorder) -> None:
        recorder.act = session.ack
        for queue in queues:
            session.subscribe(queue, 10, KeyDemand(KeyRules(ordered=True)) if queue == "unasked-ordered" else None)
        await recorder.until(lambda: len(recorder.deliveries) == 3 and "paused" in recorder.kinds())
        await asyncio.to_thread(deploy.resume, "unasked-paused")
        await recorder.until(lambda: len(recorder.deliveries) == 4)
        assert gone.id not in [each.message.id for each in recorder.deliveries]

    assert isinstance(worker, RabbitMQBroker)
    with monkeypatch.context() as patched:
        patched.setattr(Channel, "call", strictly)
        with pytest.raises(BrokerError, match="refused for user 'shop-worker'"):
            worker.figures("unasked")
        # Administrators' questions go their usual way.
        patched.setattr(deploy, "resume", lambda queue: accounts.command("shop-deploy", "resume", queue))
        consuming(worker, consume)
    assert "may run" not in caplog.text
    for broker in (deploy, web, worker):
        broker.close()


@pytest.mark.slow
def test_live_events_work_with_these_accounts(accounts: Accounts) -> None:
    deploy, web, worker = (connect(accounts.url(f"shop-{name}")) for name in ("deploy", "web", "worker"))
    first = deploy.newest("live.stream")
    assert web.newest("live.stream") == first
    web.publish("live.stream", [sent := message()], 0, 10)

    async def read() -> list[str]:
        reader = worker.reader("live.stream", first.offset + 1)
        async with asyncio.timeout(TIMEOUT):
            stored_ids = [entry.message.id for entry in await reader.read()]
        await reader.close()
        return stored_ids

    assert asyncio.run(read()) == [sent.id]
    for broker in (deploy, web, worker):
        broker.close()


@pytest.mark.medium
def test_an_account_that_cannot_see_cancellations_moves_nothing(accounts: Accounts, tmp_path: Path) -> None:
    accounts.start_over()
    with closing(connect(accounts.url("shop-deploy"))) as broker:
        broker.declare(CANCELLED)
        broker.publish("plain", [sent := message()], 0, TIMEOUT)
    accounts.node.set_permissions("prod", "shop-worker", ".*", ".*", r"^(?!cancelled\.stream$).*")
    (tmp_path / "postroom.db").touch()
    target = f"sqlite:///{tmp_path}/postroom.db"
    done = accounts.command("shop-deploy", "move", "plain", "--from", accounts.url("shop-worker"), "--broker", target)
    assert done.returncode == 1
    assert "Use an account that may read cancelled.stream" in done.stderr
    with closing(connect(accounts.url("shop-deploy"))) as broker:
        assert [waiting.id for waiting in broker.peek("plain", 10)] == [sent.id]
