"""Requeueing a dead letter with another payload."""

from postroom import Queue, configure
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.core.runtime import runtime
from postroom.operate.events.dead import replace_dead_letter


def test_an_edited_dead_letter_keeps_its_priority() -> None:
    known = runtime.swap(runtime.current().copy())
    Queue("orders")
    configure(broker="memory://replaced")
    broker = runtime.broker()
    urgent = Message("1", b"1", {h.URGENT: True, "mine": 1}, 0.0)
    replace_dead_letter(broker, "orders", urgent, "2")
    (event,) = broker.peek("orders", 9)
    assert (event.body, event.headers) == (b"2", {h.URGENT: True, "mine": 1})
    configure()
    runtime.swap(known)
