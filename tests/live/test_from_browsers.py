"""Tests which events from browsers are accepted, and the responses that the browsers get."""

import asyncio
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from postroom import (
    BatchWorker,
    Bury,
    Drop,
    Queue,
    around_publish,
    assign_queue,
    configure,
    current_event,
    job,
    queue_json_publish,
    queue_json_publish_many,
)
from postroom.base.wire.headers import CANCELS
from postroom.base.wire.message import Message
from postroom.core.runtime import runtime
from postroom.errors import NotPublished, PostroomError
from postroom.live import revoke
from postroom.live.from_browsers import PUBLISHER, RequestRefused
from postroom.live.outcomes import tell_publishers
from postroom.live.token import issue
from postroom.testing.room import Room
from testbed.live_client import LiveClient
from testbed.waiting import TIMEOUT, eventually
from tests.live.conftest import Server, on_sqlite, token

Start = Callable[..., Server]
Answers = tuple[int, str]


@dataclass(frozen=True)
class Note:
    text: str


@pytest.fixture(autouse=True)
def notes() -> Iterator[Queue[Note]]:
    snapshot = runtime.swap(runtime.current().copy())
    Queue("secrets", Note)
    yield Queue("notes", Note, max_attempts=1)
    runtime.swap(snapshot)


def waiting(server: Server, queue: str) -> list[Message]:
    """The events of a queue that may not exist yet."""
    server.broker.declare(queue)
    return server.broker.peek(queue, 10)


def publisher(user: object = 7, lifetime: float = 600) -> str:
    return token(user, lifetime=lifetime, publish=["notes"])


def event(queue: str = "notes", event_id: str = "7:a", payload: object = None, **more: object) -> str:
    text = {"text": "hello"} if payload is None else payload
    return msgspec.json.encode({"queue": queue, "id": event_id, "payload": text, **more}).decode()


async def over_socket(server: Server, token: str, *events: str) -> list[Answers]:
    """The answers to these events, over one WebSocket."""
    answers = []
    async with (
        aiohttp.ClientSession(headers={"Cookie": f"postroom_live={token}"}) as session,
        session.ws_connect(server.url) as socket,
    ):
        for each in events:
            await socket.send_str(each)
            while "status" not in (answer := await socket.receive_json(timeout=TIMEOUT)):
                pass
            answers.append((answer["status"], answer.get("error", "")))
    return answers


async def by_post(server: Server, token: str, *events: str) -> list[Answers]:
    answers = []
    async with aiohttp.ClientSession(headers={"Cookie": f"postroom_live={token}"}) as session:
        for each in events:
            async with session.post(server.url, data=each) as response:
                answer = await response.json()
                assert answer["status"] == response.status
                answers.append((response.status, answer.get("error", "")))
    return answers


both_ways = pytest.mark.parametrize("send", [over_socket, by_post])


@both_ways
def test_an_accepted_event_is_in_its_queue_with_the_name_of_its_user(start: Start, send: Any) -> None:
    server = start()
    again = event(event_id="7:b", payload={"text": "and again"})
    assert asyncio.run(send(server, publisher(), event(), again, again)) == [(202, "")] * 3
    stored_events = [(each.id, each.body, each.headers) for each in server.broker.peek("notes", 10)]
    of_seven = {PUBLISHER: "7"}
    assert stored_events[0] == ("7:a", b'{"text":"hello"}', of_seven)
    assert stored_events[1:] == [("7:b", b'{"text":"and again"}', of_seven)] * 2  # the same id: a worker can tell


REFUSED = {
    "not JSON": ("hello", 400, "this is not an event"),
    "no text": ('{"queue": "notes"}', 400, "this is not an event"),
    "half a character": ('{"queue": "notes", "id": "7:a", "payload": {"text": "\\ud800"}}', 400, ""),
    "a deep hole": (f'{{"queue": "notes", "id": "7:a", "payload": {"[" * 9000}', 400, ""),
    "another type": (event(payload={"text": 5}), 400, "does not match Note"),
    "a queue that is not open": (event("secrets"), 403, "you may not publish to queue 'secrets'"),
    "a queue that does not exist": (event("x" * 200), 403, "you may not publish to queue 'xxx"),
    "another user's id": (event(event_id="8:a"), 403, "you may not use this id"),
    "no user's id": (event(event_id="a"), 403, "you may not use this id"),
    "the id of a user with a similar name": (event(event_id="7:8:a"), 403, "you may not use this id"),
    "a long id": (event(event_id=f"7:{'a' * 37}"), 403, "you may not use this id"),
}


@both_ways
@on_sqlite
def test_a_refused_event_gets_a_reason_and_disturbs_nothing(start: Start, send: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("postroom.live.server.REFUSED_AFTER", 0.0)
    server = start()
    answers = asyncio.run(send(server, publisher(), *(sent for sent, _, _ in REFUSED.values()), event()))
    for (status, reason), (case, (_, wanted, words)) in zip(answers, REFUSED.items(), strict=False):
        assert (status, words in reason) == (wanted, True), (case, status, reason)
    assert answers[-1] == (202, "")
    assert len(server.broker.peek("notes", 10)) == 1
    assert waiting(server, "secrets") == []


@both_ways
def test_a_cancellation_is_in_the_queue_behind_its_event(start: Start, send: Any) -> None:
    server = start()
    assert asyncio.run(send(server, publisher(), event(), event(cancel=True))) == [(202, "")] * 2
    messages = server.broker.peek("notes", 10)
    assert [each.id for each in messages] == ["7:a"] * 2
    assert [CANCELS in each.headers for each in messages] == [False, True]


@both_ways
def test_an_event_of_the_largest_size_is_accepted(start: Start, send: Any) -> None:
    largest = event(payload={"text": "x" * (65_536 - len(event(payload={"text": ""})))})
    assert len(largest) == 65_536
    assert asyncio.run(send(start(), publisher(), largest)) == [(202, "")]


@pytest.mark.medium
@on_sqlite
def test_too_large_an_event_is_refused(start: Start) -> None:
    server = start()
    large = event(payload={"text": "x" * 65_536})

    async def ask() -> None:
        ((status, reason),) = await by_post(server, publisher(), large)
        assert (status, reason) == (413, "an event may have 65,536 bytes")
        headers = {"Cookie": f"postroom_live={publisher()}"}
        async with aiohttp.ClientSession(headers=headers) as session, session.ws_connect(server.url) as socket:
            await socket.send_str(large)
            async with asyncio.timeout(TIMEOUT):
                async for _ in socket:
                    pass
            assert socket.close_code == aiohttp.WSCloseCode.MESSAGE_TOO_BIG

    asyncio.run(ask())
    assert waiting(server, "notes") == []


TOKENS = {
    "none": "",
    "forged": publisher()[:-3] + "abc",
    "of another application": issue("another secret, also of 32 characters", 7, ["all"], publish=["notes"]),
    "expired": publisher(lifetime=-1),
}


@pytest.mark.medium
@pytest.mark.parametrize("case", TOKENS)
@on_sqlite
def test_without_a_valid_token_nothing_is_published(start: Start, case: str) -> None:
    server = start()
    ((status, _),) = asyncio.run(by_post(server, TOKENS[case], event()))
    assert status == 401
    assert waiting(server, "notes") == []


@pytest.mark.medium
@on_sqlite
def test_a_token_that_opens_no_queue_and_one_that_was_revoked(start: Start) -> None:
    server = start()
    assert asyncio.run(by_post(server, token(), event()))[0][0] == 403
    old = publisher()
    revoke(7)

    async def refused() -> None:
        async with asyncio.timeout(TIMEOUT):
            while (await by_post(server, old, event(event_id="7:late")))[0][0] != 410:
                pass

    asyncio.run(refused())


async def from_page(server: Server, origin: str, body: str) -> aiohttp.ClientResponse:
    """The answer to an event that a page of this origin publishes, with the user's cookie."""
    headers = {"Cookie": f"postroom_live={publisher()}", "Origin": origin}
    async with aiohttp.ClientSession(headers=headers) as session, session.post(server.url, data=body) as answer:
        return answer


@pytest.mark.medium
@on_sqlite
def test_pages_of_other_sites_cannot_publish(start: Start) -> None:
    server = start()

    assert asyncio.run(from_page(server, "https://evil.example.com", event())).status == 403
    assert waiting(server, "notes") == []


@pytest.mark.medium
@on_sqlite
def test_a_page_of_another_port_can_read_why_its_event_is_refused(start: Start) -> None:
    server = start()

    answer = asyncio.run(from_page(server, "http://127.0.0.1:5", event("secrets")))
    assert answer.status == 403
    assert answer.headers["Access-Control-Allow-Origin"] == "http://127.0.0.1:5"


@both_ways
@on_sqlite
def test_only_the_client_that_publishes_too_often_is_asked_to_wait(start: Start, send: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("postroom.live.server.REFUSED_AFTER", 0.0)
    monkeypatch.setattr("postroom.live.from_browsers.EVENTS_AT_ONCE", 3)
    monkeypatch.setattr("postroom.live.from_browsers.EVENTS_EACH_SECOND", 0.01)  # however slowly the test sends
    server = start()
    answers = asyncio.run(send(server, publisher(), *[event()] * 8))
    assert answers[:3] == [(202, "")] * 3
    assert answers[3:] == [(429, "a user may publish 0.01 events a second: send it again later")] * 5
    assert asyncio.run(send(server, publisher(8), event(event_id="8:a"))) == [(202, "")]


@pytest.mark.medium
def test_a_client_sends_again_until_the_broker_has_it(start: Start, tmp_path: Path) -> None:
    configure(broker=f"sqlite:///{tmp_path}/postroom.db", publish_timeout=0.2)
    server = start()
    if "sqlite" not in server.broker.url:
        pytest.skip("this is about the server")

    async def ask() -> None:
        with closing(sqlite3.connect(tmp_path / "postroom.db", isolation_level=None)) as database:
            async with LiveClient(server.url, publisher()) as client:
                database.execute("BEGIN IMMEDIATE")
                publishing = asyncio.create_task(client.publish("notes", {"text": "hello"}, "7:a"))
                await asyncio.sleep(0.5)  # longer than a publish may take
                assert not publishing.done()
                database.execute("ROLLBACK")
                await asyncio.wait_for(publishing, TIMEOUT)
                with pytest.raises(RequestRefused, match="you may not publish"):
                    await client.publish("secrets", {"text": "hello"}, "7:b")

    asyncio.run(ask())
    assert {each.id for each in server.broker.peek("notes", 10)} == {"7:a"}


def test_tokens_for_publishing_need_a_user_with_a_short_id() -> None:
    for user in ("", "x" * 100, "two words"):
        with pytest.raises(PostroomError):
            publisher(user)


# What became of them


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch, postroom: Room) -> Callable[[], list[tuple[str, str, str]]]:
    """What user 7 was told: the event's id, its state and the reason."""
    tell_publishers()

    def told() -> list[tuple[str, str, str]]:
        assert postroom.live_events() == []  # only the application's own are there
        assert {each.user for each in postroom.outcomes()} <= {"7"}
        return [(each.id, each.state, each.reason) for each in postroom.outcomes()]

    return told


def test_publishers_hear_their_own_id_from_a_shared_queue(postroom: Room, told: Any) -> None:
    job("star", queue="github")(lambda: None)
    queue_json_publish("star", {}, event_id="7:first", headers={PUBLISHER: "7"})
    postroom.drain()
    assert told() == [("7:first", "done", "")]


def test_publishers_hear_what_became_of_their_events(notes: Queue[Note], postroom: Room, told: Any) -> None:
    @assign_queue(notes)
    def read(note: Note) -> None:
        assert current_event().headers[PUBLISHER] == "7"
        if note.text == "no":
            raise Drop("You may not write here.")
        if note.text == "never":
            raise Bury("the password is secret")
        if note.text == "oops":
            raise ValueError("so is this")

    for text in ("yes", "no", "never", "oops"):
        queue_json_publish(notes, Note(text), event_id=f"7:{text}", headers={PUBLISHER: "7"})
    postroom.drain(raises=False)
    assert sorted(told()) == [
        ("7:never", "failed", ""),
        ("7:no", "failed", "You may not write here."),
        ("7:oops", "failed", ""),
        ("7:yes", "done", ""),
    ]


def test_events_of_the_application_itself_tell_nobody(notes: Queue[Note], postroom: Room, told: Any) -> None:
    assign_queue(notes)(lambda note: None)
    queue_json_publish(notes, Note("hello"))
    postroom.drain()
    assert told() == []


def test_each_event_of_a_batch_is_reported(notes: Queue[Note], postroom: Room, told: Any) -> None:
    @assign_queue(notes)
    class Read(BatchWorker[Note]):
        def consume_batch(self, events: list[Note]) -> None:
            if Note("3") in events:
                raise Drop("no")

    texts = [Note(str(number)) for number in range(6)]
    queue_json_publish_many(notes, texts, headers={PUBLISHER: "7"})
    postroom.drain()
    assert sorted((state, reason) for _, state, reason in told()) == [("done", "")] * 5 + [("failed", "no")]


def test_publishers_hear_the_outcome_of_an_async_handler(notes: Queue[Note], postroom: Room, told: Any) -> None:
    @assign_queue(notes)
    async def read(note: Note) -> None:
        await asyncio.sleep(0)

    queue_json_publish(notes, Note("hello"), event_id="7:a", headers={PUBLISHER: "7"})
    postroom.drain()
    eventually(told)
    assert told() == [("7:a", "done", "")]


def test_the_outcome_of_an_async_worker_is_sent_inside_the_transaction(notes: Queue[Note], postroom: Room) -> None:
    outcomes: list[int] = []

    @contextmanager
    def inside() -> Iterator[None]:
        outcomes.append(len(postroom.outcomes()))
        yield
        outcomes.append(len(postroom.outcomes()))

    @assign_queue(notes)
    async def read(note: Note) -> None:
        await asyncio.sleep(0)

    tell_publishers(inside)
    queue_json_publish(notes, Note("hello"), event_id="7:a", headers={PUBLISHER: "7"})
    postroom.drain()
    eventually(lambda: outcomes == [0, 1])


def test_a_worker_does_not_run_again_because_its_user_cannot_be_notified(
    notes: Queue[Note], postroom: Room, told: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    read: list[Note] = []
    assign_queue(notes)(lambda note: read.append(note))
    queue_json_publish(notes, Note("hello"), event_id="7:a", headers={PUBLISHER: "7"})

    @around_publish
    def refuse(*_: object) -> Iterator[None]:
        raise NotPublished("the broker is away")
        yield

    postroom.drain()
    assert read == [Note("hello")]
    assert "users were not told that their jobs are done (7:a)" in caplog.text
    assert "Reason: the broker is away" in caplog.text
