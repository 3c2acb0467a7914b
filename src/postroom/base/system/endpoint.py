"""A minimal HTTP server for health checks and metrics. It needs no third-party package."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from postroom.errors import SettingsError

ALL_INTERFACES: Final = "*"
"""The host with which a server listens on every address, both IPv4 and IPv6."""

REQUEST_TIMEOUT: Final = 5.0  # for a request to arrive, and for its answer to leave
MAX_REQUEST_BYTES: Final = 4096
MAX_CONNECTIONS: Final = 32

STATUSES: Final = {200: "OK", 404: "Not Found", 503: "Service Unavailable"}

Page = Callable[[], Awaitable[tuple[int, str]]]
"""Returns the status and the text of an answer."""


async def serve(address: tuple[str, int], pages: Mapping[str, Page], kind: str = "text/plain") -> asyncio.Server:
    """Starts and returns a server that answers ``GET`` and ``HEAD`` of the paths in ``pages``, with the content type
    ``kind``. Raises SettingsError if it cannot listen at this host and port."""
    open_now: dict[asyncio.Task[None], None] = {}  # the oldest first

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        if len(open_now) >= MAX_CONNECTIONS:  # so idle connections cannot keep a probe out
            next(iter(open_now)).cancel()
        open_now[task] = None
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT):
                request = await reader.readuntil(b"\r\n\r\n")
            method, _, rest = request.decode("latin-1").partition(" ")
            page = pages.get(rest.partition(" ")[0]) if method in ("GET", "HEAD") else None
            status, text = await page() if page else (404, f"ask for {' or '.join(pages)}\n")
            body = text.encode()
            head = (
                f"HTTP/1.1 {status} {STATUSES[status]}\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\n"
                "Connection: close\r\n\r\n"
            )
            async with asyncio.timeout(REQUEST_TIMEOUT):
                writer.write(head.encode() + (b"" if request.startswith(b"HEAD") else body))
                await writer.drain()
        except (OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError, asyncio.CancelledError):
            return  # the client is gone, too slow, speaks something else, or had to make room for another
        finally:
            open_now.pop(task, None)
            writer.close()

    host, port = address
    try:
        return await asyncio.start_server(
            answer, None if host == ALL_INTERFACES else host, port, limit=MAX_REQUEST_BYTES
        )
    except OSError as error:
        raise SettingsError(f"cannot listen at {host}:{port}: {error.strerror}") from error
