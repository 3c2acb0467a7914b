"""Delayed events can be seen and cancelled."""

import time

from postroom.base.wire.message import Message, new_id
from postroom.brokers.base import Broker
from testbed.waiting import eventually
from tests.brokers.conformance.site import Site, ids


def event() -> Message:
    return Message(new_id(), b"{}", {}, time.time())


def test_the_next_ones_are_shown_first(broker: Broker, queue: str) -> None:
    sent = {delay: event() for delay in (50, 7, 3000)}
    for delay, message in sent.items():
        broker.publish(queue, [message], delay, 30)
    broker.publish(f"{queue}.other", [event()], 30, 30)
    delayed_events = broker.peek_delayed(queue, 2)
    assert [message.id for _, message in delayed_events] == [sent[7].id, sent[50].id]
    assert 0 < delayed_events[0][0] <= 8 < delayed_events[1][0] <= 51
    assert len(broker.peek_delayed(queue, 10)) == 3


def test_a_cancelled_one_never_comes(site: Site, broker: Broker, queue: str) -> None:
    cancelled, kept = event(), event()
    broker.publish(queue, [cancelled, kept], 64, 30)
    assert broker.cancel(queue, cancelled.id, running=False).answer is True
    assert not broker.cancel(queue, cancelled.id, running=False)
    assert not broker.cancel(queue, "unknown", running=False)
    broker.make_due(queue, lambda message: True)
    consumer = site.consumer()
    assert ids(consumer.take(queue, 1, prefetch=10)) == [kept.id]
    eventually(lambda: not broker.peek_delayed(queue, 10), "nothing is delayed")
    assert consumer.rest() == []


def test_chosen_ones_are_made_due(site: Site, broker: Broker, queue: str) -> None:
    hurried = [event() for _ in range(3)]
    kept = event()
    for delay, message in zip((3000, 7, 0b1010101010), hurried, strict=True):
        broker.publish(queue, [message], delay, 30)
    broker.publish(queue, [kept], 2000, 30)
    broker.publish(f"{queue}.other", [other := event()], 3000, 30)
    consumer = site.consumer()
    consumer.subscribe(queue, 10)
    chosen = set(ids(hurried))
    assert broker.make_due(queue, lambda message: message.id in chosen) == 3
    assert sorted(ids(consumer.next(queue, 3))) == sorted(chosen)
    assert broker.make_due(queue, lambda message: message.id in chosen) == 0
    assert consumer.rest() == []
    assert [message.id for _, message in broker.peek_delayed(queue, 10)] == [kept.id]
    assert [message.id for _, message in broker.peek_delayed(f"{queue}.other", 10)] == [other.id]
