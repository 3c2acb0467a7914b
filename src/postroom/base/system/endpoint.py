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


async def serve(
    address: tuple[str, int], pages: Mapping[str, Page], content_type: str = "text/plain"
) -> asyncio.Server:
    """Starts and returns a server that answers ``GET`` and ``HEAD`` requests for the paths in ``pages``. Raises
    SettingsError if it cannot listen at this host and port."""
    connections: dict[asyncio.Task[None], None] = {}  # the oldest first

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        if len(connections) >= MAX_CONNECTIONS:  # Idle connections must not keep a probe out.
            oldest_connection = next(iter(connections))
            oldest_connection.cancel()
        connections[task] = None
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT):
                request = await reader.readuntil(b"\r\n\r\n")
            response = await _build_response(request, pages, content_type)
            async with asyncio.timeout(REQUEST_TIMEOUT):
                writer.write(response)
                await writer.drain()
        except OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError, asyncio.CancelledError:
            return  # the client is gone, too slow, speaks something else, or had to make room for another
        finally:
            connections.pop(task, None)
            writer.close()

    host, port = address
    interface = None if host == ALL_INTERFACES else host
    try:
        return await asyncio.start_server(answer, interface, port, limit=MAX_REQUEST_BYTES)
    except OSError as error:
        raise SettingsError(f"cannot listen at {host}:{port}: {error.strerror}") from error


async def _build_response(request: bytes, pages: Mapping[str, Page], content_type: str) -> bytes:
    method, _, rest = request.decode("latin-1").partition(" ")
    path, _, _ = rest.partition(" ")
    if method in ("GET", "HEAD") and path in pages:
        status, text = await pages[path]()
    else:
        status = 404
        text = f"ask for {' or '.join(pages)}\n"
    body = text.encode()
    head = (
        f"HTTP/1.1 {status} {STATUSES[status]}\r\n"
        f"Content-Type: {content_type}\r\n"
        f"Content-Length: {len(body)}\r\n"
        "Connection: close\r\n\r\n"
    ).encode()
    if request.startswith(b"HEAD"):
        return head
    return head + body
