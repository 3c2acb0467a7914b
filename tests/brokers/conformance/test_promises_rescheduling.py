"""Of the unstarted events with one id, an event that supersedes leaves only the one that was published last."""

import time
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.questions import CancelMode, CancelQuestion
from testbed.waiting import eventually

HOUR = 3600


def moved(published, headers=None):
    return Message("trial-7", b"{}", {h.SUPERSEDES: True, **(headers or {})}, published)


def delayed_times(broker, queue):
    """Returns when the delayed events were published. A list of delayed events may show only one for each id."""
    times = []
    while delayed := broker.peek_delayed(queue, 9):
        assert broker.cancel(queue, delayed[0][1].id, running=False)
        times += [message.published for _, message in delayed]
    return times


def ready_times(site, broker, queue):
    """Returns when the events that a new consumer gets were published."""
    end = Message(new_id(), b"{}", {}, time.time())
    broker.publish(queue, [end], 0, 30)
    consumer = site.consumer()
    consumer.subscribe(queue, 20)
    times = []
    while (message := consumer.next(queue, 1)[0].message).id != end.id:
        times.append(message.published)
    return times


@pytest.mark.parametrize("new_delay", [0, HOUR])
@pytest.mark.parametrize(("old_delay", "old_headers"), [(0, {}), (0, {h.URGENT: True}), (2 * HOUR, {})])
def test_an_event_takes_the_place_of_a_waiting_one(site, broker, queue, old_delay, old_headers, new_delay):
    now = time.time()
    broker.publish(queue, [Message("trial-7", b"{}", old_headers, now - 1)], old_delay, 30)
    broker.publish(queue, [moved(now)], new_delay, 30)
    assert ready_times(site, broker, queue) + delayed_times(broker, queue) == [now]


@pytest.mark.parametrize("delay", [0, HOUR])
def test_concurrent_requests_leave_the_latest_event(site, broker, queue, delay):
    broker.declare(queue)
    now = time.time()
    publishers = [site.broker() for _ in range(4)]
    start = Barrier(len(publishers))

    def move(age):
        start.wait(30)
        publishers[age].publish(queue, [moved(now - age)], delay * (1 + age), 30)

    with ThreadPoolExecutor(len(publishers)) as threads:
        list(threads.map(move, range(len(publishers))))
    assert ready_times(site, broker, queue) + delayed_times(broker, queue) == [now]


def test_a_request_that_arrives_late_does_not_undo_a_later_one(broker, queue):
    now = time.time()
    broker.publish(queue, [moved(now)], HOUR, 30)
    if broker.other_processes:  # Only there can an outbox reorder requests.
        broker.cancel(queue, "trial-7", running=False, requested_at=now - 2)
    broker.publish(queue, [moved(now - 1)], 2 * HOUR, 30)
    assert delayed_times(broker, queue) == [now]


def test_other_ids_and_queues_stay(broker, queue):
    now = time.time()
    broker.publish(f"{queue}-other", [Message("trial-7", b"{}", {}, now - 2)], HOUR, 30)
    broker.publish(queue, [Message("trial-70", b"{}", {}, now - 1)], HOUR, 30)
    broker.publish(queue, [moved(now)], HOUR, 30)
    assert sorted(message.id for _, message in broker.peek_delayed(queue, 9)) == ["trial-7", "trial-70"]
    assert delayed_times(broker, f"{queue}-other") == [now - 2]


def test_a_consumer_is_told_to_drop_only_the_event_that_it_has_prefetched(site, broker, queue):
    now = time.time()
    broker.publish(queue, [moved(now - 1)], 0, 30)
    consumer = site.consumer()
    consumer.take(queue, 1)
    broker.publish(queue, [moved(now)], HOUR, 30)
    eventually(lambda: consumer.questions, "the consumer is asked")
    question = consumer.questions[-1]
    assert question == CancelQuestion(queue, "trial-7", CancelMode.UNSTARTED, question.requested_at)
    assert now - 1 <= question.requested_at < now
