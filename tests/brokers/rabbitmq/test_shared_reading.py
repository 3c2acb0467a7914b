"""Simultaneous reschedules, cancellations and lookups share their readings of the delayed jobs."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pika
import pytest
from msgspec import structs

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome
from postroom.brokers.rabbitmq import delays, readers, shared_reading, topology
from postroom.brokers.rabbitmq.amqp.connection import Channel
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.shared_reading import LOOKUPS
from testbed.waiting import CHILD_ENVIRONMENT, TIMEOUT, eventually
from tests import forked
from tests.brokers.conformance.site import ids, message, messages, new_queue

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]

CALLERS = 8
NEIGHBOURS = 1000
RUNG = 12
DELAY = 2**RUNG  # seconds, all of which a job waits in that one delay queue

CALLER = f"""
import json, sys
from concurrent.futures import ThreadPoolExecutor
from postroom import job
from postroom.brokers.rabbitmq import delayed_events, delays, readers, shared_reading

@job
def remind(text: str) -> None: ...

readers.TIMEOUT = shared_reading.TIMEOUT = {2 * TIMEOUT}  # The test holds up the first reading.
visited, visit = [], delayed_events.visit
delayed_events.visit = lambda *given, **named: visited.append(given[1]) or visit(*given, **named)
calls = {{
    "reschedule": lambda id: remind.with_options(job_id=id, delay={DELAY}, replace=True).enqueue("new"),
    "cancel": remind.cancel,
    "status": lambda id: remind.status(id).state,
}}
with ThreadPoolExecutor({CALLERS}) as threads:
    results = list(threads.map(calls[sys.argv[1]], sys.argv[2:]))
print(json.dumps([results, visited.count(delays.rung({RUNG}))]))
"""


class Host:
    """A virtual host of one test."""

    def __init__(self, node, folder):
        self.node = node
        self.name = new_queue()
        self.url = node.add_vhost(self.name)
        self.cleanup = ExitStack()
        self.broker = self.connect(self.url)
        self._program = folder / "caller.py"
        self._program.write_text(CALLER)

    def connect(self, url):
        return self.cleanup.enter_context(closing(RabbitMQBroker(url, None)))

    def delay(self, count, broker=None):
        """Delays jobs of ``remind``, and returns their ids."""
        jobs = [structs.replace(each, body=b'{"text":"old"}') for each in messages(count)]
        (broker or self.broker).publish("remind", jobs, DELAY, TIMEOUT)
        return ids(jobs)

    def delayed(self):
        return sorted((job.id, json.loads(job.body)["text"]) for _, job in self.broker.peek_delayed("remind", 99))

    def start(self, call, job_ids):
        """Starts a process that makes the call for each id, each on a thread."""
        environment = {**os.environ, **CHILD_ENVIRONMENT, "POSTROOM_BROKER": self.url}
        arguments = [str(self._program), call, *job_ids]
        process = self.cleanup.enter_context(forked.start(arguments, self._program.parent, environment))
        self.cleanup.callback(process.kill)
        return process

    @contextmanager
    def another_reader(self, prefix=""):
        """Holds up every reading of the delayed jobs."""
        with closing(pika.BlockingConnection(pika.URLParameters(f"{self.url}?heartbeat=0"))) as connection:
            connection.channel().basic_consume(prefix + delays.rung(RUNG), lambda *_: None)
            yield

    def await_callers(self, count, broker=None):
        """Waits until so many callers have subscribed to the lookups."""
        ask = (broker or self.broker)._request
        eventually(lambda: (ask(lambda connection: connection.counts(LOOKUPS)) or (0, 0))[1] == count)


@pytest.fixture
def host(rabbit_node, tmp_path):
    new_host = Host(rabbit_node, tmp_path)
    with new_host.cleanup:
        yield new_host
    rabbit_node.delete_vhost(new_host.name)


@pytest.fixture
def readings(monkeypatch):
    """The number of lookups in each reading of this process."""
    sizes = []
    look_up = shared_reading.look_up
    monkeypatch.setattr(shared_reading, "look_up", lambda *given: sizes.append(len(given[-1])) or look_up(*given))
    monkeypatch.setattr(readers, "TIMEOUT", TIMEOUT)
    return sizes


def output_of(process):
    output, errors = process.communicate(TIMEOUT)
    assert process.returncode == 0, errors
    return json.loads(output)


def replacement(job_id, text, published):
    body = json.dumps({"text": text}).encode()
    return Message(job_id, body, {h.SUPERSEDES: True}, published)


@pytest.mark.parametrize("process_count", [1, CALLERS], ids=["threads", "processes"])
@pytest.mark.parametrize("call", ["reschedule", "cancel", "status"])
def test_eight_callers_share_their_readings(host, call, process_count):
    host.broker.publish("other", neighbours := messages(NEIGHBOURS), DELAY, TIMEOUT)
    job_ids = sorted(host.delay(CALLERS))
    with host.another_reader():
        processes = [host.start(call, job_ids[first::process_count]) for first in range(process_count)]
        host.await_callers(CALLERS)
    outputs = [output_of(process) for process in processes]
    expected_results, expected_jobs = {
        "reschedule": (job_ids, [(job_id, "new") for job_id in job_ids]),
        "cancel": ([True] * CALLERS, []),
        "status": (["delayed"] * CALLERS, [(job_id, "old") for job_id in job_ids]),
    }[call]
    assert [result for results, _ in outputs for result in results] == expected_results
    assert host.delayed() == expected_jobs
    assert host.broker.delayed() == len(neighbours) + len(expected_jobs)  # The list above shows each id only once.
    assert 1 <= sum(count for _, count in outputs) <= 3  # The last lookup may just miss the second reading.


def test_another_caller_takes_over_when_the_reader_is_killed(host):
    first_id, *other_ids = sorted(host.delay(3))
    with host.another_reader():
        reader = host.start("cancel", [first_id])
        host.await_callers(1)
        others = host.start("cancel", other_ids)
        host.await_callers(3)
        reader.kill()
        host.await_callers(2)
    assert output_of(others)[0] == [True, True]
    assert set(host.delayed()) <= {(first_id, "old")}


def test_an_abandoned_cancellation_spares_a_later_job_with_its_id(host, readings):
    (other_id,) = host.delay(1)
    with host.another_reader():
        abandoned = host.start("cancel", ["trial"])
        host.await_callers(1)
        eventually(lambda: host.node.evaluate(queue_length(host)) == "1")
        abandoned.kill()
        host.await_callers(0)
    host.broker.publish("remind", [Message("trial", b'{"text":"later"}', {}, time.time())], DELAY, TIMEOUT)
    assert host.broker.find("remind", other_id) is not None
    assert readings == [2]
    assert ("trial", "later") in host.delayed()


def queue_length(host):
    """Returns the Erlang expression for the number of lookups, including those that a caller holds."""
    queue = f'element(2, rabbit_amqqueue:lookup(rabbit_misc:r(<<"{host.name}">>, queue, <<"{LOOKUPS}">>)))'
    return f"proplists:get_value(messages, rabbit_amqqueue:info({queue}, [messages]))"


def test_simultaneous_reschedules_of_one_job_keep_the_latest(host, readings):
    (job_id,) = host.delay(1)
    now = time.time()
    jobs = [replacement(job_id, str(number), now + number) for number in (3, 7, 0, 5, 1, 6, 2, 4)]
    with ThreadPoolExecutor(CALLERS) as threads:
        list(threads.map(lambda job: host.broker.publish("remind", [job], DELAY, TIMEOUT), jobs))
    assert host.delayed() == [(job_id, "7")]
    assert host.broker.delayed() == 1


def test_a_reschedule_that_arrives_late_deletes_its_own_job(host):
    now = time.time()
    for job in (replacement("trial", "latest", now), replacement("trial", "late", now - 1)):
        host.broker.publish("remind", [job], DELAY, TIMEOUT)
    assert (host.delayed(), host.broker.delayed()) == ([("trial", "latest")], 1)


def test_a_job_from_a_clock_that_is_ahead_is_cancelled(host):
    host.broker.publish("remind", [job := structs.replace(message(), published=time.time() + 600)], DELAY, TIMEOUT)
    assert host.broker.cancel("remind", job.id, running=False) is CancelOutcome.CANCELLED
    assert host.broker.delayed() == 0


def cancel_together(host, broker, job_ids, prefix=""):
    """Cancels the jobs on threads, all of which wait before the first reading ends. Returns the deleted events."""
    deleted = []

    def cancel(job_id):
        return broker.cancel("remind", job_id, running=False, on_deleted=deleted.extend)

    with ThreadPoolExecutor(CALLERS) as threads:
        with host.another_reader(prefix):
            outcomes = threads.map(cancel, job_ids)
            host.await_callers(len(job_ids), broker)
        assert set(outcomes) == {CancelOutcome.CANCELLED}
    return deleted


def test_callers_in_a_namespace_get_their_own_jobs_from_a_shared_reading(host, readings):
    broker = host.connect(f"{host.url}?namespace=shop")
    job_ids = host.delay(CALLERS, broker)
    deleted = cancel_together(host, broker, job_ids, prefix="shop:")
    assert sorted((job.id, job.body) for job in deleted) == [
        (job_id, b'{"text":"old"}') for job_id in sorted(job_ids)
    ]
    assert sum(readings) == CALLERS
    assert len(readings) <= 3


def restricted(host, *, configure, write, read):
    host.node.add_user(host.name, "secret")
    host.node.set_permissions(host.name, host.name, f"^({configure})$", f"^({write})$", f"^({read})$")
    return host.connect(host.url.replace("guest:guest", f"{host.name}:secret"))


def test_an_account_with_the_permissions_of_the_guide_shares_readings(host, readings):
    broker = restricted(host, configure=LOOKUPS, write="amq.default", read=f"{LOOKUPS}|postroom.delay..*")
    cancel_together(host, broker, host.delay(CALLERS))
    assert len(readings) <= 3


@pytest.mark.parametrize("lacking", ["configure", "write", "read"])
def test_an_account_that_lacks_a_permission_reads_alone(host, lacking):
    permissions = {"configure": LOOKUPS, "write": "amq.default", "read": f"{LOOKUPS}|postroom.delay..*"}
    broker = restricted(host, **permissions | {lacking: "postroom.delay..*"})
    for job_id in host.delay(2):
        assert broker.cancel("remind", job_id, running=False) is CancelOutcome.CANCELLED
    assert host.delayed() == []


def test_a_caller_reads_alone_if_the_reader_does_not_answer(host, monkeypatch):
    job_id, other_id = host.delay(2)
    assert host.broker.find("remind", other_id) is not None  # This declares the queue.
    monkeypatch.setattr(shared_reading, "TIMEOUT", 0.2)
    with closing(pika.BlockingConnection(pika.URLParameters(host.url))) as frozen:
        frozen.channel().basic_consume(LOOKUPS, lambda *_: None)
        assert host.broker.cancel("remind", job_id, running=False) is CancelOutcome.CANCELLED
    assert host.delayed() == [(other_id, "old")]


def test_a_delayed_job_is_cancelled_at_the_limit_of_queues(host):
    (job_id,) = host.delay(1)
    host.node.evaluate(f'ok = rabbit_vhost_limit:set(<<"{host.name}">>, [{{<<"max-queues">>, 1}}], <<"tests">>)')
    assert host.broker.cancel("remind", job_id, running=False) is CancelOutcome.CANCELLED


def test_a_delayed_job_is_cancelled_during_an_alarm(host, monkeypatch):
    monkeypatch.setattr(shared_reading, "TIMEOUT", 100 * TIMEOUT)
    (job_id,) = host.delay(1)
    host.node.set_memory("{absolute, 1000000}")
    try:
        eventually(lambda: host.node.evaluate("rabbit_alarm:get_alarms()") != "[]")
        assert host.broker.cancel("remind", job_id, running=False) is CancelOutcome.CANCELLED
    finally:
        host.node.set_memory("0.6")
    assert host.delayed() == []


def test_a_reschedule_before_the_first_worker_closes_no_channel_that_rabbitmq_is_closing(host, monkeypatch):
    """RabbitMQ sometimes leaves such a close unanswered, and the reschedule would then raise PublishUnknown."""
    was_open = []
    received = Channel.received

    def note_close(channel, method, properties):
        if isinstance(method, pika.spec.Channel.Close) and topology.CONTROL in method.reply_text:
            was_open.append(channel.open)
        received(channel, method, properties)

    monkeypatch.setattr(Channel, "received", note_close)
    host.broker.publish("remind", [replacement("trial", "new", time.time())], DELAY, TIMEOUT)
    assert was_open == [True]
