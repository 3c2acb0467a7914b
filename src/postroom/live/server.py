"""The server of ``postroom live``: connects browsers to a ``Hub``, with aiohttp.

One address serves all: a WebSocket, a stream of server-sent events for ``EventSource``, or, for networks that allow
neither, long polling with plain requests. Clients publish over the WebSocket, or with a POST.

Tabs with the same scope and audiences share a connection. Without WebSockets, over HTTP/1.1, three scopes keep a
request open and further ones poll. An application's own ``EventSource`` uses the cookie with the audiences of the
browser's latest page, which lasts five minutes. When its ``readyState`` is 2, it should fetch the URL for tokens,
which renews the cookie, and connect again.

To try a page on a phone, listen on the network's address (``--listen 192.168.1.5:8001``), as the web server must.
"""

import asyncio
import errno
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

import msgspec
from aiohttp import WSCloseCode, WSMsgType, web

from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.system.endpoint import ALL_INTERFACES
from postroom.extend import Broker

from . import from_browsers, heartbeat
from .connections import ConnectionKind, LiveClient, frame
from .from_browsers import RequestRefused
from .hub import BROKER_LOST, MODULE, MODULE_HEADERS, RECONNECT, SCOPED, SLOWEST_READ, STATUSES, Hub
from .token import HEADER, Claims

REFUSED_AFTER: Final = 1.0  # seconds: whoever floods the server with bad requests waits for each
MAX_RAPID_PINGS: Final = 20  # pings of a connection within a second after another: a flood would stop this server
SEND_BUFFER: Final = 131_072  # bytes sent to a client that has not read them; Linux doubles it
MAX_RECEIVED: Final = 4096  # bytes of a message from a client that may not publish
PROTOCOL: Final = "postroom"
"""A browser cannot add headers to a WebSocket, so a page offers two subprotocols: this one, and then its token."""
PREFLIGHT: Final = {"Access-Control-Allow-Headers": f"{HEADER}, Authorization", "Access-Control-Max-Age": "7200"}


class LiveServer:
    """Serves browsers on a port of its own. The arguments are those of ``Hub``."""

    def __init__(self, broker: Broker, secret: str, origins: Sequence[str] = ()) -> None:
        self._broker = broker
        self._hub = Hub(broker, secret, origins)

    async def run(self, host: str, port: int, ready: Callable[[], None] = lambda: None) -> None:
        """Serves at this address until cancelled; calls ``ready`` once clients can receive events. Raises BrokerError
        for a permanent error, and OSError if the port cannot be used."""
        await self._hub.run(self._listening(host, port), ready)

    @asynccontextmanager
    async def _listening(self, host: str, port: int) -> AsyncIterator[None]:
        # Without an application and its router a request costs a fifth less.
        server = web.Server(self._serve, access_log=None, handler_cancellation=True, read_bufsize=MAX_RECEIVED)
        runner = web.ServerRunner(server, shutdown_timeout=2.0)
        await runner.setup()
        background = BackgroundTasks()
        try:
            for listening in _listen(host, port):
                await web.SockSite(runner, listening, backlog=4096).start()
            background.start(heartbeat.beat(self._broker, port))
            yield
        finally:
            background.cancel()
            await runner.cleanup()

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        last_segment = request.path.rpartition("/")[2]
        if last_segment not in ("", SCOPED):
            return self._resource(request, last_segment)
        if request.method not in ("GET", "POST", "OPTIONS"):
            return web.Response(status=405, headers={"Allow": "GET, POST, OPTIONS"})
        is_post = request.method == "POST"
        upgrade = request.headers.get("Upgrade", "").lower() == "websocket"
        wants_stream = not upgrade and not is_post and "text/event-stream" in request.headers.get("Accept", "")
        headers: dict[str, str] = {}
        try:
            headers = self._hub.headers(request.headers.get("Origin"), request.host)
            if request.method == "OPTIONS":
                return web.Response(status=204, headers={**headers, **PREFLIGHT})
            authorization = request.headers.get("Authorization", "")
            claims = self._hub.claims(_page_token(request), authorization, request.cookies.get)
            position = request.headers.get("Last-Event-ID") or request.query.get("since", "")
            if self._hub.broker_lost and not wants_stream:
                raise RequestRefused(503, BROKER_LOST)
            if is_post:
                await self._hub.publish(claims, await _body(request))
                return web.json_response({"status": 202}, status=202, headers=headers)
            self._hub.may_connect(claims)
            if upgrade:
                return await self._socket(request, claims, position)
            if wants_stream:
                return await self._stream(request, claims, position, headers)
            await asyncio.sleep(self._hub.haste(claims))
            body = await self._hub.poll(_transport(request), claims, position, wait="now" not in request.query)
            return web.Response(body=body, content_type="application/json", headers=headers)
        except RequestRefused as refused:
            if refused.status != 503:
                await asyncio.sleep(REFUSED_AFTER)
            if upgrade and refused.status != 429:  # who asks too often gets the cheapest answer
                response = web.WebSocketResponse(
                    compress=False, max_msg_size=MAX_RECEIVED, timeout=0.0, protocols=[PROTOCOL]
                )
                await response.prepare(request)
                await response.close(code=4000 + refused.status, message=str(refused).encode())
                return response
            if wants_stream and refused.status == 429:
                return web.Response(body=RECONNECT, content_type="text/event-stream", headers=headers)
            error_body = {"status": refused.status, "error": str(refused)}
            answer = web.json_response(error_body, status=refused.status, headers={**headers, "Retry-After": "2"})
            if upgrade:
                answer.force_close()
            return answer

    def _resource(self, request: web.BaseRequest, name: str) -> web.StreamResponse:
        """Answers a request that needs no token."""
        if request.method != "GET":
            return web.Response(status=405, headers={"Allow": "GET"})
        if name == "health":
            status, figures = self._hub.health()
            return web.json_response(figures, status=status)
        return web.FileResponse(MODULE, headers=MODULE_HEADERS) if name == "live.js" else web.Response(status=404)

    async def _socket(self, request: web.BaseRequest, claims: Claims, position: str) -> web.WebSocketResponse:
        max_size = from_browsers.MAX_BYTES + 1 if claims.queues else MAX_RECEIVED  # aiohttp refuses the size itself
        response = web.WebSocketResponse(
            compress=False, autoping=False, max_msg_size=max_size, timeout=2.0, protocols=[PROTOCOL]
        )
        await response.prepare(request)
        async with self._hub.connected(ConnectionKind.SOCKET, _transport(request), claims) as client:
            await self._hub.catch_up(client, position)
            receiving = asyncio.create_task(self._receive(response, client))
            receiving.add_done_callback(lambda _: client.close(""))
            await client.closed
            with suppress(ConnectionError):  # it was closed just then
                if receiving.done() and await receiving:
                    self._hub.connecting.punish(claims.user)
                    client.transport.abort()
            receiving.cancel()
        reason = client.closed.result()
        if reason and not client.transport.is_closing():
            await response.close(code=4000 + STATUSES.get(reason, 503), message=reason.encode())
        return response

    async def _receive(self, response: web.WebSocketResponse, client: LiveClient) -> bool:
        """Publishes the client's events one by one, and answers each event and ping. Returns False when the client
        closes the connection or breaks the protocol, and True for a flood of pings, which would keep all other
        clients waiting."""
        last_ping_at = 0.0
        rapid_pings = 0
        async for received in response:
            if received.type is WSMsgType.TEXT and client.claims.queues:
                client.write(frame(msgspec.json.encode(await self._answer(client.claims, received.data))))
                continue
            if received.type not in (WSMsgType.PING, WSMsgType.PONG):
                await response.close(code=WSCloseCode.UNSUPPORTED_DATA, message=b"this connection only sends")
                continue
            now = time.monotonic()
            if now - last_ping_at < 1.0:
                rapid_pings += 1
            last_ping_at = now
            if rapid_pings > MAX_RAPID_PINGS:
                return True
            if received.type is WSMsgType.PING:
                await response.pong(received.data)
        return False

    async def _answer(self, claims: Claims, data: str) -> dict[str, object]:
        """Publishes an event from a WebSocket, and returns the JSON that a POST would get."""
        try:
            await self._hub.publish(claims, data)
        except RequestRefused as refused:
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
        kind = ConnectionKind.STREAM if request.version >= (1, 1) else ConnectionKind.PLAIN_STREAM
        await self._hub.stream(kind, _transport(request), claims, position)
        return response


def _page_token(request: web.BaseRequest) -> str:
    protocol, _, token = request.headers.get("Sec-WebSocket-Protocol", "").partition(",")
    return token.strip() if protocol == PROTOCOL else request.headers.get(HEADER, "")


def _transport(request: web.BaseRequest) -> asyncio.WriteTransport:
    assert request.transport is not None
    return request.transport


async def _body(request: web.BaseRequest) -> bytes:
    """Reads the body of a POST. Raises RequestRefused if it is too large or too slow."""
    body = bytearray()
    try:
        async with asyncio.timeout(SLOWEST_READ):
            async for piece in request.content.iter_any():
                body += piece
                if len(body) > from_browsers.MAX_BYTES:
                    raise RequestRefused(413, f"an event may have {from_browsers.MAX_BYTES:,} bytes")
    except TimeoutError:
        raise RequestRefused(408, "the event did not arrive in time") from None
    return bytes(body)


def _listen(host: str, port: int) -> list[socket.socket]:
    """Opens the listening sockets for this host name. Connections get small buffers: clients send little, and unread
    data must not fill the kernel's memory. Raises OSError."""
    listening = []
    name = None if host == ALL_INTERFACES else host
    for family, _, _, _, address in socket.getaddrinfo(name, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE):
        try:
            listening.append(socket.create_server(address[:2], family=family, backlog=4096))
        except OSError as error:
            if name is None and error.errno in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                continue  # IPv6 is disabled on this host
            raise
        listening[-1].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, MAX_RECEIVED)
        listening[-1].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
    return listening
