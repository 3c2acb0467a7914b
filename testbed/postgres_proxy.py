"""A proxy for PostgreSQL that records round trips and commits, and adds latency.

    with PostgresProxy(server.port) as proxy:
        ...  # connect to proxy.through(url), or to proxy.port
        trips = proxy.take()
        len(trips), sum(trip.commits for trip in trips), sum(trip.writes for trip in trips)

Unlike ``proxy.Proxy``, it does not use asyncio, which rounds timers up to whole milliseconds. It runs in threads,
so measure the speed of other processes only, while this one is idle. It cannot record encrypted connections.
"""

import itertools
import re
import select
import socket
import threading
import time
import timeit
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from statistics import median
from typing import NamedTuple, Self

from msgspec import Struct

_CHANGED_ROWS = re.compile(r"(INSERT 0|UPDATE|DELETE|MERGE) [1-9]")
_MODIFYING_WITH = re.compile(r"\s*WITH\b.*\(\s*(INSERT|UPDATE|DELETE)\b", re.IGNORECASE | re.DOTALL)
_ENCRYPTION_REQUEST_LENGTH = 8  # The server answers this request with a single byte.
_IDLE = b"I"  # The status of a connection outside a transaction.

# The types of the client's messages.
_BIND = "B"
_EXECUTE = "E"
_PARSE = "P"
_PASSWORD = "p"
_QUERY = "Q"
_SYNC = "S"
_TERMINATE = "X"

# The types of the server's messages.
_COMMAND_COMPLETE = "C"
_EMPTY_QUERY = "I"
_ERROR = "E"
_NOTIFICATION = "A"
_PORTAL_SUSPENDED = "s"
_READY_FOR_QUERY = "Z"


class RoundTrip(Struct):
    """What a client has sent between two answers of the server. Logging in is not recorded. A pipeline that is sent
    in pieces counts more than once if an answer arrives between them, which latency makes less likely."""

    connection: int
    """The connections are numbered from 1."""
    application: str
    """The ``application_name`` with which the client has connected."""
    statements: list[str] = []
    """Empty if the client has only prepared a statement, or pinged."""
    commits: int = 0
    """The transactions that have committed, including the implicit ones of autocommit."""
    writes: int = 0
    """Those of the commits that have changed rows or contain a data-modifying WITH. What a function or a trigger
    writes is not visible to a proxy."""


class PostgresProxy:
    """Forwards connections from a free port of 127.0.0.1 to the port ``target`` there. Each answer is held back for
    ``latency`` seconds, which may be changed at any time. Benchmarks turn ``record`` off, and call ``calibrate``."""

    def __init__(self, target: int, latency: float = 0.0, *, record: bool = True) -> None:
        self.latency = latency
        self._target = target
        self._record = record
        self._trips: deque[RoundTrip] = deque()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._stop_sender, self._stop_receiver = socket.socketpair()
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._stop_sender.close()
        for thread in self._threads:
            thread.join(10)
        self._listener.close()
        self._stop_receiver.close()

    def through(self, url: str) -> str:
        """Returns the server's URL with the port of this proxy."""
        return url.replace(f":{self._target}", f":{self.port}")

    def calibrate(self, url: str, latency: float) -> float:
        """Adjusts the delay so that a round trip takes ``latency`` seconds longer than without the proxy, although
        forwarding takes time and timers fire late. Returns the difference that it then measures. ``url`` leads
        straight to the server."""
        direct_seconds = _round_trip_time(url)
        self.latency = latency
        for _ in range(3):
            self.latency += latency - (_round_trip_time(self.through(url)) - direct_seconds)
        return _round_trip_time(self.through(url)) - direct_seconds

    def take(self) -> list[RoundTrip]:
        """Returns the round trips that have begun since the last call, in order. Their commits are counted before the
        client receives the answer."""
        return [self._trips.popleft() for _ in range(len(self._trips))]

    def _accept(self) -> None:
        for number in itertools.count(1):
            if self._stop_receiver in select.select([self._listener, self._stop_receiver], [], [])[0]:
                return
            thread = threading.Thread(target=self._serve, args=(self._listener.accept()[0], number), daemon=True)
            thread.start()
            self._threads.append(thread)

    def _serve(self, client: socket.socket, number: int) -> None:
        with client, suppress(OSError), socket.create_connection(("127.0.0.1", self._target)) as server:
            for connection in (client, server):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._forward(client, server, _Recorder(number, self._trips) if self._record else None)

    def _forward(self, client: socket.socket, server: socket.socket, recorder: _Recorder | None) -> None:
        answers: deque[tuple[float, bytes]] = deque()
        unsent = bytearray()  # a server that is answering a long pipeline may not be reading
        sources = [client, server, self._stop_receiver]
        while answers or server in sources:
            timeout = max(0.0, answers[0][0] - time.monotonic()) if answers else None
            ready = select.select(sources, [server] if unsent else [], [], timeout)[0]
            if self._stop_receiver in ready:
                return
            if client in ready:
                if not (data := client.recv(65536)):
                    return
                if recorder:
                    recorder.record_request(data)
                unsent += data
            if unsent:
                with suppress(BlockingIOError):
                    del unsent[: server.send(unsent, socket.MSG_DONTWAIT)]
            if server in ready:
                if data := server.recv(65536):
                    answers.append((time.monotonic() + self.latency, data))
                else:
                    sources.remove(server)
            while answers and answers[0][0] <= time.monotonic():
                data = answers.popleft()[1]
                if recorder:
                    recorder.record_response(data)
                client.sendall(data)


def _round_trip_time(url: str) -> float:
    import psycopg

    with psycopg.connect(url, autocommit=True) as connection:
        return median(timeit.repeat(lambda: connection.execute("SELECT"), number=1, repeat=200))


class _Request(NamedTuple):
    """A Query, Execute or Sync message that the server has not answered yet."""

    kind: str
    statement: str
    trip: RoundTrip


class _Recorder:
    """Follows the protocol of one connection, and appends its round trips to ``trips``."""

    def __init__(self, number: int, trips: deque[RoundTrip]) -> None:
        self._number = number
        self._trips = trips
        self._application: str | None = None  # until the startup message
        self._request_buffer = bytearray()
        self._response_buffer = bytearray()
        self._prepared_statements: dict[bytes, str] = {}
        self._bound_statement = ""
        self._trip: RoundTrip | None = None
        self._pending_requests: deque[_Request] = deque()
        self._has_run = self._has_written = False  # in the current transaction

    def record_request(self, data: bytes) -> None:
        if self._application is None:
            if len(data) != _ENCRYPTION_REQUEST_LENGTH:
                self._application = data.partition(b"\0application_name\0")[2].partition(b"\0")[0].decode()
            return
        self._request_buffer += data
        for kind, fields in _messages(self._request_buffer):
            if kind in (_PASSWORD, _TERMINATE):
                continue
            if self._trip is None:
                self._trip = RoundTrip(self._number, self._application)
                self._trips.append(self._trip)
            if kind == _PARSE:
                self._prepared_statements[fields[0]] = fields[1].decode()
            elif kind == _BIND:
                self._bound_statement = self._prepared_statements.get(fields[1], "")
            elif kind in (_QUERY, _EXECUTE):
                statement = fields[0].decode() if kind == _QUERY else self._bound_statement
                self._trip.statements.append(statement)
                self._pending_requests.append(_Request(kind, statement, self._trip))
            elif kind == _SYNC:
                self._pending_requests.append(_Request(kind, "", self._trip))

    def record_response(self, data: bytes) -> None:
        if self._application is None:
            return
        self._response_buffer += data
        for kind, fields in _messages(self._response_buffer):
            if kind != _NOTIFICATION:  # a notification answers nothing
                self._trip = None
            if not self._pending_requests:
                continue
            if kind in (_COMMAND_COMPLETE, _EMPTY_QUERY, _PORTAL_SUSPENDED):
                self._complete_statement(fields[0].decode())
            elif kind == _ERROR:
                self._has_run = False
            elif kind == _READY_FOR_QUERY:
                while (request := self._pending_requests.popleft()).kind == _EXECUTE:  # skipped after an error
                    pass
                if fields[0] == _IDLE:
                    self._end_transaction(request.trip)

    def _complete_statement(self, tag: str) -> None:
        kind, statement, trip = self._pending_requests[0]
        if kind == _EXECUTE:
            self._pending_requests.popleft()
        self._has_run = tag != "ROLLBACK"
        self._has_written |= bool(_CHANGED_ROWS.match(tag) or _MODIFYING_WITH.match(statement))
        if tag == "COMMIT":
            self._end_transaction(trip)

    def _end_transaction(self, trip: RoundTrip) -> None:
        trip.commits += self._has_run
        trip.writes += self._has_run and self._has_written
        self._has_run = self._has_written = False


def _messages(buffer: bytearray) -> Iterator[tuple[str, list[bytes]]]:
    """Removes the complete messages from the buffer, and yields the type and the leading strings of each."""
    while len(buffer) >= 5 and len(buffer) >= (end := 1 + int.from_bytes(buffer[1:5])):
        kind, body = chr(buffer[0]), bytes(buffer[5:end])
        del buffer[:end]
        yield kind, body.split(b"\0", 2)
