"""Choosing dead letters by what is in them."""

import json
from typing import Any

import pytest

from postroom import Queue, configure
from postroom.operate.dead import replace, with_text
from postroom.runtime import runtime
from postroom.wire import headers as h
from postroom.wire.message import Message

ORDER = {
    "customer": {"name": "Ada", "id": 7},
    "items": [{"name": "tea"}, {"name": "cup"}],
    "paid": True,
    "note": "a=b",
}


@pytest.mark.parametrize(
    ("text", "chosen"),
    [
        ("ada", True),
        ("eve", False),
        ("customer.name=ADA", True),
        ("customer.name=ad", False),
        ("customer.id = 7", True),
        ("items.name=cup", True),
        ("paid=true", True),
        ("name=ada", False),
        ("customer=ada", False),
        ("a=b", True),
        ("refused", True),
    ],
)
def test_a_text_or_the_value_of_a_field(text: str, chosen: bool) -> None:
    assert with_text(text)(letter(ORDER)) == chosen


def test_a_payload_that_is_no_json() -> None:
    assert with_text("x=1")(Message("1", b"{x=1", {}, 0.0))
    assert not with_text("y=1")(Message("1", b"{x=1", {}, 0.0))


def test_an_urgent_event_is_urgent_with_another_payload() -> None:
    known = runtime.swap(runtime.current().copy())
    Queue("orders")
    configure(broker="memory://replaced")
    broker = runtime.broker()
    urgent = Message("1", b"1", {h.URGENT: True, "mine": 1}, 0.0)
    replace(broker, "orders", urgent, "2")
    (event,) = broker.peek("orders", 9)
    assert (event.body, event.headers) == (b"2", {h.URGENT: True, "mine": 1})
    configure()
    runtime.swap(known)


def letter(payload: Any) -> Message:
    return Message("1", json.dumps(payload).encode(), {h.REASON: "it failed: OSError: Refused"}, 0.0)
