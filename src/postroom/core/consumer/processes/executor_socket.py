"""The consumer's end of the socket to an executor."""

import asyncio
import socket
from collections.abc import Callable, Sequence
from typing import Any

from postroom.core.executor.protocol import READ_AT_ONCE, Down, Frames, Up, frame


class ExecutorSocket:
    """Sends and receives messages without blocking. ``inherited`` is the executor's end. ``on_readable`` is called
    when ``receive`` has something to return."""

    def __init__(self, loop: asyncio.AbstractEventLoop, on_readable: Callable[[], object]) -> None:
        self._socket, self.inherited = socket.socketpair()
        for end in (self._socket, self.inherited):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        self._socket.setblocking(False)
        self._loop = loop
        self._frames = Frames(Up)
        self._unsent = bytearray()
        self._buffered: list[bytes] = []
        loop.add_reader(self._socket, on_readable)

    def send(self, message: Down) -> None:
        """Sends a message, or drops it if the executor is dead."""
        self.buffer(message)
        self.flush()

    def buffer(self, message: Down) -> None:
        """Keeps a message for the next ``flush``. Each write wakes the executor, which may take our core."""
        self._buffered.append(frame(message))

    def flush(self) -> None:
        if not self._buffered:
            return
        data = b"".join(self._buffered)
        self._buffered.clear()
        if self._unsent:
            self._unsent += data
            return
        try:
            sent = self._socket.send(data)
        except BlockingIOError:
            sent = 0
        except OSError:
            return
        if sent < len(data):
            self._unsent += data[sent:]
            self._loop.add_writer(self._socket, self._on_writable)

    def _on_writable(self) -> None:
        try:
            sent = self._socket.send(self._unsent)
        except BlockingIOError:
            return
        except OSError:
            sent = len(self._unsent)
        del self._unsent[:sent]
        if not self._unsent:
            self._loop.remove_writer(self._socket)

    def send_with_descriptors(self, message: Down, descriptors: Sequence[int]) -> None:
        """Raises OSError if the message cannot be sent at once."""
        socket.send_fds(self._socket, [frame(message)], descriptors)

    def receive(self) -> list[Any] | None:
        """Returns the messages that are complete, or None if no data has arrived. Raises EOFError if the executor has
        closed its end, and ValidationError for a message with a value of the wrong type."""
        try:
            data = self._socket.recv(READ_AT_ONCE)
        except BlockingIOError:
            return None
        except OSError:
            data = b""
        if not data:
            self._loop.remove_reader(self._socket)
            raise EOFError
        return self._frames.feed(data)

    def close(self) -> None:
        self._loop.remove_reader(self._socket)
        self._loop.remove_writer(self._socket)
        self._socket.close()
        self.inherited.close()
