"""Tests which missed events a reconnecting client gets. No network is involved."""

import random

import pytest

from postroom.base.wire.message import Message
from postroom.base.wire.stream import Entry
from postroom.live import window as window_module
from postroom.live.window import PositionAhead, Window, position_of


def entry(offset: int, to: str = "all", key: str = "", event_id: str = "", body: bytes = b"1") -> Entry:
    headers = {"postroom-to": to} | ({"postroom-latest": key} if key else {})
    return Entry(offset, Message(event_id or f"id{offset}", body, dict(headers), 0.0))


def offsets(window: Window, position: str, *audiences: str) -> list[int]:
    """Of all that comes after the position, piece by piece."""
    new_offsets: list[int] = []
    while events := window.since(position, audiences or ("all",)):
        assert sum(len(event.data) for event in events[:-1]) <= window_module.AT_ONCE
        new_offsets += [event.offset for event in events]
        position = events[-1].position
    return new_offsets


def test_a_client_gets_what_came_after_its_position_in_order_and_once() -> None:
    window = Window()
    chance = random.Random(7)
    entries = [entry(3 * n, " ".join(chance.sample(["a", "b", "c"], chance.randint(1, 3)))) for n in range(500)]
    for each in entries:
        window.add(each)
    for start in (0, 250, 499):
        after = [
            each
            for each in entries[start + 1 :]
            if {"a", "b"} & set(str(each.message.headers["postroom-to"]).split())
        ]
        assert offsets(window, position_of(entries[start]), "a", "b") == [each.offset for each in after]


def test_of_a_key_only_the_latest_event_is_sent_again() -> None:
    window = Window()
    start = position_of(entry(0))
    for each in (entry(0), entry(1, key="typing"), entry(2), entry(3, key="typing"), entry(4, "others", "typing")):
        window.add(each)
    assert offsets(window, start) == [2, 3]


def test_a_repeated_event_is_dropped_but_can_be_resumed_from() -> None:
    window = Window()
    assert window.add(entry(0)) is not None
    assert window.add(entry(5, event_id="id0")) is None
    window.add(entry(6))
    assert offsets(window, position_of(entry(5, event_id="id0"))) == [6]


@pytest.mark.parametrize("position", ["", "x", "unknown", "7", "7-00000000", "-1-0", "²-1", f"{10**30}-0"])
def test_a_position_that_was_never_given_out_is_missed(position: str) -> None:
    window = Window()
    for offset in range(9):
        window.add(entry(offset))
    assert window.since(position, ["all"]) is None


def test_a_position_that_another_server_has_reached_first_is_ahead() -> None:
    window = Window()
    window.add(entry(1))
    with pytest.raises(PositionAhead):
        window.since(position_of(entry(2)), ["all"])


def test_its_size_is_bounded_and_what_is_dropped_is_missed() -> None:
    body = b'"%s"' % (b"x" * 1000)
    window = Window(most=100 * (window_module.OVERHEAD + window_module.EACH_AUDIENCE + len(body)))
    for offset in range(1000):
        window.add(entry(offset, body=body))
    assert len(offsets(window, position_of(entry(900)))) == 99
    assert window.since(position_of(entry(899)), ["all"]) is None


@pytest.mark.parametrize("body", [b"{", b'"\xff"', b"", b"NaN", b"[" * 3000 + b"]" * 3000, b'"%s"' % (b"x" * 70_000)])
def test_invalid_json_is_not_an_event(body: bytes) -> None:
    """Another program has published it."""
    assert Window().add(entry(0, body=body)) is None


@pytest.mark.parametrize(("opening", "closing"), [(b"[", b"]"), (b'{"]\\"}\\\\":\n', b"}")])
def test_the_limit_on_nesting_is_the_same_on_every_python(opening: bytes, closing: bytes) -> None:
    assert Window().add(entry(0, body=opening * 900 + b"1" + closing * 900)) is not None
    assert Window().add(entry(0, body=opening * 901 + b"1" + closing * 901)) is None


@pytest.mark.parametrize("body", [b"[%s1]" % (b"{},[]," * 2000), b'"\\"%s"' % (b"[" * 2000)], ids=["wide", "text"])
def test_many_brackets_are_not_deep_nesting(body: bytes) -> None:
    assert Window().add(entry(0, body=body)) is not None


def test_json_of_several_lines_is_sent_on_one() -> None:
    event = Window().add(entry(0, body=b'{\n  "a": 1\r\n}'))
    assert event is not None
    assert event.data == b'{"a":1}'


@pytest.mark.medium
def test_a_client_that_is_far_behind_catches_up_in_batches() -> None:
    """So that a client that connects again and again, and does not read, takes little memory."""
    window = Window()
    for offset in range(2000):
        window.add(entry(offset, body=b'"%s"' % (b"x" * 30_000)))
    start = position_of(entry(10))
    assert len(window.since(start, ["all"])) == 3
    assert offsets(window, start) == list(range(11, 2000))


def test_a_key_is_only_for_the_same_audiences() -> None:
    window = Window()
    for each in (entry(0), entry(1, "team:1", "import"), entry(2, "team:2", "import")):
        window.add(each)
    assert offsets(window, position_of(entry(0)), "team:1", "team:2") == [1, 2]
