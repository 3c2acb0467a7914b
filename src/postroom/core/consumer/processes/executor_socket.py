"""The consumer's end of the socket to an executor."""

import asyncio
import socket
from collections.abc import Callable, Sequence
from typing import Any, Final

from postroom.core.executor.protocol import READ_AT_ONCE, Down, Frames, Up, frame

SEND_BUFFER_SIZE: Final = 1024 * 1024


class ExecutorSocket:
    """Sends and receives messages without blocking. The executor inherits ``child_end``. ``on_readable`` is called
    when ``receive`` has something to return."""

    def __init__(self, loop: asyncio.AbstractEventLoop, on_readable: Callable[[], object]) -> None:
        self._socket, self.child_end = socket.socketpair()
        for end in (self._socket, self.child_end):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_SIZE)
        self._socket.setblocking(False)
        self._loop = loop
        self._frames = Frames(Up)
        self._unsent_data = bytearray()
        self._is_full = False
        loop.add_reader(self._socket, on_readable)

    def send(self, message: Down) -> None:
        """Sends a message, or drops it if the executor is dead."""
        self.buffer(message)
        self.flush()

    def buffer(self, message: Down) -> None:
        """Keeps a message for the next ``flush``. Each write wakes the executor, which may take our core."""
        if self._unsent_data:
            self._unsent_data += frame(message)
        else:  # A message may have many megabytes, so it is not copied.
            self._unsent_data = frame(message)

    def flush(self) -> None:
        """Writes the buffered messages. Whatever does not fit into the socket follows when that is writable
        again."""
        if self._unsent_data and not self._is_full:
            self._write()

    def _write(self) -> None:
        try:
            bytes_sent = self._socket.send(self._unsent_data)
        except BlockingIOError:
            bytes_sent = 0
        except OSError:
            bytes_sent = len(self._unsent_data)
        del self._unsent_data[:bytes_sent]
        was_full = self._is_full
        self._is_full = bool(self._unsent_data)
        if self._is_full and not was_full:
            self._loop.add_writer(self._socket, self._write)
        elif was_full and not self._is_full:
            self._loop.remove_writer(self._socket)

    def send_with_descriptors(self, message: Down, descriptors: Sequence[int]) -> None:
        """Sends a message together with file descriptors. Raises OSError if it cannot be sent at once."""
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
        self.child_end.close()
