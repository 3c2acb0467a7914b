"""Which events may stand in for one another."""

import pytest

from postroom.base.policy.unique import unique_key
from postroom.base.wire import headers as h
from postroom.base.wire.message import Header, Headers, Message


def event(event_id: str, published: float, **more: Header) -> Message:
    headers: Headers = {h.LIMIT_KEY: "a", h.UNIQUE_BY: "page"}
    return Message(event_id, b"{}", headers | {h.PREFIX + name: value for name, value in more.items()}, published)


@pytest.mark.parametrize(
    "other",
    [
        event("of another key", 2, **{"limit-key": "b"}),
        event("of an earlier declaration", 2, **{"unique-by": "chapter"}),
        event("of another version", 2, version=2),
        event("may expire", 2, deadline=9.0),
        event("a request", 2, **{"reply-to": "somebody"}),
        event("cancels another", 2, cancels=True),
        event("from a queue with limits", 2, **{"unique-by": ""}),
    ],
)
def test_both_must_run(other: Message) -> None:
    assert unique_key(event("later", 2)) == unique_key(event("plain", 1)) is not None
    assert unique_key(other) != unique_key(event("plain", 1))


def test_an_event_of_another_program_replaces_none() -> None:
    assert unique_key(Message("1", b"{}", {h.LIMIT_KEY: ""}, 1)) is None
