"""The publisher of a request gets the first reply, and no reply that comes too late."""

import gc
import sys
import time
from concurrent.futures import Future
from itertools import count
from pathlib import Path

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Header
from postroom.base.wire.reply import Reply
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.session import Delivery
from postroom.errors import NoReply, NotPublished
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.fork import in_fork
from tests.brokers.conformance.site import Site, message

_numbers = count(1)


def ask(broker: Broker, queue: str, seconds: float = 60.0, **headers: Header) -> Future[Reply]:
    """A request whose payload is a number of its own."""
    reply: Future[Reply] = Future()
    asked = message(next(_numbers), **headers)
    asked.headers[h.DEADLINE] = time.time() + seconds
    broker.request(queue, asked, 5.0, reply)
    return reply


def answer(consumer: Consumer, delivery: Delivery) -> None:
    """Its own payload is the reply; then it is done."""
    consumer.reply(delivery, Reply({}, delivery.message.body))
    consumer.ack([delivery])


def test_a_reply_reaches_its_requester(site: Site, queue: str) -> None:
    one, two = site.broker(), site.broker()
    consumer = site.consumer()
    first, second = ask(one, queue, tenant="ada"), ask(two, queue)
    for delivery in reversed(consumer.take(queue, 2)):
        assert h.text(delivery.message.headers, h.REPLY_TO)
        if delivery.message.headers.get("tenant") == "ada":
            consumer.reply(delivery, Reply({h.ERROR: "shop.SoldOut"}, b'{"error":"shop.SoldOut"}'))
            consumer.ack([delivery])
        else:
            answer(consumer, delivery)
    assert first.result(TIMEOUT) == Reply({h.ERROR: "shop.SoldOut"}, b'{"error":"shop.SoldOut"}')
    assert b"number" in second.result(TIMEOUT).body
    assert consumer.rest() == []


def test_the_first_reply_counts_and_no_other_reaches_anybody(site: Site, broker: Broker, queue: str) -> None:
    consumer = site.consumer()
    reply = ask(broker, queue)
    (delivery,) = consumer.take(queue, 1, prefetch=5)
    consumer.reply(delivery, Reply({}, b"1"))
    consumer.reply(delivery, Reply({}, b"2"))
    assert reply.result(TIMEOUT).body == b"1"
    later = ask(broker, queue)
    consumer.reply(delivery, Reply({}, b"3"))
    answer(consumer, *consumer.next(queue, 1))
    assert b"number" in later.result(TIMEOUT).body


def test_an_abandoned_request_gets_no_reply_and_disturbs_no_other(site: Site, broker: Broker, queue: str) -> None:
    consumer = site.consumer()
    given_up, kept = ask(broker, queue), ask(broker, queue)
    taken = consumer.take(queue, 2)
    assert given_up.cancel()
    for delivery in taken:
        answer(consumer, delivery)
    assert b"number" in kept.result(TIMEOUT).body
    assert given_up.cancelled()


def test_a_request_that_is_rescheduled_can_still_be_answered(site: Site, broker: Broker, queue: str) -> None:
    consumer = site.consumer()
    reply = ask(broker, queue)
    (delivery,) = consumer.take(queue, 1, prefetch=5)
    assert consumer.reschedule(delivery, h.rescheduled(delivery.message.headers), 0.1)
    (again,) = consumer.next(queue, 1)
    answer(consumer, again)
    assert reply.result(TIMEOUT).body == delivery.message.body


@pytest.mark.medium
def test_many_wait_at_once_without_a_thread_each(site: Site, broker: Broker, queue: str) -> None:
    consumer = site.consumer()
    consumer.subscribe(queue, 100)
    replies = [ask(broker, queue) for _ in range(500)]
    left = 500
    while left:
        for delivery in consumer.next(queue, min(left, 50)):
            answer(consumer, delivery)
            left -= 1
    assert len({reply.result(TIMEOUT).body for reply in replies}) == 500

    def count_threads() -> None:
        ask(broker, queue)
        before = set(sys._current_frames())
        for _ in range(50):
            ask(broker, queue)
        assert set(sys._current_frames()) <= before

    with in_fork(count_threads):  # A fork has none of the threads that other tests have left in this process.
        pass


def test_there_is_a_limit_to_those_that_wait(
    site: Site, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postroom.brokers.pending_requests.MAX_PENDING", 2)
    waiting = [ask(broker, queue), ask(broker, queue)]
    with pytest.raises(NotPublished, match="2 requests of this process are already waiting for replies"):
        ask(broker, queue).result(TIMEOUT)
    consumer = site.consumer()
    taken = consumer.take(queue, 2, prefetch=5)
    waiting.pop().cancel()
    waiting.append(ask(broker, queue))
    for delivery in [*taken, *consumer.next(queue, 1)]:
        answer(consumer, delivery)
    assert all(reply.result(TIMEOUT) for reply in waiting)


def test_a_fork_asks_and_its_parent_goes_on(site: Site, broker: Broker, queue: str) -> None:
    if not site.other_processes:
        pytest.skip("another process sees nothing of memory")
    before = ask(broker, queue)

    def child() -> None:
        assert b"number" in ask(broker, queue).result(TIMEOUT).body

    with in_fork(child):
        consumer = site.consumer()
        for delivery in consumer.take(queue, 2):
            answer(consumer, delivery)
        assert b"number" in before.result(TIMEOUT).body
    after = ask(broker, queue)
    answer(consumer, *consumer.next(queue, 1))
    assert b"number" in after.result(TIMEOUT).body


def test_a_closed_broker_leaves_nobody_waiting(site: Site, broker: Broker, queue: str) -> None:
    if not site.other_processes:
        pytest.skip("there is nothing to disconnect")
    consumer = site.consumer()
    reply = ask(broker, queue)
    (delivery,) = consumer.take(queue, 1, prefetch=5)
    broker.close()
    with pytest.raises(NoReply, match="this program closed the broker"):
        reply.result(TIMEOUT)
    answer(consumer, delivery)
    again = ask(broker, queue)
    answer(consumer, *consumer.next(queue, 1))
    assert b"number" in again.result(TIMEOUT).body


def test_a_closed_broker_leaves_nothing_open(site: Site, queue: str) -> None:
    def ask_and_close() -> int:
        broker = connect(site.url)
        reply = ask(broker, queue)
        broker.close()
        assert reply.cancel() or reply.exception()
        del broker, reply
        gc.collect(1)  # what is new; all that the tests have loaded takes long
        return len(list(Path("/dev/fd").iterdir()))

    at_first = ask_and_close()
    eventually(lambda: ask_and_close() <= at_first, "files and sockets stay open")


def test_a_reply_that_nobody_awaits_is_harmless(site: Site, queue: str) -> None:
    """The caller's process is gone."""
    if not site.other_processes:
        pytest.skip("no other process can ask")
    consumer = site.consumer()
    gone = site.broker()
    ask(gone, queue)
    (delivery,) = consumer.take(queue, 1)
    gone.close()
    answer(consumer, delivery)
    reply = ask(site.broker(), queue)
    answer(consumer, *consumer.next(queue, 1))
    assert reply.result(TIMEOUT)
    eventually(lambda: site.broker().figures(queue).ready == 0, "the queue is empty")
