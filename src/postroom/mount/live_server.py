"""The live server inside a web process: connects the application's requests to a ``Hub``.

It has a thread and an event loop of its own, so it needs no lifespan and serves WSGI too. Under ASGI, browsers
receive server-sent events. Under WSGI a waiting browser would occupy a thread, so each poll is answered at once, and
the answer says when to poll again.
"""

import asyncio
import logging
import signal
import threading
from collections.abc import AsyncIterator, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from typing import Any, Final

import msgspec

from postroom import extend
from postroom.base.system import threads
from postroom.live import from_browsers, heartbeat
from postroom.live.connections import ConnectionKind
from postroom.live.from_browsers import RequestRefused
from postroom.live.hub import BROKER_LOST, RECONNECT, SCOPED, STOPS, Hub
from postroom.live.token import HEADER, Claims

from .route import Request, Response, plain

log = logging.getLogger("postroom.live")


STREAM_LIFETIME: Final = 25.0
"""Seconds after which a stream ends, and the browser resumes. A web server that stops waits for its responses, and
not every one lets us know."""
LOOK_EVERY: Final = 0.2  # seconds between two looks at whether the web server stops
REFUSES_FOR: Final = 1.0  # seconds after a failure, before another server is started
PAUSE: Final = 1.0  # seconds between two polls under WSGI,
BUSY_PAUSE: Final = 0.2  # or after one that has brought events,
HASTY_PAUSE: Final = 5.0  # and at most so many more, for a user who is near the rate limit


class MountedServer:
    """Runs a ``Hub`` for the current broker on a new thread. The arguments are those of ``Hub``.

    ``ended`` becomes true when the server has stopped or failed, and a new one is needed."""

    def __init__(self, secret: str, origins: Sequence[str]) -> None:
        self.ended = False
        self._loop = asyncio.new_event_loop()
        self._admits = asyncio.Event()
        self._hub: Hub | None = None
        self._stopped = False
        threads.start(lambda: self._run(secret, origins), "postroom-live")

    def answer(self, request: Request) -> Future[Response]:
        return self._call(self._answer(request))

    def stop(self) -> None:
        """Makes the server end soon."""
        self._stopped = True

    def _call[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Runs ``work`` on the server's loop, without the context variables of the application's request."""
        return Context().run(asyncio.run_coroutine_threadsafe, work, self._loop)

    def _run(self, secret: str, origins: Sequence[str]) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve(secret, origins))

    async def _serve(self, secret: str, origins: Sequence[str]) -> None:
        try:
            self._hub = hub = Hub(extend.broker(), secret, origins)
            running = asyncio.create_task(hub.run(self._admitting()))
            beating = asyncio.create_task(heartbeat.beat(extend.broker(), None))
            while not running.done() and not self._stopped:
                await asyncio.wait([running], timeout=LOOK_EVERY)
                if _web_server_stops():
                    hub.disconnect(STOPS)
            beating.cancel()
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running
        except Exception:
            if threading.main_thread().is_alive():  # otherwise Python ends, and starts no more threads
                log.exception(
                    "live events cannot be served because of the error below. Postroom tries again on a later request"
                )
        finally:
            self._hub = None
            self._admits.set()
            await asyncio.sleep(REFUSES_FOR)
            self.ended = True
            await asyncio.sleep(REFUSES_FOR)  # requests may be on their way to this loop

    @asynccontextmanager
    async def _admitting(self) -> AsyncIterator[None]:
        self._admits.set()
        yield

    async def _answer(self, request: Request) -> Response:
        if request.path not in ("/", f"/{SCOPED}", "/health"):
            return plain(404, "There is no such page.")
        await self._admits.wait()
        hub = self._hub
        headers = {}
        wants_stream = request.method == "GET" and "text/event-stream" in request.headers.get("accept", "")
        try:
            if hub is None:
                raise RequestRefused(503, BROKER_LOST)
            if request.path == "/health":
                return _json(*hub.health(), {"Cache-Control": "no-store"})
            headers = hub.headers(request.headers.get("origin"), request.headers.get("host", ""))
            token = request.headers.get(HEADER.lower(), "")
            authorization = request.headers.get("authorization", "")
            claims = hub.claims(token, authorization, request.cookie)
            if hub.broker_lost:
                raise RequestRefused(503, BROKER_LOST)
            if request.method == "POST":
                if len(request.body) > from_browsers.MAX_BYTES:
                    raise RequestRefused(413, f"an event may have {from_browsers.MAX_BYTES:,} bytes")
                await hub.publish(claims, request.body)
                return _json(202, {"status": 202}, headers)
            hub.may_connect(claims)
            position = request.headers.get("last-event-id") or request.parameters().get("since", "")
            if not wants_stream:
                return await _poll(hub, request, claims, position, headers)
            if request.wait_for is None:
                raise RequestRefused(406, "a WSGI application sends no streams: poll, or run postroom live")
            return _event_stream(headers, self._stream(hub, claims, position))
        except RequestRefused as refused:
            if wants_stream and refused.status in (429, 503):  # an EventSource would give up
                return _event_stream(headers, None)
            error_body = {"status": refused.status, "error": str(refused)}
            return _json(refused.status, error_body, {**headers, "Retry-After": "2"})

    async def _stream(self, hub: Hub, claims: Claims, position: str) -> AsyncIterator[bytes]:
        """Yields what the hub writes for a client. This runs on the application's loop."""
        pipe = _Pipe()
        writing = self._call(pipe.fill(hub, claims, position))
        try:
            while not self.ended and (piece := await asyncio.wrap_future(self._call(pipe.read()))):
                yield piece
        finally:
            writing.cancel()


async def _poll(hub: Hub, request: Request, claims: Claims, position: str, headers: dict[str, str]) -> Response:
    if request.wait_for is None:
        body = await hub.poll(_Pipe(), claims, position, wait=False)
        has_no_events = body.endswith(b":[]}")
        pause = (PAUSE if has_no_events else BUSY_PAUSE) + HASTY_PAUSE * hub.haste(claims)
        headers = {**headers, "Postroom-Pause": f"{pause:.2f}", "Access-Control-Expose-Headers": "Postroom-Pause"}
    else:
        await asyncio.sleep(hub.haste(claims))
        body = await hub.poll(_Pipe(), claims, position, wait="now" not in request.parameters())
    return _json(200, msgspec.Raw(body), headers)


def _json(status: int, value: object, headers: dict[str, str]) -> Response:
    return Response(status, [*headers.items(), ("Content-Type", "application/json")], msgspec.json.encode(value))


def _event_stream(headers: dict[str, str], stream: AsyncIterator[bytes] | None) -> Response:
    return Response(200, [*headers.items(), ("Content-Type", "text/event-stream")], RECONNECT, stream)


def _web_server_stops() -> bool:
    """Returns whether uvicorn has been told to stop. It waits for all responses before it ends the application's
    lifespan, so ASGI has no way to tell us. Its signal handler is a method of its server."""
    server = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    return getattr(server, "should_exit", False) is True


class _Pipe(asyncio.WriteTransport):
    """Buffers what the hub writes for a client, until the application's web server reads it."""

    def __init__(self) -> None:
        super().__init__()
        self._buffer = bytearray()
        self._closed = False
        self._changed = asyncio.Event()

    async def fill(self, hub: Hub, claims: Claims, position: str) -> None:
        """Lets the hub write a client's server-sent events into the pipe for at most ``STREAM_LIFETIME`` seconds, and
        then closes the pipe."""
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(
                    hub.stream(ConnectionKind.PLAIN_STREAM, self, claims, position), STREAM_LIFETIME
                )
        finally:
            self._closed = True
            self._changed.set()

    async def read(self) -> bytes:
        """Waits for data, and removes and returns all that is buffered. Returns empty bytes once the pipe is closed
        and empty."""
        while not self._buffer and not self._closed:
            self._changed.clear()
            await self._changed.wait()
        data, self._buffer = bytes(self._buffer), bytearray()
        return data

    def write(self, data: Any) -> None:
        if not self._closed:
            self._buffer += data
            self._changed.set()

    def get_write_buffer_size(self) -> int:
        return len(self._buffer)

    def is_closing(self) -> bool:
        return self._closed

    def abort(self) -> None:
        self._buffer.clear()
        self._closed = True
        self._changed.set()
