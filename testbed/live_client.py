"""A client of the live server. Like the browser's module, it reconnects and resumes after every failure.

async with LiveClient("http://127.0.0.1:8001/live/", token) as client:
    async for event in client:
        print(event)
"""

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Callable
from types import TracebackType
from typing import Any, Final, Literal, Self

import aiohttp
import msgspec

from postroom.base.policy.retry import backoff
from postroom.live.from_browsers import RequestRefused

Transport = Literal["websocket", "stream", "poll"]
READ_TIMEOUT: Final = 60.0  # seconds after which a connection is dead: the server sends something every 25
PUBLISH_TIMEOUT: Final = 15.0  # seconds without an answer, after which an event is sent again
MAX_BACKOFF: Final = 8.0  # seconds between attempts
PERMANENT_STATUSES: Final = (400, 403, 413, 500)  # answers that would be the same the next time


class Reload(Exception):
    """The client has missed events that the server no longer has. Reload the state, then iterate again."""


class Unauthorized(Exception):
    """The server has rejected the token, and the client has no function that renews it."""


class LiveClient:
    """Receives live events from the server at ``url``.

    ``token`` is a result of ``postroom.live.token.issue``, or a function that returns a fresh one. The client starts
    at the position ``since``, or else with the next new event. The attribute ``position`` holds the position of the
    latest event, from which another client can resume."""

    def __init__(
        self, url: str, token: str | Callable[[], str], since: str = "", transport: Transport = "websocket"
    ) -> None:
        self.position = since
        self._url = url
        self._token = token
        self._transport = transport
        self._session: aiohttp.ClientSession | None = None
        self._socket: aiohttp.ClientWebSocketResponse | None = None
        self._publish_lock = asyncio.Lock()
        self._answer: asyncio.Future[dict[str, Any]] | None = None

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._session is not None
        await self._session.close()

    async def __aiter__(self) -> AsyncIterator[Any]:
        """Yields the events as parsed JSON. Raises Reload or Unauthorized."""
        failures = 0
        while True:
            try:
                async for message in self._messages():
                    failures = 0
                    for entry in message.get("events", ()):
                        self.position = entry["id"]
                        yield entry["event"]
                    self.position = message["id"]
                    if "reload" in message:
                        raise Reload
                    if "event" in message:
                        yield message["event"]
            except aiohttp.ClientError, OSError, TimeoutError:
                pass  # the next attempt goes on where this one ended
            failures += 1
            await asyncio.sleep(backoff(failures, 0.5, random.random(), MAX_BACKOFF))

    async def publish(self, queue: str, payload: Any, event_id: str) -> None:
        """Publishes to a queue that the token allows, and returns when the event is in the queue. A live event tells
        what became of it: ``{"live:publish": {"id": …, "state": "done" or "failed", "reason": …}}``.

        ``event_id`` has the form ``USER:ANYTHING``. Temporary failures are retried, and permanent ones raise
        RequestRefused."""
        text = msgspec.json.encode({"queue": queue, "id": event_id, "payload": payload}).decode()
        async with self._publish_lock:  # one after the other, so that they keep their order
            for failures in itertools.count(1):
                try:
                    async with asyncio.timeout(PUBLISH_TIMEOUT):
                        answer = await self._request(text)
                except aiohttp.ClientError, OSError, TimeoutError:
                    answer = {"status": 503}
                if answer["status"] == 202:
                    return
                if answer["status"] in PERMANENT_STATUSES:
                    raise RequestRefused(answer["status"], answer["error"])
                await asyncio.sleep(backoff(failures, 0.5, random.random(), MAX_BACKOFF))

    async def _request(self, text: str) -> dict[str, Any]:
        """Sends a publish request, and returns the server's response."""
        assert self._session is not None
        if self._socket is not None:
            self._answer = asyncio.get_running_loop().create_future()
            await self._socket.send_str(text)
            return await self._answer
        async with self._session.post(self._url, data=text, headers=self._headers()) as response:
            return {"error": "", **await response.json(content_type=None), "status": response.status}

    def _headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self._token if isinstance(self._token, str) else self._token()}"}

    async def _messages(self) -> AsyncIterator[dict[str, Any]]:
        """Opens one connection, and yields its messages until it closes."""
        assert self._session is not None
        headers = self._headers()
        query = {"since": self.position} if self.position else {}
        if self._transport == "websocket":
            async with self._session.ws_connect(self._url, params=query, headers=headers, max_msg_size=0) as socket:
                self._socket = socket
                try:
                    while (frame := await socket.receive(READ_TIMEOUT)).type is aiohttp.WSMsgType.TEXT:
                        message = msgspec.json.decode(frame.data)
                        if "status" not in message:
                            yield message
                        elif self._answer is not None and not self._answer.done():
                            self._answer.set_result(message)
                finally:
                    self._socket = None
                    if self._answer is not None and not self._answer.done():
                        self._answer.set_exception(ConnectionResetError("the connection was lost"))
                if socket.close_code in (4401, 4410) and isinstance(self._token, str):
                    raise Unauthorized(frame.extra)
            return
        if self._transport == "stream":
            headers["Accept"] = "text/event-stream"
        timeout = aiohttp.ClientTimeout(total=None, sock_read=READ_TIMEOUT)
        async with self._session.get(self._url, params=query, headers=headers, timeout=timeout) as response:
            if response.status in (401, 410) and isinstance(self._token, str):
                raise Unauthorized(await response.text())
            response.raise_for_status()
            if self._transport == "poll":
                yield msgspec.json.decode(await response.read())
                return
            fields: dict[str, str] = {}
            async for line in response.content:
                name, _, value = line.decode().rstrip("\n").partition(": ")
                if name:
                    fields[name] = value
                elif "id" in fields:
                    message = {"id": fields["id"]}
                    if "data" in fields:
                        message[fields.get("event", "event")] = msgspec.json.decode(fields["data"])
                    yield message
                    fields = {}
