"""The connected browsers, and how an event reaches those that may see it.

Each event is encoded once for each kind of connection, and the same bytes go to all clients. They are written to the
transport itself: aiohttp would encode them again for every client.
"""

import asyncio
import enum
import socket
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final

from .token import Claims
from .window import StreamEvent

MAX_UNSENT_BYTES: Final = 1_048_576
"""Bytes that may be buffered for a client. A slower client is disconnected, reconnects and resumes. An event for many
clients is in memory only once."""


class ConnectionKind(enum.IntEnum):
    SOCKET = 0
    STREAM = 1  # of server-sent events, in HTTP's chunks
    PLAIN_STREAM = 2  # the same over HTTP/1.0, as nginx speaks it by default
    POLL = 3


class LiveClient:
    """One connection. ``closed`` resolves to the reason when this server ends it, or for a poll at the next event.
    ``listens``: the client has caught up, and now gets each new event."""

    __slots__ = ("claims", "closed", "kind", "listens", "transport")

    def __init__(self, kind: ConnectionKind, transport: asyncio.WriteTransport, claims: Claims) -> None:
        self.kind = kind
        self.transport = transport
        self.claims = claims
        self.listens = False
        self.closed: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def write(self, *pieces: bytes) -> None:
        """Sends ``pieces``, unless the connection is closing. A lost connection is reported in a later turn of the
        event loop, and a write to its transport may raise before then."""
        if not self.transport.is_closing():
            self.transport.writelines(pieces)  # Joining them would copy each event for each client.

    def close(self, reason: str) -> None:
        """Resolves ``closed`` with ``reason``, unless it is resolved already. The request's handler then ends the
        connection."""
        if not self.closed.done():
            self.closed.set_result(reason)


class LiveClients:
    """All clients of this server, by audience and by user."""

    def __init__(self) -> None:
        self.by_user: dict[str, set[LiveClient]] = {}
        self._by_audience: dict[str, set[LiveClient]] = {}
        self.dropped = 0
        """How many were disconnected because they were too slow."""

    def __len__(self) -> int:
        return sum(map(len, self.by_user.values()))

    def add(self, client: LiveClient) -> None:
        """Adds a new connection. It gets no new events until ``listen``, because it first gets what it has missed."""
        self.by_user.setdefault(client.claims.user, set()).add(client)

    def listen(self, client: LiveClient) -> None:
        """Subscribes the client to its audiences, so that ``send`` gives it their events from now on."""
        client.listens = True
        for audience in client.claims.audiences:
            self._by_audience.setdefault(audience, set()).add(client)

    def remove(self, client: LiveClient) -> None:
        audiences = client.claims.audiences if client.listens else ()
        for index, names in ((self.by_user, (client.claims.user,)), (self._by_audience, audiences)):
            for name in names:
                index[name].discard(client)
                if not index[name]:
                    del index[name]

    def all(self) -> list[LiveClient]:
        return [client for clients in self.by_user.values() for client in clients]

    def send(self, events: Iterable[StreamEvent]) -> None:
        """Sends the events, in order, to every client that listens to one of their audiences; a waiting poll is only
        woken. Each client gets all its events in one system call, because that costs ten times as much as everything
        else."""
        unsent: defaultdict[LiveClient, list[bytes]] = defaultdict(list)
        for event in events:
            if len(event.to) == 1:
                clients: Iterable[LiveClient] = self._by_audience.get(event.to[0], ())
            else:
                clients = set().union(*(self._by_audience.get(audience, ()) for audience in event.to))
            encoded: list[bytes | None] = [None, None, None]  # indexed by ConnectionKind, except POLL
            for client in clients:
                kind = client.kind
                if kind is ConnectionKind.POLL:
                    client.close("")
                    continue
                data = encoded[kind]
                if data is None:
                    data = encoded[kind] = encode(kind, event.position, "event", event.data)
                unsent[client].append(data)
        for client, pieces in unsent.items():
            self._write(client, pieces)

    async def keep_alive(self, every: float, position: Callable[[], str]) -> None:
        """Sends the current position to all listening clients except polls, once in ``every`` seconds and until
        cancelled: idle clients could not resume otherwise, and proxies close silent connections."""
        while True:
            everybody = self.all()
            pause = every / (len(everybody) // SLICE + 1)
            for start in range(0, len(everybody) or 1, SLICE):
                encoded = [encode(kind, position()) for kind in ConnectionKind if kind is not ConnectionKind.POLL]
                for client in everybody[start : start + SLICE]:
                    if client.listens and client.kind is not ConnectionKind.POLL:
                        self._write(client, [encoded[client.kind]])
                await asyncio.sleep(pause)

    def _write(self, client: LiveClient, pieces: list[bytes]) -> None:
        transport = client.transport
        if client.closed.done():
            return
        client.write(*pieces)
        if transport.get_write_buffer_size() > MAX_UNSENT_BYTES:
            client.close(SLOW)
            self.drop(transport)

    def drop(self, transport: asyncio.WriteTransport) -> None:
        """Resets the connection of a client that is too slow. An orderly close would wait behind the unsent data, and
        without ``SO_LINGER`` the kernel would keep that data for minutes."""
        self.dropped += 1
        # otherwise the application's web server has it.
        if (client_socket := transport.get_extra_info("socket")) is not None:
            client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        transport.abort()


SLICE: Final = 50
"""Clients that are kept alive in one go, so that no event waits for all of them."""
TOKEN_EXPIRED: Final = "the token has expired"  # noqa: S105
TOKEN_REVOKED: Final = "the token was revoked"  # noqa: S105
SLOW: Final = "too much waits to be sent"


def message(position: str, name: str = "", data: bytes = b"") -> bytes:
    """Returns the JSON for a client: a position, and optionally ``data`` under the key ``name``."""
    return b'{"id":"%s"%s}' % (position.encode(), b',"%s":%s' % (name.encode(), data) if name else b"")


def encode(kind: ConnectionKind, position: str, name: str = "", data: bytes = b"") -> bytes:
    """Frames a message for this kind of connection. ``name`` is ``event``, or the control message ``reload``."""
    if kind is ConnectionKind.SOCKET:
        return frame(message(position, name, data))
    # A message without data changes what EventSource sends as Last-Event-ID, and nothing else.
    event_line = b"event: %s\n" % name.encode() if name not in ("", "event") else b""
    lines = b"id: %s\n%s%s\n" % (position.encode(), event_line, b"data: %s\n" % data if data else b"")
    return lines if kind is ConnectionKind.PLAIN_STREAM else b"%x\r\n%s\r\n" % (len(lines), lines)


def frame(text: bytes) -> bytes:
    """Returns ``text`` as a WebSocket text frame from a server (RFC 6455, section 5.2)."""
    # 0x81 starts a final text frame. 0x7e and 0x7f announce a length of two and of eight bytes.
    size = len(text)
    if size < 126:
        return b"\x81" + bytes((size,)) + text
    if size < 65_536:
        return b"\x81\x7e" + size.to_bytes(2, "big") + text
    return b"\x81\x7f" + size.to_bytes(8, "big") + text
