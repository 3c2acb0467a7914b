"""The live server: reads the stream of events and pushes them to browsers.

It keeps no state of its own. Any number of servers read the same stream, and a client may reconnect to any of them.
One address serves all: a WebSocket, a stream of server-sent events for ``EventSource``, or, for networks that allow
neither, long polling with plain requests. Clients publish over the WebSocket, or with a POST.
"""

import asyncio
import itertools
import logging
import random
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec
from aiohttp import WSCloseCode, WSMsgType, web

from postroom.brokers.base import Broker, Entry, StreamChanged, StreamReader
from postroom.errors import BrokerError
from postroom.policy.retry import backoff

from . import from_browsers, presence
from .connections import TOKEN_EXPIRED, TOKEN_REVOKED, Client, Clients, Kind, encode, frame, message
from .from_browsers import Refused
from .rate_limit import RateLimit
from .revocations import Revocations
from .send import EVENTS
from .token import COOKIE, BadToken, Claims, check
from .window import REPEATS_WITHIN, Ahead, StreamEvent, Window

log = logging.getLogger("postroom.live")

KEEP_ALIVE: Final = 25.0  # seconds; proxies close what is silent for 60
READ_BACK: Final = 20_000  # entries that clients can resume from right after a start
FILLED_WITHIN: Final = 60.0  # seconds; it takes 1 to 3
MAX_BACKOFF: Final = 4.0  # seconds between attempts to reach the broker
SENT_TOGETHER: Final = 50  # events
AHEAD: Final = 5.0  # seconds that a client waits for this server to catch up with another one
BROKER_TIMEOUT: Final = 10.0  # seconds without the broker, after which clients should try another server
STARTS: Final = 5.0  # seconds; then clients can connect, but must wait for the broker
MAX_PER_USER: Final = 50  # connections
CONNECTIONS_EACH_SECOND: Final = 2  # connections or polls of a user, in the long run
CONNECTIONS_AT_ONCE: Final = 60  # the same, of a user who has made none for a while
FINE: Final = 120.0  # connections that a user may not make after a flood of pings: a minute
SLOWEST_READ: Final = 20.0  # seconds for a piece of what was missed
TOGETHER: Final = 0.05  # seconds that a poll's answer waits for further events
REFUSED_AFTER: Final = 1.0  # seconds: whoever floods the server with bad requests waits for each
MAX_RAPID_PINGS: Final = 20  # pings of a connection within a second after another: a flood would stop this server
SEND_BUFFER: Final = 131_072  # bytes sent to a client that has not read them; Linux doubles it
RECONNECT: Final = b"retry: 2000\n\n"
"""Tells an ``EventSource`` to reconnect 2 seconds after its stream ends. It never does if the status is not 200."""
MAX_RECEIVED: Final = 4096  # bytes of a message from a client that may not publish

STATUSES: Final = {TOKEN_EXPIRED: 401, TOKEN_REVOKED: 410}
"""The status for each reason to disconnect; 503 for all others. After 401 and 410 a client needs a new token."""


class LiveServer:
    """Reads from ``broker`` and serves browsers. ``secret`` signs their tokens. ``origins``: sites whose pages may
    connect, such as ``https://example.com``, beside those on the server's own host name."""

    def __init__(self, broker: Broker, secret: str, origins: Sequence[str] = ()) -> None:
        self._broker = broker
        self._secret = secret
        self._origins = origins
        self._clients = Clients()
        self._window = Window()
        self._reader: StreamReader | None = None
        self._filled = False
        self._revocations = Revocations(broker, self._newest, self._close_void)
        self._connecting = RateLimit(CONNECTIONS_AT_ONCE, CONNECTIONS_EACH_SECOND, FINE)
        self._publishing = RateLimit(from_browsers.EVENTS_AT_ONCE, from_browsers.EVENTS_EACH_SECOND)

    async def run(self, host: str, port: int, ready: Callable[[], None] = lambda: None) -> None:
        """Serves at this address until cancelled; calls ``ready`` once clients can connect. Raises BrokerError for a
        permanent error, and OSError if the port cannot be used."""
        filling = asyncio.gather(self._fill(), self._revocations.read())
        # Without an application and its router a request costs a fifth less.
        server = web.Server(self._serve, access_log=None, handler_cancellation=True, read_bufsize=MAX_RECEIVED)
        runner = web.ServerRunner(server, shutdown_timeout=2.0)
        await runner.setup()
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.shield(filling), STARTS)
            for listening in _listen(host, port):
                await web.SockSite(runner, listening, backlog=4096).start()
            _, reader = await filling
            self._filled = True
            ready()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow())
                tasks.create_task(self._revocations.follow(reader))
                tasks.create_task(self._clients.keep_alive(KEEP_ALIVE, lambda: self._window.position))
                tasks.create_task(self._watch())
                tasks.create_task(presence.report(lambda: self._clients.by_user))
        finally:
            filling.cancel()
            for client in self._clients.all():
                client.close("this server stops")
            await runner.cleanup()
            if self._reader is not None:
                await self._reader.close()

    # The stream

    async def _fill(self) -> None:
        """Reads the newest part of the stream into a new window, until that succeeds."""
        while True:
            newest = await self._newest(EVENTS)
            start = max(0, newest.offset - READ_BACK - REPEATS_WITHIN)
            reader = await asyncio.to_thread(self._broker.reader, EVENTS, start)
            try:
                # A stream that is replaced just now may never reach this offset.
                async with asyncio.timeout(FILLED_WITHIN):
                    window = await _read_window(reader, start, newest.offset)
            except (StreamChanged, TimeoutError) as error:
                log.warning("the stream of live events cannot be read (%s); trying again until it succeeds", error)
                await reader.close()
                continue
            if self._reader is not None:
                await self._reader.close()
            self._reader, self._window = reader, window
            return

    async def _newest(self, stream: str) -> Entry:
        """Returns a stream's newest entry, retrying until the broker answers. At startup, raises permanent errors."""
        for failures in itertools.count(1):
            try:
                return await asyncio.to_thread(self._broker.newest, stream)
            except BrokerError as error:
                if error.permanent and self._reader is None:
                    raise
                log.warning("%s; trying again until it succeeds", error)
                await asyncio.sleep(backoff(failures, 0.5, random.random(), MAX_BACKOFF))
        raise AssertionError

    async def _follow(self) -> None:
        while True:
            assert self._reader is not None
            try:
                entries = await self._reader.read()
            except StreamChanged as error:
                log.warning("%s: all pages are told to reload", error)
                await self._fill()
                self._send_reload()
                continue
            for start in range(0, len(entries), SENT_TOGETHER):
                added = [self._window.add(entry) for entry in entries[start : start + SENT_TOGETHER]]
                self._clients.send(event for event in added if event is not None)
                await asyncio.sleep(0)  # others have their turn

    def _send_reload(self) -> None:
        for client in self._clients.all():
            if client.kind is Kind.POLL:
                client.close("")
            else:
                client.transport.write(encode(client.kind, self._window.position, "reload", b"true"))

    def _close_void(self) -> None:
        for client in self._clients.all():
            if reason := self._revocations.void(client.claims):
                client.close(reason)

    @property
    def _broker_lost(self) -> bool:
        """Whether the broker has never answered, or has been unavailable for so long that clients should move on."""
        if not self._filled or self._reader is None:
            return True
        lost = self._reader.lost_since
        return lost is not None and time.monotonic() - lost > BROKER_TIMEOUT

    async def _watch(self) -> None:
        """Disconnects all clients while the broker is unavailable."""
        while True:
            await asyncio.sleep(1.0)
            if self._broker_lost:
                for client in self._clients.all():
                    client.close("this server has lost the broker")

    # Requests

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        last = request.path.rpartition("/")[2]
        posted = request.method == "POST" and not last
        if request.method != "GET" and not posted:
            return web.Response(status=405, headers={"Allow": "GET" if last else "GET, POST"})
        if last == "health":
            return self._health()
        if last == "live.js":
            return web.FileResponse(MODULE, headers={"Cache-Control": "max-age=300", **ANY_ORIGIN})
        if last:
            return web.Response(status=404)
        upgrade = request.headers.get("Upgrade", "").lower() == "websocket"
        streams = not upgrade and not posted and "text/event-stream" in request.headers.get("Accept", "")
        headers: dict[str, str] = {}
        try:
            headers = self._headers(request)
            claims = self._claims(request)
            position = request.headers.get("Last-Event-ID") or request.query.get("since", "")
            if self._broker_lost and not streams:
                raise Refused(503, "this server has lost the broker")
            if posted:
                await self._publish(claims, await _body(request))
                return web.json_response({"status": 202}, status=202, headers=headers)
            self._may_connect(claims)
            if upgrade:
                return await self._socket(request, claims, position)
            if streams:
                return await self._stream(request, claims, position, headers)
            return await self._poll(request, claims, position, headers)
        except Refused as refused:
            if refused.status != 503:
                await asyncio.sleep(REFUSED_AFTER)
            if upgrade and refused.status != 429:  # who asks too often gets the cheapest answer
                response = web.WebSocketResponse(compress=False, max_msg_size=MAX_RECEIVED, timeout=0.0)
                await response.prepare(request)
                await response.close(code=4000 + refused.status, message=str(refused).encode())
                return response
            if streams and refused.status == 429:
                return web.Response(body=RECONNECT, content_type="text/event-stream", headers=headers)
            said = {"status": refused.status, "error": str(refused)}
            answer = web.json_response(said, status=refused.status, headers={**headers, "Retry-After": "2"})
            if upgrade:
                answer.force_close()
            return answer

    def _health(self) -> web.Response:
        figures = {
            "clients": len(self._clients),
            "position": self._window.position,
            "too_slow": self._clients.dropped,
        }
        return web.json_response(figures, status=503 if self._broker_lost else 200)

    def _headers(self, request: web.BaseRequest) -> dict[str, str]:
        """Returns the response headers, including CORS. Raises Refused if the page's origin is not allowed: browsers
        send the cookie with requests from any page."""
        common = {"Cache-Control": "no-store", "X-Accel-Buffering": "no", "Vary": "Origin"}
        origin = request.headers.get("Origin")
        if origin is None:
            return common
        site = _host(origin)  # none for "null", which pages in a sandbox send
        if not site or (site != _host(f"//{request.host}") and origin not in self._origins):
            raise Refused(403, f"pages of {origin[:200]} may not connect: add it to the setting live_origins")
        return {**common, "Access-Control-Allow-Origin": origin, "Access-Control-Allow-Credentials": "true"}

    def _claims(self, request: web.BaseRequest) -> Claims:
        """Returns the claims of the request's token. Raises Refused."""
        kind, _, bearer = request.headers.get("Authorization", "").partition(" ")
        token = bearer if kind == "Bearer" else request.cookies.get(COOKIE, "")  # else it is for a proxy
        try:
            claims = check(self._secret, token)
        except BadToken as error:
            raise Refused(401, str(error)) from None
        if reason := self._revocations.void(claims):
            raise Refused(STATUSES[reason], reason)
        return claims

    def _may_connect(self, claims: Claims) -> None:
        """Raises Refused if the user has too many connections, or connects too often."""
        if not claims.user:  # nobody in particular: the proxy in front limits by address
            return
        if len(self._clients.by_user.get(claims.user, ())) >= MAX_PER_USER:
            raise Refused(429, f"a user may have {MAX_PER_USER} connections")
        if not self._connecting.take(claims.user):
            raise Refused(429, f"a user may connect {CONNECTIONS_EACH_SECOND} times a second")

    async def _publish(self, claims: Claims, data: str | bytes) -> None:
        """Publishes what a client sent. Raises Refused."""
        if not self._publishing.take(claims.user):
            raise Refused(
                429, f"a user may publish {from_browsers.EVENTS_EACH_SECOND} events a second: send it again later"
            )
        await from_browsers.publish(claims, data)

    async def _missed(self, position: str, audiences: Sequence[str]) -> list[StreamEvent] | None:
        """Returns the next events after ``position``; None if this server cannot resume from there. Nothing is
        awaited after reading the window, so a client that starts to listen after an empty result misses no event."""
        until = time.monotonic() + AHEAD
        while position:
            try:
                return self._window.since(position, audiences)
            except Ahead:
                if time.monotonic() > until:
                    return None
            await asyncio.sleep(0.02)
        return []

    async def _socket(self, request: web.BaseRequest, claims: Claims, position: str) -> web.WebSocketResponse:
        most = from_browsers.MAX_BYTES + 1 if claims.queues else MAX_RECEIVED  # aiohttp refuses the size itself
        response = web.WebSocketResponse(compress=False, autoping=False, max_msg_size=most, timeout=2.0)
        await response.prepare(request)
        async with self._connected(Kind.SOCKET, request, claims) as client:
            await self._catch_up(client, position)
            receiving = asyncio.create_task(self._receive(response, client))
            receiving.add_done_callback(lambda _: client.close(""))
            await client.closed
            with suppress(ConnectionError):  # it was closed just then
                if receiving.done() and await receiving:
                    self._connecting.punish(claims.user)
                    client.transport.abort()
            receiving.cancel()
        reason = client.closed.result()
        if reason and not client.transport.is_closing():
            await response.close(code=4000 + STATUSES.get(reason, 503), message=reason.encode())
        return response

    async def _receive(self, response: web.WebSocketResponse, client: Client) -> bool:
        """Publishes the client's events one by one, and answers each. Returns when the client closes the connection
        or breaks the protocol. Returns True for a flood of pings, which would keep all other clients waiting."""
        last, rapid = 0.0, 0
        async for received in response:
            if received.type is WSMsgType.TEXT and client.claims.queues:
                client.transport.write(frame(msgspec.json.encode(await self._answer(client.claims, received.data))))
                continue
            if received.type not in (WSMsgType.PING, WSMsgType.PONG):
                await response.close(code=WSCloseCode.UNSUPPORTED_DATA, message=b"this connection only sends")
                continue
            now = time.monotonic()
            rapid += now - last < 1.0
            last = now
            if rapid > MAX_RAPID_PINGS:
                return True
            if received.type is WSMsgType.PING:
                await response.pong(received.data)
        return False

    async def _answer(self, claims: Claims, data: str) -> dict[str, object]:
        """Publishes an event from a WebSocket, and returns the JSON that a POST would get."""
        try:
            await self._publish(claims, data)
        except Refused as refused:
            if refused.status != 503:
                await asyncio.sleep(REFUSED_AFTER)
            return {"status": refused.status, "error": str(refused)}
        return {"status": 202}

    async def _stream(
        self, request: web.BaseRequest, claims: Claims, position: str, headers: dict[str, str]
    ) -> web.StreamResponse:
        response = web.StreamResponse(headers={**headers, "Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(RECONNECT)
        until = time.monotonic() + KEEP_ALIVE  # then another server may know more
        while self._broker_lost and time.monotonic() < until:
            await asyncio.sleep(0.2)
        if self._broker_lost or self._revocations.void(claims):  # the next request is told so
            return response
        kind = Kind.STREAM if request.version >= (1, 1) else Kind.PLAIN_STREAM
        async with self._connected(kind, request, claims) as client:
            await self._catch_up(client, position)
            await client.closed
        return response

    async def _poll(
        self, request: web.BaseRequest, claims: Claims, position: str, headers: dict[str, str]
    ) -> web.StreamResponse:
        """Answers a long poll at once if events were missed, or else with the next event. Frequent polls are slowed
        down, so that a busy audience never drives its users over the rate limit."""
        await asyncio.sleep(1 - self._connecting.left(claims.user) / CONNECTIONS_AT_ONCE)
        async with self._connected(Kind.POLL, request, claims) as client:
            missed = await self._missed(position, claims.audiences)
            if position and missed == [] and "now" not in request.query:
                self._clients.listen(client)
                with suppress(TimeoutError):
                    async with asyncio.timeout(KEEP_ALIVE):
                        await client.closed
                await asyncio.sleep(TOGETHER)
                missed = await self._missed(position, claims.audiences)
            reason = client.closed.result() if client.closed.done() else ""
            if reason:
                raise Refused(STATUSES.get(reason, 503), reason)
        if missed is None:
            body = message(self._window.position, "reload", b"true")
        else:
            events = b",".join(message(event.position, "event", event.data) for event in missed)
            body = message(missed[-1].position if missed else self._window.position, "events", b"[%s]" % events)
        return web.Response(body=body, content_type="application/json", headers=headers)

    @asynccontextmanager
    async def _connected(self, kind: Kind, request: web.BaseRequest, claims: Claims) -> AsyncIterator[Client]:
        assert request.transport is not None
        client = Client(kind, request.transport, claims)
        self._clients.add(client)
        try:
            yield client
        finally:
            self._clients.remove(client)

    async def _catch_up(self, client: Client, position: str) -> None:
        """Sends the events that the client has missed, as fast as it reads, and then subscribes it. So a client that
        asks for much and reads nothing costs little memory."""
        kind, transport = client.kind, client.transport
        while missed := await self._missed(position, client.claims.audiences):
            if client.closed.done():
                return
            transport.write(b"".join(encode(kind, each.position, "event", each.data) for each in missed))
            position = missed[-1].position
            await self._sent(transport)
        if client.closed.done():  # revoked meanwhile, for example
            return
        end = encode(kind, self._window.position, "reload", b"true") if missed is None else None
        transport.write(end or encode(kind, self._window.position))
        self._clients.listen(client)

    async def _sent(self, transport: asyncio.WriteTransport) -> None:
        """Waits until the write buffer is empty. Disconnects a client that is too slow, which cancels this task."""
        await asyncio.sleep(0)  # uvloop writes after this turn of the loop
        until = time.monotonic() + SLOWEST_READ
        while transport.get_write_buffer_size():
            if time.monotonic() > until and not transport.is_closing():
                self._clients.drop(transport)
            await asyncio.sleep(0.02)


def _host(url: str) -> str | None:
    try:
        return urlsplit(url).hostname
    except ValueError:
        return None


async def _read_window(reader: StreamReader, start: int, newest: int) -> Window:
    """Reads the stream from ``start`` to ``newest`` into a window. Of the oldest entries only the ids are kept, so
    that all servers drop the same duplicates."""
    window = Window()
    entries = await reader.read()
    whole = entries[0].offset > start or start == 0  # there is nothing before it
    while True:
        for entry in entries:
            if whole or entry.offset > newest - READ_BACK:
                window.add(entry)
            else:
                window.learn(entry)
        if entries[-1].offset >= newest:
            return window
        entries = await reader.read()


async def _body(request: web.BaseRequest) -> bytes:
    """Reads the body of a POST. Raises Refused if it is too large or too slow."""
    body = bytearray()
    try:
        async with asyncio.timeout(SLOWEST_READ):
            async for piece in request.content.iter_any():
                body += piece
                if len(body) > from_browsers.MAX_BYTES:
                    raise Refused(413, f"an event may have {from_browsers.MAX_BYTES:,} bytes")
    except TimeoutError:
        raise Refused(408, "the event did not arrive in time") from None
    return bytes(body)


def _listen(host: str, port: int) -> list[socket.socket]:
    """Opens the listening sockets for this host name. Connections get small buffers: clients send little, and unread
    data must not fill the kernel's memory. Raises OSError."""
    listening = []
    for family, _, _, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE):
        listening.append(socket.create_server(address[:2], family=family, backlog=4096))
        listening[-1].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, MAX_RECEIVED)
        listening[-1].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
    return listening


MODULE: Final = Path(__file__).parents[1] / "django" / "static" / "postroom" / "live.js"
ANY_ORIGIN: Final = {"Access-Control-Allow-Origin": "*"}
