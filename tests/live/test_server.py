"""The live server as its clients see it, with every way to connect."""

import asyncio
import time
from collections.abc import Callable
from decimal import Decimal
from types import SimpleNamespace
from uuid import UUID

import aiohttp
import pytest

from postroom import asend_event
from postroom.base.wire.message import Message, new_id
from postroom.core.publish.publish import deliver
from postroom.core.runtime import runtime
from postroom.live import revoke
from postroom.live.send import REVOKED, revoke_session
from postroom.live.token import issue
from testbed.live_client import LiveClient, Reload, Transport, Unauthorized
from testbed.waiting import TIMEOUT, eventually
from tests.live.client_reads import TRANSPORTS, position, take
from tests.live.conftest import ALLOWED_ORIGIN, SECRET, Server, on_sqlite, token
from tests.live.http_status import status

Start = Callable[..., Server]
each_transport_and_rabbitmq = pytest.mark.parametrize(
    ("broker_url", "transport"),
    [
        *(("sqlite", transport) for transport in TRANSPORTS),
        pytest.param("rabbitmq", "websocket", marks=pytest.mark.rabbitmq),
    ],
    indirect=["broker_url"],
)


@pytest.mark.medium
@each_transport_and_rabbitmq
def test_events_arrive_in_order_also_those_sent_while_away_and_by_another_server(
    start: Start, transport: Transport
) -> None:
    one, other = start(), start()

    async def listen() -> None:
        since = await position(one)
        async with LiveClient(one.url, token(), since, transport) as client:
            sending = asyncio.create_task(send(range(20)))
            assert await take(client, 20) == list(range(20))
            await sending
        await send(range(20, 30))
        async with LiveClient(other.url, token(), client.position, transport) as client:
            assert await take(client, 10) == list(range(20, 30))

    async def send(numbers: range) -> None:
        for number in numbers:
            await asend_event(number, to=["all", "user:7"])
            await asend_event("not for this user", to="user:8")

    asyncio.run(listen())


@on_sqlite
def test_an_event_source_needs_no_postroom_script(start: Start) -> None:
    """As the HTML standard has it: the cookie, Accept, and Last-Event-ID after an interruption."""
    server = start()

    async def listen() -> None:
        headers = {"Accept": "text/event-stream", "Cookie": f"postroom_live={token()}"}
        async with aiohttp.ClientSession(headers=headers) as session:
            async with session.get(server.url) as stream:
                assert stream.content_type == "text/event-stream"
                await asend_event({"n": 1}, to="all")
                last = await until(stream, b'data: {"n":1}\n')
            await asend_event({"n": 2}, to="all")
            async with session.get(server.url, headers={"Last-Event-ID": last}) as stream:
                assert await until(stream, b'data: {"n":2}\n') != last

    async def until(stream: aiohttp.ClientResponse, line: bytes) -> str:
        """The id of the message with this line."""
        latest = ""
        async with asyncio.timeout(TIMEOUT):
            async for each in stream.content:
                if each.startswith(b"id: "):
                    latest = each[4:-1].decode()
                assert not each.startswith(b"data: ") or each == line
                if each == line:
                    return latest
        raise AssertionError("the stream has ended")

    asyncio.run(listen())


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_a_client_with_an_unknown_position_is_told_to_reload_and_continues(
    start: Start, transport: Transport
) -> None:
    server = start()

    async def listen() -> None:
        async with LiveClient(server.url, token(), "unknown", transport) as client:
            with pytest.raises(Reload):
                await take(client, 1)
            await asend_event("later", to="all")
            assert await take(client, 1) == ["later"]

    asyncio.run(listen())


@pytest.mark.medium
@each_transport_and_rabbitmq
def test_revoked_the_old_token_is_void_and_with_a_new_one_nothing_is_missed(
    start: Start, transport: Transport
) -> None:
    server = start()

    async def listen() -> None:
        old = token()
        async with (
            LiveClient(server.url, old, await position(server), transport) as stubborn,
            LiveClient(server.url, token, await position(server), transport) as client,
        ):
            refused = asyncio.create_task(take(stubborn, 2))
            taking = asyncio.create_task(take(client, 2))
            await asend_event("before", to="all")
            await asyncio.to_thread(revoke, 7)
            with pytest.raises(Unauthorized):
                await refused
            await asend_event("after", to="all")
            assert await taking == ["before", "after"]
        later = start()  # a server that was not there knows of it too
        async with LiveClient(later.url, old, "", transport) as stubborn:
            with pytest.raises(Unauthorized):
                await take(stubborn, 1)

    asyncio.run(listen())


@pytest.mark.medium
def test_a_revocation_that_was_committed_late_is_known_after_a_restart(start: Start) -> None:
    """The token was issued after the call of ``revoke``, but for the old rights: its transaction was still open."""
    now = time.time()
    void = issue(SECRET, 7, ["all"], since=now - 300)
    deliver(REVOKED, [Message(new_id(), b'"7"', {}, now - 600)], 0)  # as the relay does
    server = start()

    async def listen() -> None:
        async with LiveClient(server.url, void, "") as client:
            with pytest.raises(Unauthorized):
                await take(client, 1)

    asyncio.run(listen())


def test_a_token_that_is_newer_than_a_revocation_is_valid_on_a_server_that_starts_later(start: Start) -> None:
    revocation = Message(new_id(), b'"7"', {}, time.time())
    deliver(REVOKED, [revocation], 0)
    fresh = token()
    deliver(REVOKED, [revocation], 0)  # an outbox may publish twice
    revoke(8)
    server = start()

    async def listen() -> None:
        async with LiveClient(server.url, fresh, await position(server)) as client:
            await asend_event("hello", to="all")
            assert await take(client, 1) == ["hello"]

    asyncio.run(listen())


@pytest.mark.slow
@pytest.mark.parametrize("end", [revoke, lambda user: revoke_session(user, "laptop")], ids=["user", "session"])
@on_sqlite
def test_a_user_object_is_revoked_by_its_id(start: Start, end: Callable[[object], None]) -> None:
    users = {
        "1": SimpleNamespace(pk=1, id=9),
        "2": SimpleNamespace(id=2, username="bob"),
        "3": SimpleNamespace(get_id=lambda: "3"),
        "4": Decimal(4),
        "namespace(id=6)": SimpleNamespace(id=6),  # as page.token names it
        "namespace(number=8)": SimpleNamespace(number=8),
        "ada": {"username": "ada"},
        str(UUID(int=5)): UUID(int=5),
    }
    tokens = [issue(SECRET, name, ["all"], session="laptop") for name in users]
    for user in users.values():
        end(user)
    server = start()

    async def listen() -> None:
        for revoked in tokens:
            async with LiveClient(server.url, revoked, "") as client:
                with pytest.raises(Unauthorized):
                    await take(client, 1)

    asyncio.run(listen())


@pytest.mark.parametrize("user", [SimpleNamespace(id=6, password="hushhush"), {"number": 6, "password": "hushhush"}])
def test_a_revocation_keeps_the_fields_of_a_user_out_of_the_stream(broker_url: str, user: object) -> None:
    first = runtime.broker().newest(REVOKED).offset
    revoke(user)
    revoke_session(user, "laptop")
    revoke(Decimal(4))  # an id of any type stays readable for live servers of earlier releases

    async def read() -> bytes:
        reader, bodies = await asyncio.to_thread(runtime.broker().reader, REVOKED, first), b""
        async with asyncio.timeout(TIMEOUT):
            while not bodies.endswith(b'"4"'):
                bodies += b"".join(entry.message.body for entry in await reader.read())
        await reader.close()
        return bodies

    assert b"hushhush" not in asyncio.run(read())


@on_sqlite
def test_the_end_of_a_session_leaves_the_users_other_sessions_connected(start: Start) -> None:
    laptop, phone = (issue(SECRET, 7, ["all"], session=session) for session in ("laptop", "phone"))
    server = start()

    async def listen() -> None:
        since = await position(server)
        async with LiveClient(server.url, laptop, since) as ended, LiveClient(server.url, phone, since) as other:
            refused, taking = asyncio.create_task(take(ended, 2)), asyncio.create_task(take(other, 2))
            await asend_event("before", to="all")
            await asyncio.to_thread(revoke_session, 7, "laptop")
            with pytest.raises(Unauthorized):
                await refused
            await asend_event("after", to="all")
            assert await taking == ["before", "after"]

    asyncio.run(listen())


@pytest.mark.slow
@pytest.mark.parametrize("transport", TRANSPORTS)
@on_sqlite
def test_revoked_while_it_waits_for_a_position_a_client_gets_nothing(start: Start, transport: Transport) -> None:
    server = start()

    async def listen() -> None:
        number = int((await position(server)).partition("-")[0])
        async with LiveClient(server.url, token(), f"{number + 2}-00000000", transport) as client:
            taking = asyncio.create_task(take(client, 1))
            await asyncio.sleep(1)  # it has connected, and waits for this server to reach that position
            await asyncio.to_thread(revoke, 7)
            await asyncio.sleep(0.5)
            for _ in range(3):
                await asend_event("secret", to="all")
            with pytest.raises(Unauthorized):
                await taking

    asyncio.run(listen())


REFUSED = {
    "no token": ({}, 401),
    "forged": ({"Cookie": f"postroom_live={token()[:-3]}abc"}, 401),
    "expired": ({"Cookie": f"postroom_live={token(lifetime=-1)}"}, 401),
    "another site's page": ({"Cookie": f"postroom_live={token()}", "Origin": "https://evil.example.com"}, 403),
    "a page whose address is none": ({"Cookie": f"postroom_live={token()}", "Origin": "http://["}, 403),
    "a page without an address": ({"Cookie": f"postroom_live={token()}", "Origin": "null"}, 403),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", REFUSED)
@on_sqlite
def test_an_unauthorised_client_is_refused_on_every_transport(start: Start, case: str) -> None:
    server = start()
    headers, status = REFUSED[case]

    async def ask() -> None:
        async with aiohttp.ClientSession(headers=headers) as session:
            for accept in ("text/event-stream", "application/json"):
                async with session.get(server.url, headers={"Accept": accept}) as answer:
                    assert answer.status == status
                    assert "Access-Control-Allow-Origin" not in answer.headers
            async with session.ws_connect(server.url) as socket:
                assert (await socket.receive(TIMEOUT)).type is aiohttp.WSMsgType.CLOSE
                assert socket.close_code == 4000 + status

    asyncio.run(ask())


@on_sqlite
def test_a_proxy_password_is_not_taken_for_a_token(start: Start) -> None:
    server = start()

    async def ask() -> None:
        headers = {"Cookie": f"postroom_live={token()}", "Authorization": "Basic YTpi"}
        async with aiohttp.ClientSession(headers=headers) as session, session.get(server.url) as answer:
            assert answer.status == 200

    asyncio.run(ask())


@pytest.mark.parametrize("origin", [ALLOWED_ORIGIN, "http://127.0.0.1:8000"])
@on_sqlite
def test_pages_of_the_same_host_and_of_allowed_sites_may_connect(start: Start, origin: str) -> None:
    server = start()

    async def ask() -> None:
        headers = {"Cookie": f"postroom_live={token()}", "Origin": origin}
        async with aiohttp.ClientSession(headers=headers) as session, session.get(server.url) as answer:
            assert answer.status == 200
            assert answer.headers["Access-Control-Allow-Origin"] == origin
            assert answer.headers["Access-Control-Allow-Credentials"] == "true"

    asyncio.run(ask())


@pytest.mark.slow
@on_sqlite
def test_a_client_that_sends_or_connects_too_much_is_stopped(start: Start) -> None:
    server = start()

    async def ask() -> None:
        headers = {"Authorization": f"Bearer {token()}"}
        async with aiohttp.ClientSession(headers=headers) as session:
            async with session.ws_connect(server.url) as socket:
                await socket.send_str("x" * 5000)
                async with asyncio.timeout(TIMEOUT):
                    async for _ in socket:
                        pass
                assert socket.close_code in (1003, 1009)
            answers = await asyncio.gather(*(session.get(server.url) for _ in range(80)))
            assert {answer.status for answer in answers} == {200, 429}
            own = {"Authorization": f"Bearer {token(8)}", "Accept": "text/event-stream"}
            answers = await asyncio.gather(*(session.get(server.url, headers=own) for _ in range(80)))
            assert {answer.status for answer in answers} == {200}  # any other one ends an EventSource for good
            async with session.get(server.url, headers={"X": "y" * 20_000}) as answer:
                assert answer.status == 400

    asyncio.run(ask())


@pytest.mark.medium
@on_sqlite
def test_a_client_that_does_not_read_is_dropped_and_others_do_not_notice(start: Start) -> None:
    server = start()

    async def listen() -> None:
        lazy_reader, lazy_writer = await asyncio.open_connection("127.0.0.1", server.port, limit=1024)
        head = (
            f"GET /live/ HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\nAuthorization: Bearer {token()}\r\n\r\n"
        )
        lazy_writer.write(head.encode())
        await lazy_reader.readline()
        async with LiveClient(server.url, token(), await position(server)) as client:
            taking = asyncio.create_task(take(client, 300))
            for number in range(300):
                await asend_event([number, "x" * 60_000], to="all")
            assert [event[0] for event in await taking] == list(range(300))
        async with aiohttp.ClientSession() as session, session.get(f"{server.url}health") as answer:
            assert (await answer.json())["too_slow"] >= 1  # on a busy machine the other one too, which then resumes
        lazy_writer.close()

    asyncio.run(listen())


@on_sqlite
def test_a_client_that_only_sends_pings_is_dropped_and_others_do_not_notice(start: Start) -> None:
    server = start()

    async def listen() -> None:
        _, writer = await asyncio.open_connection("127.0.0.1", server.port)
        upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        key = "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
        writer.write(
            f"GET /live/ HTTP/1.1\r\nHost: x\r\n{upgrade}{key}Authorization: Bearer {token()}\r\n\r\n".encode()
        )

        async def flood() -> None:
            while True:
                writer.write(b"\x89\x80\0\0\0\0" * 1000)
                await writer.drain()

        flooding = asyncio.create_task(flood())
        async with LiveClient(server.url, token(8), await position(server)) as client:
            await asend_event("still here", to="all")
            assert await take(client, 1) == ["still here"]
        async with asyncio.timeout(TIMEOUT):
            with pytest.raises(ConnectionError):
                await flooding

    asyncio.run(listen())


@each_transport_and_rabbitmq
def test_a_client_that_missed_many_events_gets_all_in_order(start: Start, transport: Transport) -> None:
    server = start()

    async def listen() -> None:
        since = await position(server)
        for number in range(12):
            await asend_event([number, "x" * 30_000], to=["all", "user:7"])
        async with LiveClient(server.url, token(), since, transport) as client:
            assert [event[0] for event in await take(client, 12)] == list(range(12))

    asyncio.run(listen())


def test_polls_leave_no_gap_if_more_was_missed_than_fits_into_one_answer(start: Start) -> None:
    server = start()

    async def listen() -> list[int]:
        since, numbers = await position(server), []
        for number in range(12):
            await asend_event([number, "x" * 30_000], to="all")
        async with LiveClient(server.url, token(), since) as client:
            await take(client, 12)  # the server has them all
        async with LiveClient(server.url, token(), since, "poll") as client, asyncio.timeout(TIMEOUT):
            async for number, _ in client:
                numbers.append(number)
                if number == 0:
                    await asend_event([12, "the last"], to="all")
                elif number == 12:
                    break
        return numbers

    assert asyncio.run(listen()) == list(range(13))


@pytest.mark.slow
@on_sqlite
def test_a_client_that_polls_is_not_refused_where_events_never_end(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postroom.live.hub.CONNECTIONS_AT_ONCE", 10)
    server = start()

    async def listen() -> None:
        async def send() -> None:
            while True:
                await asend_event("x", to="all")
                await asyncio.sleep(0.02)  # a poll waits longer for further events

        sending = asyncio.create_task(send())
        since = await position(server)
        async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {token()}"}) as session:
            for _ in range(20):
                async with session.get(server.url, params={"since": since}) as answer:
                    assert answer.status == 200
                    since = (await answer.json())["id"]
        sending.cancel()

    asyncio.run(listen())


@on_sqlite
def test_a_poll_without_events_is_answered(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postroom.live.hub.KEEP_ALIVE", 0.1)
    server = start()

    async def poll() -> None:
        since = await position(server)
        async with (
            aiohttp.ClientSession(headers={"Postroom-Token": token()}) as session,
            session.get(server.url, params={"since": since}) as answer,
        ):
            assert await answer.json() == {"id": since, "events": []}

    asyncio.run(poll())


@pytest.mark.medium
def test_a_revocation_that_is_not_utf_8_is_skipped(start: Start) -> None:
    server, revoked = start(), token()
    server.broker.publish(REVOKED, [Message(new_id(), b'"\xff"', {}, time.time())], 0, TIMEOUT)
    revoke(7)
    eventually(lambda: status(server, revoked) == 410)
