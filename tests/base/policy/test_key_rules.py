"""Which events may stand in for one another."""

import pytest

from postroom.base.policy.key_rules import unique_key
from postroom.base.wire import headers as h
from postroom.base.wire.message import Header, Headers


def event(description: str, **more: Header) -> Headers:
    headers: Headers = {h.LIMIT_KEY: "a", h.UNIQUE_BY: "page"}
    return headers | {h.PREFIX + name: value for name, value in more.items()}


@pytest.mark.parametrize(
    "other",
    [
        event("of another key", **{"limit-key": "b"}),
        event("of an earlier declaration", **{"unique-by": "chapter"}),
        event("of another version", version=2),
        event("awaits its burial", burying=True),
        event("a request", **{"reply-to": "somebody"}),
        event("cancels another", cancels=True),
        event("from a queue with limits", **{"unique-by": ""}),
    ],
)
def test_events_that_must_both_run_share_no_unique_key(other: Headers) -> None:
    assert unique_key(event("later")) == unique_key(event("plain")) is not None
    assert unique_key(other) != unique_key(event("plain"))


def test_an_event_of_another_program_replaces_none() -> None:
    assert unique_key({h.LIMIT_KEY: ""}) is None
