"""What every live server does, whatever it speaks HTTP with: reads the stream of events, admits browsers, and sends
each the events that it may see.

It keeps no state of its own. Any number of servers read the same stream, and a client may reconnect to any of them.
"""

import asyncio
import itertools
import logging
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from postroom.base.policy.retry import backoff
from postroom.base.wire.stream import StreamChanged, StreamReader
from postroom.errors import BrokerError
from postroom.extend import Broker

from . import from_browsers, presence
from .connections import TOKEN_EXPIRED, TOKEN_REVOKED, ConnectionKind, LiveClient, LiveClients, encode, message
from .from_browsers import RequestRefused
from .revocations import TokenRevocations
from .send import EVENTS
from .token import BadToken, Claims, check, choose_token
from .token_bucket import RateLimit
from .window import REPEATS_WITHIN, PositionAhead, StreamEvent, Window

log = logging.getLogger("postroom.live")


KEEP_ALIVE: Final = 25.0  # seconds; proxies close what is silent for 60
READ_BACK: Final = 20_000  # entries that clients can resume from right after a start
FILLED_WITHIN: Final = 60.0  # seconds allowed for reading those entries, which usually takes 1 to 3
MAX_BACKOFF: Final = 4.0  # seconds between attempts to reach the broker
SENT_TOGETHER: Final = 50  # events that are sent before other tasks get a turn
AHEAD: Final = 5.0  # seconds that a client waits for this server to catch up with another one
BROKER_TIMEOUT: Final = 10.0  # seconds without the broker, after which clients should try another server
STARTS: Final = 5.0  # seconds after a start at which clients can connect, even if the broker has not answered
MAX_PER_USER: Final = 50  # connections
CONNECTIONS_EACH_SECOND: Final = 2  # connections or polls of a user, in the long run
CONNECTIONS_AT_ONCE: Final = 60  # the same, of a user who has made none for a while
FINE: Final = 120.0  # connections that a user may not make after a flood of pings: a minute
SLOWEST_READ: Final = 20.0  # seconds for a piece of what was missed
TOGETHER: Final = 0.05  # seconds that a poll's answer waits for further events
RECONNECT: Final = b"retry: 2000\n\n"
"""Tells an ``EventSource`` to reconnect 2 seconds after its stream ends. It never does if the status is not 200."""

STATUSES: Final = {TOKEN_EXPIRED: 401, TOKEN_REVOKED: 410}
"""The status for each reason to disconnect; 503 for all others. After 401 and 410 a client needs a new token."""

BROKER_LOST: Final = "this server has lost the broker"
STOPS: Final = "this server stops"

SCOPED: Final = "scoped"
"""The path below the server's address at which the live.js of release 0.11 connects a page with a scope."""

MODULE: Final = Path(__file__).parents[1] / "django" / "static" / "postroom" / "live.js"
MODULE_HEADERS: Final = {"Cache-Control": "max-age=300", "Access-Control-Allow-Origin": "*"}


def script() -> tuple[list[tuple[str, str]], bytes]:
    """Returns the headers and the body of a response with live.js."""
    return [("Content-Type", "text/javascript; charset=utf-8"), *MODULE_HEADERS.items()], MODULE.read_bytes()


class Hub:
    """Reads from ``broker`` and serves browsers. ``secret`` signs their tokens. ``origins``: sites whose pages may
    connect, such as ``https://example.com``, beside those on the server's own host name."""

    def __init__(self, broker: Broker, secret: str, origins: Sequence[str] = ()) -> None:
        self._broker = broker
        self._secret = secret
        self._origins = origins
        self.clients = LiveClients()
        self._window = Window()
        self._reader: StreamReader | None = None
        self._filled = False
        self._polled: set[str] | None = None  # None if nobody asks who is online
        self._revocations = TokenRevocations(broker, self._retry, self._close_void)
        self.connecting = RateLimit(CONNECTIONS_AT_ONCE, CONNECTIONS_EACH_SECOND, FINE)
        self._publishing = RateLimit(from_browsers.EVENTS_AT_ONCE, from_browsers.EVENTS_EACH_SECOND)

    async def run(
        self, serving: AbstractAsyncContextManager[object], ready: Callable[[], None] = lambda: None
    ) -> None:
        """Follows the streams of events and revocations until cancelled. Enters ``serving`` when clients may connect,
        and exits it after telling all to disconnect. Calls ``ready`` once clients can receive events. Raises
        BrokerError for a permanent error."""
        filling = asyncio.gather(self._retry(self._fill), self._retry(self._revocations.read))
        stack = AsyncExitStack()
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.shield(filling), STARTS)
            await stack.enter_async_context(serving)
            _, reader = await filling
            self._filled = True
            ready()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow())
                tasks.create_task(self._revocations.follow(reader))
                tasks.create_task(self.clients.keep_alive(KEEP_ALIVE, lambda: self._window.position))
                tasks.create_task(self._watch())
                tasks.create_task(presence.report(self._online_users))
        finally:
            filling.cancel()
            self.disconnect(STOPS)
            await stack.aclose()
            if self._reader is not None:
                await self._reader.close()

    def disconnect(self, reason: str) -> None:
        """Ends the connections of all clients."""
        for client in self.clients.all():
            client.close(reason)

    # The stream

    async def _fill(self) -> None:
        """Reads the newest part of the stream into a new window, and replaces the current window and reader. Raises
        BrokerError."""
        newest = await asyncio.to_thread(self._broker.newest, EVENTS)
        start = max(0, newest.offset - READ_BACK - REPEATS_WITHIN)
        reader = await asyncio.to_thread(self._broker.reader, EVENTS, start)
        try:
            # A stream that is replaced just now may never reach this offset.
            async with asyncio.timeout(FILLED_WITHIN):
                window = await _read_window(reader, start, newest.offset)
        except TimeoutError:
            await reader.close()
            raise BrokerError("the stream of live events cannot be read in time") from None
        except BrokerError:
            await reader.close()
            raise
        if self._reader is not None:
            await self._reader.close()
        self._reader, self._window = reader, window

    async def _retry[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Returns the result of ``attempt``, retrying after each BrokerError. At startup, raises permanent errors."""
        for failures in itertools.count(1):
            try:
                return await attempt()
            except BrokerError as error:
                if error.permanent and not self._filled:
                    raise
                log.warning("live events are delayed: %s. Postroom keeps trying again until it succeeds", error)
                await asyncio.sleep(backoff(failures, 0.5, random.random(), MAX_BACKOFF))
        raise AssertionError

    async def _follow(self) -> None:
        while True:
            assert self._reader is not None
            try:
                entries = await self._reader.read()
            except StreamChanged as error:
                log.warning(
                    "live events may have been lost (%s), so all pages are told to reload. No action is needed", error
                )
                await self._retry(self._fill)
                self._send_reload()
                continue
            for start in range(0, len(entries), SENT_TOGETHER):
                added = [self._window.add(entry) for entry in entries[start : start + SENT_TOGETHER]]
                self.clients.send(event for event in added if event is not None)
                await asyncio.sleep(0)  # others have their turn

    def _send_reload(self) -> None:
        for client in self.clients.all():
            if client.kind is ConnectionKind.POLL:
                client.close("")
            else:
                client.write(encode(client.kind, self._window.position, "reload", b"true"))

    def _close_void(self) -> None:
        for client in self.clients.all():
            if reason := self._revocations.void(client.claims):
                client.close(reason)

    @property
    def broker_lost(self) -> bool:
        """Whether the broker has never answered, or has been unavailable for so long that clients should move on."""
        if not self._filled or self._reader is None:
            return True
        lost = self._reader.lost_since
        return lost is not None and time.monotonic() - lost > BROKER_TIMEOUT

    def _online_users(self) -> Iterable[str]:
        """Returns the users who are connected, or have polled since the last call."""
        polled, self._polled = self._polled or set(), set()
        return polled.union(self.clients.by_user)

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            if self.broker_lost:
                self.disconnect(BROKER_LOST)

    # Requests

    def health(self) -> tuple[int, dict[str, object]]:
        """Returns the status and the JSON that answer a health check."""
        figures = {"clients": len(self.clients), "position": self._window.position, "too_slow": self.clients.dropped}
        return 503 if self.broker_lost else 200, figures

    def headers(self, origin: str | None, host: str) -> dict[str, str]:
        """Returns the response headers, including CORS. Raises RequestRefused if the page's origin is not allowed:
        browsers send the cookie with requests from any page."""
        common = {"Cache-Control": "no-store", "X-Accel-Buffering": "no", "Vary": "Origin"}
        if origin is None:
            return common
        site = _host(origin)  # none for "null", which pages in a sandbox send
        if not site or (site != _host(f"//{host}") and origin not in self._origins):
            raise RequestRefused(403, f"pages of {origin[:200]} may not connect: add it to the setting live_origins")
        return {**common, "Access-Control-Allow-Origin": origin, "Access-Control-Allow-Credentials": "true"}

    def claims(self, token: str, authorization: str, cookie: Callable[[str], str | None]) -> Claims:
        """Returns the claims of the token that ``choose_token`` chooses. Raises RequestRefused if it is missing,
        invalid, expired or revoked."""
        try:
            claims = check(self._secret, choose_token(token, authorization, cookie), cookie)
        except BadToken as error:
            raise RequestRefused(401, str(error)) from None
        if reason := self._revocations.void(claims):
            raise RequestRefused(STATUSES[reason], reason)
        return claims

    def may_connect(self, claims: Claims) -> None:
        """Counts a connection against the user's rate limit. Raises RequestRefused if the user has too many
        connections, or connects too often. Anonymous users are not limited."""
        if not claims.user:  # nobody in particular: the proxy in front limits by address
            return
        if len(self.clients.by_user.get(claims.user, ())) >= MAX_PER_USER:
            raise RequestRefused(429, f"a user may have {MAX_PER_USER} connections")
        if not self.connecting.take(claims.user):
            raise RequestRefused(429, f"a user may connect {CONNECTIONS_EACH_SECOND} times a second")

    async def publish(self, claims: Claims, data: str | bytes) -> None:
        """Publishes the event that a client sent. Raises RequestRefused if the user exceeds the rate limit, or the
        event is not accepted."""
        if not self._publishing.take(claims.user):
            raise RequestRefused(
                429, f"a user may publish {from_browsers.EVENTS_EACH_SECOND} events a second: send it again later"
            )
        await from_browsers.publish(claims, data)

    async def _missed_events(self, position: str, audiences: Sequence[str]) -> list[StreamEvent] | None:
        """Returns the next events for ``audiences`` after ``position``, none for an empty position, or None if this
        server cannot resume from there. Waits up to ``AHEAD`` seconds for a position that has not arrived here yet.

        Nothing is awaited after reading the window, so a client that starts to listen after an empty result misses no
        event."""
        until = time.monotonic() + AHEAD
        while position:
            try:
                return self._window.since(position, audiences)
            except PositionAhead:
                if time.monotonic() > until:
                    return None
            await asyncio.sleep(0.02)
        return []

    async def stream(
        self, kind: ConnectionKind, transport: asyncio.WriteTransport, claims: Claims, position: str
    ) -> None:
        """Writes the events after ``position`` to ``transport`` as server-sent events, until the client is closed.
        Writes nothing if the token is no longer valid, or the broker stays unavailable for ``KEEP_ALIVE`` seconds."""
        until = time.monotonic() + KEEP_ALIVE  # then another server may know more
        while self.broker_lost and time.monotonic() < until:
            await asyncio.sleep(0.2)
        if self.broker_lost or self._revocations.void(claims):  # the next request is told so
            return
        async with self.connected(kind, transport, claims) as client:
            await self.catch_up(client, position)
            await client.closed

    def haste(self, claims: Claims) -> float:
        """Returns how much of the rate limit the user has used up, from 0 to 1. Polls are slowed down by it, so that
        a busy audience never drives its users over the limit."""
        return 1 - self.connecting.left(claims.user) / CONNECTIONS_AT_ONCE

    async def poll(self, transport: asyncio.WriteTransport, claims: Claims, position: str, wait: bool) -> bytes:
        """Returns the JSON that answers a poll: the events after ``position``, or ``reload`` if this server cannot
        resume from there. If none was missed, ``wait`` waits up to ``KEEP_ALIVE`` seconds for the next. Raises
        RequestRefused if the client is disconnected meanwhile."""
        if self._polled is not None:
            self._polled.add(claims.user)
        async with self.connected(ConnectionKind.POLL, transport, claims) as client:
            missed = await self._missed_events(position, claims.audiences)
            if position and missed == [] and wait:
                self.clients.listen(client)
                await asyncio.wait([client.closed], timeout=KEEP_ALIVE)
                await asyncio.sleep(TOGETHER)
                missed = await self._missed_events(position, claims.audiences)
            reason = client.closed.result() if client.closed.done() else ""
            if reason:
                raise RequestRefused(STATUSES.get(reason, 503), reason)
        if missed is None:
            return message(self._window.position, "reload", b"true")
        events = b",".join(message(event.position, "event", event.data) for event in missed)
        return message(missed[-1].position if missed else self._window.position, "events", b"[%s]" % events)

    @asynccontextmanager
    async def connected(
        self, kind: ConnectionKind, transport: asyncio.WriteTransport, claims: Claims
    ) -> AsyncIterator[LiveClient]:
        client = LiveClient(kind, transport, claims)
        self.clients.add(client)
        if reason := self._revocations.void(claims):  # the request may have waited since its token was checked
            client.close(reason)
        expiry = asyncio.get_running_loop().call_later(claims.expires - time.time(), client.close, TOKEN_EXPIRED)
        try:
            yield client
        finally:
            expiry.cancel()
            self.clients.remove(client)

    async def catch_up(self, client: LiveClient, position: str) -> None:
        """Sends the events after ``position`` and then the current position, or ``reload`` if this server cannot
        resume from there, and subscribes the client. Sends only as fast as the client reads, so one that asks for
        much and reads nothing costs little memory."""
        kind = client.kind
        while missed := await self._missed_events(position, client.claims.audiences):
            if client.closed.done():
                return
            client.write(b"".join(encode(kind, event.position, "event", event.data) for event in missed))
            position = missed[-1].position
            await self._sent(client.transport)
        if client.closed.done():  # revoked meanwhile, for example
            return
        if missed is None:
            client.write(encode(kind, self._window.position, "reload", b"true"))
        else:
            client.write(encode(kind, self._window.position))
        self.clients.listen(client)

    async def _sent(self, transport: asyncio.WriteTransport) -> None:
        """Waits until the write buffer is empty. Disconnects a client that is too slow, which cancels this task."""
        await asyncio.sleep(0)  # uvloop writes after this turn of the loop
        until = time.monotonic() + SLOWEST_READ
        while transport.get_write_buffer_size():
            if time.monotonic() > until and not transport.is_closing():
                self.clients.drop(transport)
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
    is_whole_stream = entries[0].offset > start or start == 0  # there is nothing before it
    while True:
        for entry in entries:
            if is_whole_stream or entry.offset > newest - READ_BACK:
                window.add(entry)
            else:
                window.learn(entry)
        if entries[-1].offset >= newest:
            return window
        entries = await reader.read()
