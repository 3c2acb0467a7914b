"""Tests the behaviour that only the in-memory broker has. The conformance suite covers the rest."""

import asyncio

from postroom.base.wire.message import Message
from postroom.brokers.memory import MemoryBroker
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, message, messages


def test_brokers_of_one_url_share_their_queues() -> None:
    MemoryBroker("memory://shared").publish("q", [event := message()], 0, 30)
    assert ids(MemoryBroker("memory://shared").peek("q", 5)) == [event.id]
    assert MemoryBroker("memory://other").peek("q", 5) == []
    MemoryBroker("memory://shared").reset()
    assert MemoryBroker("memory://shared").queues() == []


def test_advancing_the_clock_delivers_a_delayed_event() -> None:
    broker = MemoryBroker("memory://wake")
    consumer = Consumer(broker)
    consumer.subscribe("q", 1)
    broker.publish("q", messages(1), 3600, 5)
    broker.advance(3599)
    assert not consumer.rest()
    broker.advance(2)
    assert len(consumer.next("q", 1)) == 1
    consumer.close()
    broker.reset()


def test_publishers_and_consumers_cannot_change_a_stored_message() -> None:
    broker = MemoryBroker("memory://copies")
    sent = Message("x", b"1", {"a": 1}, 1.0)
    broker.publish("q", [sent], 0, 30)
    sent.headers["a"] = 2
    consumer = Consumer(broker)
    (delivery,) = consumer.take("q", 1)
    delivery.message.headers["a"] = 3
    consumer.close()
    assert broker.peek("q", 1)[0].headers == {"a": 1}
    broker.reset()


def test_a_session_whose_loop_was_closed_returns_its_events() -> None:
    broker = MemoryBroker("memory://loop")

    class Listener:
        def on_deliveries(self, deliveries: object) -> None:
            loop.stop()

        def on_disconnect(self, why: str) -> None: ...
        def on_reconnect(self) -> None: ...
        def on_subscription_lost(self, queue: str, why: str, outlasted: bool) -> None: ...
        def on_pause(self, queue: str) -> None: ...
        def on_recall(self, queue: str, which: object) -> None: ...
        def on_question(self, question: object) -> None: ...
        def on_hold(self, queue: str, seconds: float) -> None: ...

        def on_resume(self, queue: str) -> None: ...

    loop = asyncio.new_event_loop()
    session = broker.session(loop, Listener(), "short-lived")
    loop.run_until_complete(session.open())
    session.subscribe("q", 5)
    broker.publish("q", messages(1), 0, 30)
    loop.run_forever()
    assert broker.figures("q").in_hand == 1
    loop.close()
    broker.publish("q", messages(1), 0, 30)
    assert broker.figures("q").in_hand == 0
    consumer = Consumer(broker)
    assert [delivery.returns for delivery in consumer.take("q", 2)] == [1, 0]
    consumer.close()
    broker.reset()
