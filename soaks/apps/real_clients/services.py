"""The services that the jobs call, on loopback: a small mail server, and an API over HTTP/1.1 and over HTTP/2.

Both APIs answer the path ``/N`` after N seconds, and keep their connections open.
"""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress

from aiohttp import web
from aiosmtpd.smtp import SMTP
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import RequestReceived
from h2.exceptions import ProtocolError

from testbed.waiting import STARTUP_TIMEOUT

MAIL_CONNECTIONS = 10
MAIL_SECONDS = 0.4


@contextmanager
def serving() -> Iterator[dict[str, str]]:
    """Yields the environment variables that name the ports."""
    ports: Future[dict[str, str]] = Future()
    stopped = threading.Event()
    thread = threading.Thread(target=asyncio.run, args=[_serve(ports, stopped)], daemon=True)
    thread.start()
    try:
        yield ports.result(STARTUP_TIMEOUT)
    finally:
        stopped.set()
        thread.join(STARTUP_TIMEOUT)


async def _serve(ports: Future[dict[str, str]], stopped: threading.Event) -> None:
    protocols = {"MAIL_PORT": _MailServer().accept, "HTTP1_PORT": web.Server(_answer), "HTTP2_PORT": _Http2}
    servers = {}
    for variable, protocol in protocols.items():
        servers[variable] = await asyncio.get_running_loop().create_server(protocol, "127.0.0.1", 0, backlog=1024)
    ports.set_result({variable: str(server.sockets[0].getsockname()[1]) for variable, server in servers.items()})
    await asyncio.to_thread(stopped.wait)
    for server in servers.values():
        server.close()


class _MailServer:
    def __init__(self) -> None:
        self.connections = 0

    def accept(self) -> asyncio.Protocol:
        if self.connections >= MAIL_CONNECTIONS:
            return _MailRefusal()
        self.connections += 1
        return _MailSession(self, hostname="localhost")

    async def handle_DATA(self, *session: object) -> str:  # noqa: N802
        await asyncio.sleep(MAIL_SECONDS)
        return "250 OK"


class _MailSession(SMTP):
    def connection_lost(self, error: Exception | None) -> None:
        self.event_handler.connections -= 1
        super().connection_lost(error)


class _MailRefusal(asyncio.Protocol):
    def connection_made(self, transport: asyncio.Transport) -> None:
        transport.write(b"421 Too many connections\r\n")
        transport.close()


async def _answer(request: web.BaseRequest) -> web.Response:
    await asyncio.sleep(float(request.path.removeprefix("/")))
    return web.Response()


class _Http2(asyncio.Protocol):
    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._connection = H2Connection(H2Configuration(client_side=False, header_encoding="ascii"))
        self._connection.initiate_connection()

    def data_received(self, data: bytes) -> None:
        for event in self._connection.receive_data(data):
            if isinstance(event, RequestReceived):
                seconds = float(dict(event.headers)[":path"].removeprefix("/"))
                asyncio.get_running_loop().call_later(seconds, self._answer, event.stream_id)
        self._transport.write(self._connection.data_to_send())

    def _answer(self, stream: int) -> None:
        with suppress(ProtocolError):  # The caller has closed the stream.
            self._connection.send_headers(stream, [(":status", "200")], end_stream=True)
            self._transport.write(self._connection.data_to_send())
