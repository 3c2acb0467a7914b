"""A client of the live server. As the browser's module does, it connects, resumes, and never gives up.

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
SILENT: Final = 60.0  # seconds after which a connection is dead: the server sends something every 25
UNANSWERED: Final = 15.0  # seconds without an answer, after which an event is sent again
LONGEST_PAUSE: Final = 8.0  # seconds between attempts
LASTING: Final = (400, 403, 413, 500)  # answers that would be the same the next time


class Reload(Exception):
    """Events were missed that the server no longer has: load what you show again. Then the next ones can be read."""


class Unauthorized(Exception):
    """The server does not take the token, and ``renew`` gave no better one."""


class LiveClient:
    """Receives live events from the server at ``url``.

    ``token``: what ``postroom.live.token.issue`` gives, or a function that returns a new one whenever it is called.
    ``since``: the position to start from; by default only new events come. ``position`` is always that of the latest
    event, to go on from there later.
    """

    def __init__(
        self, url: str, token: str | Callable[[], str], since: str = "", transport: Transport = "websocket"
    ) -> None:
        self.position = since
        self._url = url
        self._token = token
        self._transport = transport
        self._session: aiohttp.ClientSession | None = None
        self._socket: aiohttp.ClientWebSocketResponse | None = None
        self._publishing = asyncio.Lock()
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
        """The events, as parsed JSON. Raises Reload or Unauthorized."""
        failures = 0
        while True:
            try:
                async for message in self._messages():
                    failures = 0
                    for each in message.get("events", ()):
                        self.position = each["id"]
                        yield each["event"]
                    self.position = message["id"]
                    if "reload" in message:
                        raise Reload
                    if "event" in message:
                        yield message["event"]
            except (aiohttp.ClientError, OSError, TimeoutError):
                pass  # the next attempt goes on where this one ended
            failures += 1
            await asyncio.sleep(backoff(failures, 0.5, random.random(), LONGEST_PAUSE))

    async def publish(self, queue: str, payload: Any, event_id: str) -> None:
        """Publishes to a queue that the token opens, and returns when the event is in the queue. A live event tells
        what became of it: ``{"live:publish": {"id": …, "state": "done" or "failed", "reason": …}}``.

        ``event_id``: ``USER:ANYTHING``. Sends it again until there is an answer. Raises Refused."""
        text = msgspec.json.encode({"queue": queue, "id": event_id, "payload": payload}).decode()
        async with self._publishing:  # one after the other, so that they keep their order
            for failures in itertools.count(1):
                try:
                    async with asyncio.timeout(UNANSWERED):
                        answer = await self._ask(text)
                except (aiohttp.ClientError, OSError, TimeoutError):
                    answer = {"status": 503}
                if answer["status"] == 202:
                    return
                if answer["status"] in LASTING:
                    raise RequestRefused(answer["status"], answer["error"])
                await asyncio.sleep(backoff(failures, 0.5, random.random(), LONGEST_PAUSE))

    async def _ask(self, text: str) -> dict[str, Any]:
        """The server's answer to an event."""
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
        """Those of one connection."""
        assert self._session is not None
        headers = self._headers()
        where = {"since": self.position} if self.position else {}
        if self._transport == "websocket":
            async with self._session.ws_connect(self._url, params=where, headers=headers, max_msg_size=0) as socket:
                self._socket = socket
                try:
                    while (received := await socket.receive(SILENT)).type is aiohttp.WSMsgType.TEXT:
                        message = msgspec.json.decode(received.data)
                        if "status" not in message:
                            yield message
                        elif self._answer is not None and not self._answer.done():
                            self._answer.set_result(message)
                finally:
                    self._socket = None
                    if self._answer is not None and not self._answer.done():
                        self._answer.set_exception(ConnectionResetError("the connection was lost"))
                if socket.close_code in (4401, 4410) and isinstance(self._token, str):
                    raise Unauthorized(received.extra)
            return
        if self._transport == "stream":
            headers["Accept"] = "text/event-stream"
        limits = aiohttp.ClientTimeout(total=None, sock_read=SILENT)
        async with self._session.get(self._url, params=where, headers=headers, timeout=limits) as response:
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
                    named = (
                        {fields.get("event", "event"): msgspec.json.decode(fields["data"])}
                        if "data" in fields
                        else {}
                    )
                    yield {"id": fields["id"], **named}
                    fields = {}
