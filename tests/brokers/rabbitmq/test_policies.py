"""What each kind of policy, and each limit of a virtual host, does to Postroom, and when it is reported."""

import json
import os
import re
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

import pika
import pytest

from postroom.base.policy.checks import CheckState
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.rabbitmq import control_thread, delays, expiry, probes, topology
from postroom.errors import BrokerError, NotPublished
from postroom.operate.health.problems import ProblemFinder
from testbed.rabbit import RabbitNode
from testbed.waiting import eventually
from tests import forked
from tests.brokers.conformance.consumer import Consumer

pytestmark = pytest.mark.rabbitmq

REFERENCE = Path(__file__).parents[3] / "docs" / "reference" / "brokers.md"
TROUBLESHOOTING = Path(__file__).parents[3] / "src" / "postroom" / "cli" / "troubleshooting.md"
ALWAYS, NEARLY_FULL, NEVER = "always", "from 80 %", "never"
BODY = b'"12345678"'  # ten bytes


class Host:
    """A virtual host with the queue ``mails``. ``broker`` has only AMQP, and ``monitor`` the management API too."""

    def __init__(self, node: RabbitNode, stack: ExitStack) -> None:
        self.node = node
        self.name = f"policies-{new_id().lower()}"
        self.url = node.add_vhost(self.name)
        stack.callback(node.delete_vhost, self.name)
        self.broker = stack.enter_context(closing(connect(self.url)))
        self.monitor = stack.enter_context(closing(connect(self.url, None, node.management_url)))

    def restrict(self, definition: dict[str, Any], pattern: str = ".*") -> None:
        """Sets the limits of the virtual host, or its only policy, and waits until the API shows that."""
        text = json.dumps(json.dumps(definition))
        if definition.keys() & {"max-queues", "max-connections"}:
            self.node.evaluate(f'ok = rabbit_vhost_limit:parse_set(<<"{self.name}">>, {text}, <<"tests">>)')
            return
        self.node.evaluate(
            f'ok = rabbit_policy:parse_set(<<"{self.name}">>, <<"hosted">>, <<"{pattern}">>, <<{text}>>, 0,'
            ' <<"queues">>, <<"tests">>)'
        )

        def is_applied() -> bool:
            rows = [row for row in self.node.manage(f"queues/{self.name}") if row.get("durable")]
            policies = [row.get("effective_policy_definition") for row in rows if re.search(pattern, row["name"])]
            return all(each == definition for each in policies)

        eventually(is_applied, "the policy applies")

    def publish(self, count: int = 1, delay: float = 0, queue: str = "mails") -> list[str]:
        events = [Message(new_id(), BODY, {}, time.time()) for _ in range(count)]
        self.broker.publish(queue, events, delay, 30)
        return [event.id for event in events]

    def fill(self, queue: str = "mails") -> list[str]:
        """Publishes until the queue refuses, which it does a little beyond its limit."""
        accepted: list[str] = []

        def is_refused() -> bool:
            try:
                accepted.extend(self.publish(queue=queue))
            except NotPublished as error:
                return "the queue is full" in str(error)
            return False

        eventually(is_refused, "the queue is full")
        return accepted

    def consume(self, count: int, queue: str = "mails") -> list[str]:
        with closing(Consumer(self.broker)) as consumer:
            consumer.ack(taken := consumer.take(queue, count))
        return [each.message.id for each in taken]

    def bury(self, count: int) -> list[str]:
        buried = []
        with closing(Consumer(self.broker)) as consumer:
            consumer.subscribe("mails", 1)
            for _ in range(count):
                buried += self.publish()
                assert consumer.bury(consumer.next("mails", 1)[0], {h.REASON: "it failed"})
        return buried

    def letters(self, action: SweepAction = SweepAction.KEEP) -> list[str]:
        letter_ids = []

        def judge(letter: Message) -> SweepAction:
            letter_ids.append(letter.id)
            return action

        self.broker.sweep_dead("mails", judge)
        return letter_ids

    def names(self) -> set[str]:
        """Returns the names of the queues. Unlike a passive declaration, this does not count as using them."""
        return {row["name"] for row in self.node.manage(f"queues/{self.name}")}

    def warnings(self) -> str:
        return "\n".join(f"{each.about}: {each.what}" for each in self.monitor.diagnose() if each.level != "ok")

    def problems(self) -> str:
        hazards = self.monitor.hazards()
        return "\n".join(each.what for each in hazards if each.state is CheckState.HARMFUL_POLICY)

    def command(self, folder: Path, *words: str, management: str = "") -> tuple[int, str]:
        environment = {**os.environ, "POSTROOM_BROKER": self.url}
        if management:
            environment["POSTROOM_MANAGEMENT"] = management
        done = forked.run(["-m", "postroom", *words], folder, environment)
        return done.returncode, done.stdout


@pytest.fixture
def host(rabbit_node: RabbitNode) -> Iterator[Host]:
    """Its queues report to the management API four times a second, and retry dead-lettering twice a second."""
    with ExitStack() as stack:
        for key, value in (("quorum_tick_interval", 250), ("dead_letter_worker_publisher_confirm_timeout", 500)):
            before = rabbit_node.evaluate(f"element(2, application:get_env(rabbit, {key}))")
            stack.callback(rabbit_node.evaluate, f"application:set_env(rabbit, {key}, {before})")
            rabbit_node.evaluate(f"application:set_env(rabbit, {key}, {value})")
        yield Host(rabbit_node, stack)


# The effects. Each gets the host under its row's policy, with no event in it.


def refuses_events_and_deletes_letters(host: Host) -> None:
    """Both rows leave room for five events."""
    accepted = host.publish(4)
    eventually(lambda: "queue mails is full or nearly full" in host.problems(), host.problems)
    accepted += host.fill()
    assert host.consume(len(accepted)) == accepted
    buried = host.bury(4)
    eventually(lambda: "queue mails.dead is full or nearly full" in host.problems(), host.problems)
    buried += host.bury(3)
    assert host.letters() == buried[-5:]


def keeps_letters(host: Host) -> None:
    host.restrict({"overflow": "reject-publish", "max-length": 1}, "dead$")
    buried, seen = host.bury(4), []
    eventually(lambda: seen.extend(host.letters(SweepAction.DROP)) or set(seen) == set(buried), seen)


def buries_the_oldest(host: Host) -> None:
    host.restrict({"overflow": "drop-head", "max-length": 2})
    sent = host.publish(3)
    eventually(lambda: host.letters() == sent[:1], host.letters)
    assert host.consume(2) == sent[1:]


def buries_and_then_deletes(host: Host) -> None:
    host.restrict({"message-ttl": 100}, "^mails$")
    sent = host.publish()
    eventually(lambda: host.letters() == sent, host.letters)
    host.letters(SweepAction.DROP)
    host.restrict({"message-ttl": 100}, "dead$")
    host.broker.add_dead("mails", [Message(new_id(), BODY, {}, time.time())])
    eventually(lambda: host.broker.figures("mails").dead == 0)


def deletes_queues(host: Host) -> None:
    host.bury(1)
    host.publish()
    host.restrict({"expires": 500}, "^mails")
    eventually(lambda: not host.names() & {"mails", "mails.dead"}, host.names)


def buries_what_is_returned(host: Host) -> None:
    sent = host.publish()
    for _ in range(3):
        with closing(Consumer(host.broker)) as consumer:
            consumer.take("mails", 1)
    eventually(lambda: host.broker.figures("mails").dead == 1)
    assert host.letters() == sent


def still_dead_letters_safely(host: Host) -> None:
    """An event that RabbitMQ itself dead-letters reaches ``mails.dead``, even if that is missing at first."""
    sent = host.publish()
    with pika.BlockingConnection(pika.URLParameters(host.url)) as connection:
        channel = connection.channel()
        channel.queue_delete("mails.dead")
        channel.basic_reject(channel.basic_get("mails")[0].delivery_tag, requeue=False)
    eventually(lambda: host.letters() == sent, host.letters)


def holds_delayed_events(host: Host) -> None:
    sent = host.publish(delay=1)
    eventually(lambda: host.broker.delayed() == 0)
    assert CheckState.DELAYS_BLOCKED in [each.state for each in host.broker.hazards()]
    assert host.broker.figures("mails").ready == 0
    host.restrict({"queue-leader-locator": "balanced"})
    assert host.consume(1) == sent


def refuses_new_queues(host: Host) -> None:
    eventually(lambda: not any(name.startswith(("amq.", "postroom.sweeping.")) for name in host.names()), host.names)
    used = len(host.names())
    host.restrict({"max-queues": used + 1})
    assert f"max-queues is {used + 1}, and {used} are in use" in host.problems()
    host.restrict({"max-queues": used})
    assert ["has reached its limit max-queues" in each.what for each in host.broker.hazards()] == [True]
    for queue, delay in (("new", 0), ("mails", 3600)):
        with pytest.raises(NotPublished, match="max-queues"):
            host.publish(1, delay, queue)
    host.publish()
    host.publish(delay=1)
    eventually(lambda: host.broker.figures("mails").ready == 2)


def refuses_connections(host: Host) -> None:
    host.broker.close()  # Connections for commands stay open for a while.
    host.monitor.close()
    host.publish(queue="other")
    host.restrict({"max-connections": 10})
    with ExitStack() as others:
        for _ in range(7):  # beside the publisher's
            others.enter_context(pika.BlockingConnection(pika.URLParameters(host.url)))
        eventually(lambda: "max-connections is 10" in host.problems())
        host.restrict({"max-connections": 8})
        with pytest.raises(BrokerError, match=r"connection limit \(8\) is reached"):
            host.broker.figures("mails")
        sent = host.publish()
    host.restrict({"max-connections": 100})
    assert host.consume(1) == sent


class Row(NamedTuple):
    """``value`` is far from doing harm, unless the effect needs it. The doctor is silent if ``is_harmless``."""

    value: int | str
    is_problem: str
    effect: Callable[[Host], None]
    is_harmless: bool = False


TABLE = {
    "max-length": Row(5, NEARLY_FULL, refuses_events_and_deletes_letters),
    "max-length-bytes": Row(5 * len(BODY), NEARLY_FULL, refuses_events_and_deletes_letters),
    "overflow: reject-publish": Row("reject-publish", NEVER, keeps_letters, is_harmless=True),
    "overflow: drop-head": Row("drop-head", ALWAYS, buries_the_oldest),
    "message-ttl": Row(3_600_000, ALWAYS, buries_and_then_deletes),
    "expires": Row(3_600_000, ALWAYS, deletes_queues),
    "delivery-limit": Row(2, NEVER, buries_what_is_returned),
    "dead-letter-exchange": Row("amq.fanout", NEVER, still_dead_letters_safely, is_harmless=True),
    "dead-letter-strategy": Row("at-most-once", NEVER, still_dead_letters_safely, is_harmless=True),
    "dead-letter-routing-key": Row("elsewhere", ALWAYS, holds_delayed_events),
    "max-queues": Row(100, NEARLY_FULL, refuses_new_queues),
    "max-connections": Row(100, NEARLY_FULL, refuses_connections),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TABLE)
def test_a_policy_is_harmless_or_reported_before_it_does_harm(
    host: Host, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    row, key = TABLE[name], name.partition(":")[0]
    stops_delays = row.effect is holds_delayed_events
    if stops_delays:
        monkeypatch.setattr(probes, "TIMEOUT", 0.5)
    if row.effect is refuses_new_queues:
        monkeypatch.setattr(control_thread, "IDLE_TIMEOUT", 3.0)  # Temporary queues last as long as the connection.
    host.publish(delay=1)
    host.consume(1)
    host.restrict({key: row.value})

    warnings, problems = host.warnings(), host.problems()
    assert warnings == "" if row.is_harmless else key in warnings
    assert key in problems if row.is_problem == ALWAYS else problems == ""

    if not stops_delays:
        sent = host.publish()
        with closing(Consumer(host.broker)) as consumer:
            (first,) = consumer.take("mails", 1)
            assert consumer.reschedule(first, h.rescheduled(first.message.headers), 1)
            assert consumer.bury(consumer.next("mails", 1)[0], {h.REASON: "it failed"})
        assert host.letters(SweepAction.DROP) == sent

    row.effect(host)


@pytest.mark.medium
def test_the_reference_has_the_same_table() -> None:
    section = REFERENCE.read_text("utf-8").partition("## Policies and limits")[2]
    rows = re.findall(r"^\| `(.+?)` \| (.+) \| (.+) \|$", section, re.MULTILINE)
    assert {name: (when, effect.startswith("Harmless")) for name, effect, when in rows} == {
        name: (row.is_problem, row.is_harmless) for name, row in TABLE.items()
    }


@pytest.mark.slow
def test_a_full_queue_that_holds_up_the_delays_of_others_is_reported(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    delay = 4  # An even delay does not pass the last delay queue.
    host.publish(queue="reports")
    host.restrict({"max-length": 1}, "^reports$")
    host.fill("reports")
    host.publish(40, delay, "reports")
    sent = host.publish(1, delay)
    eventually(lambda: host.broker.delayed() == 0)
    with monkeypatch.context() as patched:
        patched.setattr(probes, "TIMEOUT", 1.0)
        (blocked,) = host.broker.hazards()
        assert "postroom.delay.02" in blocked.what
        eventually(lambda: "queue reports is full or nearly full" in host.problems(), host.problems)
    assert host.broker.figures("mails").ready == 0
    host.restrict({"max-length": 100}, "^reports$")
    assert host.consume(1) == sent
    assert host.monitor.hazards() == []
    assert (host.broker.delayed(), host.broker.without_queue()) == (0, {})


@pytest.mark.slow
def test_check_and_doctor_name_a_policy_or_say_that_they_cannot_see_it(host: Host, tmp_path: Path) -> None:
    host.publish()
    host.restrict({"expires": 3_600_000}, "dead$")
    api, named = host.node.management_url, "queue mails.dead.* A policy sets expires = 3600000"
    for words in (["check"], ["check", "problems", "mails"], ["doctor"]):
        details = host.command(tmp_path, *words, management=api)[1].partition("\n")[2]
        assert len(re.findall(named, details)) == 1, details
        assert "The policies are unknown" not in details
    status, output = host.command(tmp_path, "doctor")
    assert (status, "warning  policies: The policies are unknown" in output) == (0, True), output


@pytest.mark.slow
def test_a_low_delivery_limit_is_a_problem_for_an_adopted_queue(host: Host) -> None:
    with pika.BlockingConnection(pika.URLParameters(host.url)) as connection:
        connection.channel().queue_declare("mails", durable=True, arguments={"x-queue-type": "quorum"})
    host.publish()
    host.restrict({"delivery-limit": 11})
    assert host.problems() == ""
    host.restrict({"delivery-limit": 10})
    assert "mails has a harmful policy. A policy sets delivery-limit = 10. RabbitMQ deletes a job" in host.problems()


@pytest.mark.medium
def test_a_negative_delivery_limit_is_no_limit(host: Host) -> None:
    if host.node.manage("overview")["rabbitmq_version"].startswith("3."):
        pytest.skip("only RabbitMQ 4 accepts a negative delivery-limit")
    with pika.BlockingConnection(pika.URLParameters(host.url)) as connection:
        connection.channel().queue_declare("adopted", durable=True, arguments={"x-queue-type": "quorum"})
    host.publish(queue="adopted")
    host.bury(1)
    host.restrict({"delivery-limit": -1})
    assert "A policy sets" not in host.warnings()
    host.node.add_user(host.name, "secret")
    host.node.set_permissions(host.name, host.name, "^$", "^$", ".*")
    url, api = host.url.replace("guest:guest", f"{host.name}:secret"), host.node.management_url
    with closing(connect(url, None, api.replace("//", "//guest:guest@"))) as read_only:
        assert read_only.risk_of_sweeping("mails") is None


@pytest.mark.slow
def test_a_consumer_logs_that_dead_letters_are_deleted(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    host.bury(1)
    host.restrict({"max-length": 3})
    host.bury(2)
    assert "max-length" not in caplog.text
    host.bury(3)
    assert caplog.text.count("mails still has 3 dead letters after one was added") == 1


@pytest.mark.slow
def test_delays_take_only_the_queues_that_they_need(rabbit_node: RabbitNode) -> None:
    url = rabbit_node.add_vhost("few-queues")
    rabbit_node.evaluate('ok = rabbit_vhost_limit:set(<<"few-queues">>, [{<<"max-queues">>, 12}], <<"tests">>)')
    events = [Message(new_id(), b"{}", {}, time.time()) for _ in range(3)]
    with closing(connect(url)) as broker:
        broker.publish("mails", events[:1], 1, 30)
        with pytest.raises(NotPublished, match=r"need 11 more delay queues.*max-queues"):
            broker.publish("mails", events[1:2], 3600, 30)
        broker.publish("mails", events[2:], 3, 30)
        with closing(Consumer(broker)) as consumer:
            assert [each.message.id for each in consumer.take("mails", 2)] == [events[0].id, events[2].id]
    rabbit_node.delete_vhost("few-queues")


@pytest.mark.medium
def test_delay_queues_that_cannot_be_probed_are_not_checked(host: Host) -> None:
    host.publish(delay=1)
    with pika.BlockingConnection(pika.URLParameters(host.url)) as connection:
        connection.channel().queue_delete("postroom.delay.probes")
    eventually(lambda: not any(name.startswith(("amq.", "postroom.sweeping.")) for name in host.names()), host.names)
    host.restrict({"max-queues": len(host.names()) + 2})
    assert host.broker.hazards() == []
    assert "the delay queues were not checked: the limit max-queues" in ProblemFinder(host.broker).not_checked()
    host.restrict({"max-queues": 1000})
    assert host.broker.hazards() == host.broker.unchecked_hazards() == []


@pytest.mark.slow
@pytest.mark.parametrize("namespace", ["", "shop"])
def test_the_documented_policy_for_long_jobs_covers_a_queue_with_its_shards_and_urgent_queues(
    rabbit_node: RabbitNode, namespace: str
) -> None:
    text = TROUBLESHOOTING.read_text()
    (command,) = re.findall(r"`(rabbitmqctl set_policy[^`]*consumer-timeout[^`]*)`", text)
    pattern = shlex.split(command)[5].replace("Q", "mails")
    prefix = f"{namespace}:" if namespace else ""
    if namespace:
        (start,) = re.findall(r"begin the pattern with `(.*?)`", text)
        pattern = pattern.replace("^", start)
    kinds = [{}, {h.URGENT: True}, {h.LIMIT_KEY: "ada"}, {h.LIMIT_KEY: "ada", h.URGENT: True}]
    vhost = f"long-jobs-{namespace}"
    url = rabbit_node.add_vhost(vhost)
    with closing(connect(f"{url}?namespace={namespace}" if namespace else url)) as broker:
        broker.publish("mails", [Message(new_id(), BODY, each, time.time()) for each in kinds], 0, 30)
        broker.declare("emails")
    # RabbitMQ before 3.12 refuses consumer-timeout, so another key shows where the pattern applies.
    definition = json.dumps('{"max-length": 1000}')
    rabbit_node.evaluate(
        f'ok = rabbit_policy:parse_set(<<"{vhost}">>, <<"long-jobs">>, <<{json.dumps(pattern)}>>, <<{definition}>>,'
        ' 0, <<"all">>, <<"tests">>)'
    )
    names = rabbit_node.evaluate(
        "[binary_to_list(element(4, amqqueue:get_name(Queue)))"
        f' || Queue <- rabbit_amqqueue:list(<<"{vhost}">>), rabbit_policy:name(Queue) =:= <<"long-jobs">>]'
    )
    rabbit_node.delete_vhost(vhost)
    covered = set(json.loads(names))
    urgent = [topology.urgent(topology.target("mails", each)) for each in kinds]
    assert covered == {prefix + name for name in ("mails", *topology.shards("mails"), *urgent)}


@pytest.mark.slow
def test_a_consumer_keeps_the_queues_without_consumers_from_expiring(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The renewals deliver events more often than the delivery limit allows, which must not delete dead letters."""
    letters = host.bury(3)
    host.publish(queue="idle")
    host.publish(queue="abandoned")
    host.publish(delay=1)
    host.consume(1)
    monkeypatch.setattr(expiry, "MAX_INTERVAL", 0.5)
    with closing(Consumer(host.broker)) as consumer:
        consumer.subscribe("mails", 1)
        consumer.take("idle", 1)
        host.restrict({"expires": 6000, "delivery-limit": 1})
        eventually(lambda: "abandoned.dead" not in host.names(), host.names)
        time.sleep(3)
        assert {"mails.dead", "idle.dead", delays.rung(0), delays.UNROUTABLE} <= host.names()
        host.restrict({"delivery-limit": 1})
        monkeypatch.setattr(expiry, "MAX_INTERVAL", 1e9)
        assert host.letters() == letters


@pytest.mark.slow
def test_a_delayed_event_outlasts_expires_and_arrives_unchanged(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "MAX_INTERVAL", 0.5)
    with closing(Consumer(host.broker)) as consumer:
        consumer.subscribe("mails", 1)
        began = time.monotonic()
        sent = host.publish(delay=9)
        host.restrict({"expires": 5000})
        (delivery,) = consumer.next("mails", 1)
    assert time.monotonic() - began >= 9
    assert ([delivery.message.id], delivery.returns) == (sent, 0)


@pytest.mark.slow
def test_expired_delay_queues_are_reported_without_the_management_api(host: Host) -> None:
    host.publish(delay=60)
    assert host.broker.hazards() == []
    host.restrict({"expires": 500}, "^postroom.delay.03")
    eventually(lambda: delays.rung(3) not in host.names(), host.names)
    (problem,) = host.broker.hazards()
    assert problem.state is CheckState.HARMFUL_POLICY
    assert "The delay queue postroom.delay.03 was deleted" in problem.what
    host.restrict({"expires": 500}, "^nothing")
    host.broker.declare("mails")
    assert host.broker.hazards() == []
