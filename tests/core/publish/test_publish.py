"""Tests the validation before a publish, and the errors of a publish that fails."""

import asyncio
import math
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from postroom import Queue, aqueue_json_publish, queue_json_publish, queue_json_publish_many
from postroom.base.wire import headers as h
from postroom.base.wire.message import MAX_HEADERS_BYTES, Message
from postroom.core.queues import middleware
from postroom.core.runtime import runtime
from postroom.errors import PostroomError, UnknownQueue, WrongPayload


@dataclass
class Invite:
    email: str


@pytest.fixture
def invites() -> Queue[Invite]:
    return Queue("test_invites", Invite, max_bytes=100)


class Sent(list[tuple[str, Message, float]]):
    """What would have gone to the broker."""

    fail: Exception | None = None

    def publish(self, queue: str, messages: Sequence[Message], delay: float, using: str | None) -> None:
        if self.fail is not None:
            raise self.fail
        self.extend((queue, message, delay) for message in messages)

    async def apublish(self, queue: str, messages: Sequence[Message], delay: float) -> None:
        self.publish(queue, messages, delay, None)

    def for_task(self, start: Any) -> Any:
        return start()

    def can_wait(self) -> bool:
        return False


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Sent:
    new_sent = Sent()
    monkeypatch.setattr(runtime.current().configuration, "database", new_sent)
    return new_sent


def test_publish_sends_body_headers_and_delay(invites: Queue[Invite], sent: Sent) -> None:
    event_id = queue_json_publish(invites, Invite("a@x"), delay=3, headers={"tenant": "ada", "n": 1})
    ((queue, message, delay),) = sent
    assert (queue, message.id, delay) == ("test_invites", event_id, 3.0)
    assert message.body == b'{"email":"a@x"}'
    assert message.headers == {"tenant": "ada", "n": 1}


def test_publishing_by_name_checks_the_payload(invites: Queue[Invite], sent: Sent) -> None:
    queue_json_publish("test_invites", {"email": "a@x"}, event_id="mine")
    assert sent[0][1].id == "mine"
    with pytest.raises(UnknownQueue, match="did you mean 'test_invites'"):
        queue_json_publish("test_invite", {})
    with pytest.raises(WrongPayload, match="missing required field `email`"):
        queue_json_publish("test_invites", {})
    with pytest.raises(UnknownQueue, match="Invite'> is not a queue: give a job, a Queue, or the name of one"):
        queue_json_publish(Invite, Invite("a@x"))  # type: ignore[arg-type]
    assert len(sent) == 1


def test_the_version_is_sent_as_a_header(sent: Sent) -> None:
    second = Queue("test_second", Invite, version=2, upgrade=lambda data, version: data)
    queue_json_publish(second, Invite("a@x"))
    assert sent[0][1].headers == {h.VERSION: 2}


def test_the_ordering_key_is_sent_with_the_event(sent: Sent) -> None:
    ledger = Queue("test_ledger", Invite, order_by="email")
    queue_json_publish(ledger, Invite("ada@example.com"))
    queue_json_publish("test_ledger", {"email": "bob@example.com"})
    queue_json_publish_many(ledger, [Invite("eve@example.com"), Invite("ada@example.com")])
    keys = [message.headers[h.KEY] for _, message, _ in sent]
    assert keys == ["ada@example.com", "bob@example.com", "eve@example.com", "ada@example.com"]
    with pytest.raises(PostroomError, match="'test_ledger' has order_by, and a delayed job has no place"):
        queue_json_publish(ledger, Invite("ada@example.com"), delay=1)
    assert len(sent) == 4


def test_a_payload_over_max_bytes_is_refused(invites: Queue[Invite], sent: Sent) -> None:
    with pytest.raises(WrongPayload, match=r"is 112 bytes as JSON, its max_bytes is 100"):
        queue_json_publish(invites, Invite("x" * 100))
    assert not sent


@pytest.mark.parametrize("event_id", ["", "x" * 129, "信" * 86, "a\nb", "\ud800", "\0", 5])
def test_invalid_ids_are_refused(invites: Queue[Invite], sent: Sent, event_id: Any) -> None:
    with pytest.raises(PostroomError, match="1 to 128 printable characters"):
        queue_json_publish(invites, Invite("a"), event_id=event_id)
    assert not sent


def test_a_delay_may_be_a_timedelta(invites: Queue[Invite], sent: Sent) -> None:
    queue_json_publish(invites, Invite("a"), delay=timedelta(minutes=2))
    queue_json_publish_many(invites, [Invite("a")], delay=timedelta(minutes=2))
    asyncio.run(aqueue_json_publish(invites, Invite("a"), delay=timedelta(minutes=2)))
    assert [delay for _, _, delay in sent] == [120.0] * 3


@pytest.mark.parametrize("delay", [-1, math.nan, math.inf, 366 * 86400, timedelta(days=366), "5"])
def test_invalid_delays_are_refused(invites: Queue[Invite], sent: Sent, delay: Any) -> None:
    with pytest.raises(PostroomError, match="from 0 to a year"):
        queue_json_publish(invites, Invite("a"), delay=delay)
    assert not sent


def test_a_time_that_is_too_far_away_is_named(invites: Queue[Invite], sent: Sent) -> None:
    with pytest.raises(PostroomError, match=r"at=2999-01-01 00:00:00\+00:00 for queue .* more than a year away"):
        queue_json_publish(invites, Invite("a"), at=datetime(2999, 1, 1, tzinfo=UTC))
    assert not sent


@pytest.mark.parametrize(
    "headers",
    [
        {"postroom-attempts": 1},
        {"Postroom-X": 1},
        {"x-death": 1},
        {"": 1},
        {"é" * 65: 1},
        {"\ud800": 1},
        {3: "a"},
        {"a": "\ud800"},
        {"a": "é" * 4097},
        {"a": 2**63},
        {"a": 10**6000},
        {"a": math.nan},
        {"a": math.inf},
        {"a": None},
        {"a": b"x"},
        {"a": ["x"]},
        {"CC": "another"},
        {"BCC": "another"},
        {f"n{n}": "x" * 8000 for n in range(1 + MAX_HEADERS_BYTES // 8000)},
        {f"n{n}": "é" * 4000 for n in range(1 + MAX_HEADERS_BYTES // 8000)},
        {f"n{n}": 1 for n in range(MAX_HEADERS_BYTES // 10)},
        "tenant",
    ],
)
def test_invalid_headers_are_refused(invites: Queue[Invite], sent: Sent, headers: Any) -> None:
    with pytest.raises(PostroomError, match="test_invites"):
        queue_json_publish(invites, Invite("a"), headers=headers)
    assert not sent


def test_many_are_checked_before_the_first_is_sent(invites: Queue[Invite], sent: Sent) -> None:
    bad: list[Any] = [Invite("a"), Invite("b"), 7]
    with pytest.raises(WrongPayload):
        queue_json_publish_many(invites, bad)
    assert not sent
    ids = queue_json_publish_many(invites, (Invite(str(n)) for n in range(2500)), headers={"x": 1})
    assert [message.id for _, message, _ in sent] == ids
    assert len(set(ids)) == 2500
    assert sent[0][1].headers is not sent[1][1].headers
    assert queue_json_publish_many(invites, []) == []
    with pytest.raises(PostroomError, match="payloads 5 for queue 'test_invites': give a list"):
        queue_json_publish_many(invites, 5)  # type: ignore[arg-type]


def test_a_blocking_publish_on_a_running_loop_is_refused(invites: Queue[Invite], sent: Sent) -> None:
    async def publish() -> str:
        with pytest.raises(PostroomError, match="await aqueue_json_publish instead"):
            queue_json_publish(invites, Invite("a"))
        with pytest.raises(PostroomError, match="would block the running event loop"):
            queue_json_publish_many(invites, [Invite("a")])
        return await aqueue_json_publish(invites, Invite("a"))

    event_id = asyncio.run(publish())
    assert [message.id for _, message, _ in sent] == [event_id]


def test_around_publish_sees_the_events_and_its_headers_are_checked(
    invites: Queue[Invite], monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    monkeypatch.setenv("POSTROOM_BROKER", f"sqlite:///{tmp_path}/postroom.db")
    calls: list[str] = []

    @middleware.around_publish
    def traced(queue: str, messages: list[Message]) -> Iterator[None]:
        for message in messages:
            message.headers["trace"] = "t1"
        yield
        calls.append(f"{queue} {len(messages)}")

    queue_json_publish_many(invites, [Invite("a"), Invite("b")])
    assert calls == ["test_invites 2"]
    assert [message.headers for message in runtime.broker().peek("test_invites", 5)] == [{"trace": "t1"}] * 2

    values: list[Any] = [None, 2**70, math.nan, ["x"], "r1"]

    @middleware.around_publish
    def adds(queue: str, messages: list[Message]) -> Iterator[None]:
        messages[0].headers["request"] = values.pop(0)
        yield

    for _ in range(4):
        with pytest.raises(PostroomError, match="header 'request' for queue 'test_invites' must be text, a bool or"):
            queue_json_publish(invites, Invite("c"))

    @middleware.around_publish
    def refuses(queue: str, messages: list[Message]) -> Iterator[None]:
        raise OSError("closed")
        yield

    with pytest.raises(OSError, match="closed"):
        queue_json_publish(invites, Invite("c"))
    assert runtime.broker().figures("test_invites").ready == 2
    runtime.broker().close()


def test_eventlet_is_refused(invites: Queue[Invite], monkeypatch: pytest.MonkeyPatch) -> None:
    patcher = SimpleNamespace(is_monkey_patched=lambda name: name == "thread")
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    with pytest.raises(PostroomError, match=r"eventlet has replaced Python's threads.*: use gevent or threads"):
        queue_json_publish(invites, Invite("a"))


def test_at_becomes_a_delay_and_needs_a_time_zone(invites: Queue[Invite], sent: Sent) -> None:
    queue_json_publish(invites, Invite("a@x"), at=datetime.now(UTC) + timedelta(minutes=10))
    queue_json_publish(invites, Invite("a@x"), at=datetime.now(UTC) - timedelta(minutes=10))
    later, now = (delay for _, _, delay in sent)
    assert 590 < later <= 600
    assert now == 0
    with pytest.raises(PostroomError, match="has no time zone: write"):
        queue_json_publish(invites, Invite("a@x"), at=datetime(2030, 1, 1))
    with pytest.raises(PostroomError, match="is not a datetime: for a duration, use delay="):
        queue_json_publish(invites, Invite("a@x"), at="2030-01-01")  # type: ignore[arg-type]
    with pytest.raises(PostroomError, match="give delay= or at=, not both"):
        queue_json_publish(invites, Invite("a@x"), at=datetime.now(UTC), delay=5)


def test_time_limits_are_checked_and_sent_as_headers(invites: Queue[Invite], sent: Sent) -> None:
    ada = Invite("a@x")
    queue_json_publish(invites, ada, timeout=timedelta(minutes=1), hard_timeout=90)
    queue_json_publish_many(invites, [ada], hard_timeout=0.5)
    limits = [message.headers for _, message, _ in sent]
    assert limits == [{"postroom-timeout": 60.0, "postroom-hard-timeout": 90.0}, {"postroom-hard-timeout": 0.5}]
    for wrong in (
        {"timeout": 0},
        {"timeout": "5"},
        {"hard_timeout": float("nan")},
        {"timeout": 2, "hard_timeout": 1},
    ):
        with pytest.raises(PostroomError, match=r"timeout .* for queue 'test_invites'"):
            queue_json_publish(invites, ada, **wrong)


def test_urgent_is_sent_as_a_header_and_refused_with_order_by(invites: Queue[Invite], sent: Sent) -> None:
    queue_json_publish(invites, Invite("a@x"), urgent=True)
    queue_json_publish_many(invites, [Invite("a@x")], urgent=True)
    asyncio.run(aqueue_json_publish(invites, Invite("a@x"), urgent=True))
    assert [message.headers for _, message, _ in sent] == [{h.URGENT: True}] * 3
    ledger = Queue("test_urgent_ledger", Invite, order_by="email")
    with pytest.raises(PostroomError, match="'test_urgent_ledger' has order_by, and an urgent job would overtake"):
        queue_json_publish(ledger, Invite("a@x"), urgent=True)
