"""Pairs of connected sockets, and an asyncio event loop that watches them on the virtual clock."""

import asyncio
import itertools
import signal
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from .kernel import Process, Waiters, current

FIRST_DESCRIPTOR = 1_000_000
by_descriptor: dict[int, Endpoint] = {}
_descriptors = itertools.count(FIRST_DESCRIPTOR)


class Endpoint:
    """One end of a socket pair.

    ``inbox`` holds the unread data, with the descriptors that were sent along. The endpoint is closed once it has
    no ``holders``. A holder is a process that has it open, or an endpoint whose inbox contains its descriptor.
    """

    peer: Endpoint

    def __init__(self) -> None:
        self.descriptor = next(_descriptors)
        self.inbox: deque[tuple[bytes, Sequence[int]]] = deque()
        self.holders: list[Process | Endpoint] = []
        self.waiters = Waiters()
        self.watcher: Callable[[], None] | None = None
        by_descriptor[self.descriptor] = self

    @property
    def is_readable(self) -> bool:
        return bool(self.inbox) or not self.peer.holders

    def notify(self) -> None:
        self.waiters.wake()
        if self.watcher is not None:
            self.watcher()

    def open_in(self, process: Process) -> None:
        self.holders.append(process)
        process.on_exit.append(lambda: self.close_in(process))

    def close_in(self, holder: Process | Endpoint) -> None:
        if holder not in self.holders:
            return
        self.holders.remove(holder)
        if not self.holders:
            for _, descriptors in self.inbox:
                for end in _ends_among(descriptors):
                    end.close_in(self)
        self.peer.notify()


class Socket:
    """A process's handle on an ``Endpoint``. Its buffer has no limit, and a read may return part of a message."""

    def __init__(self, end: Endpoint) -> None:
        self.end = end
        self._is_blocking = True

    def fileno(self) -> int:
        return self.end.descriptor

    def setsockopt(self, *_: int) -> None:
        pass

    def setblocking(self, is_blocking: bool) -> None:
        self._is_blocking = is_blocking

    def send(self, data: bytes, descriptors: Sequence[int] = ()) -> int:
        peer = self.end.peer
        if not peer.holders:
            raise BrokenPipeError
        for end in _ends_among(descriptors):
            end.holders.append(peer)
        peer.inbox.append((bytes(data), descriptors))
        peer.notify()
        return len(data)

    def sendall(self, data: bytes) -> None:
        current().step("send")
        self.send(data)

    def recv(self, max_bytes: int) -> bytes:
        return self.receive(max_bytes)[0]

    def receive(self, max_bytes: int) -> tuple[bytes, list[int]]:
        end, thread = self.end, current()
        if self._is_blocking:
            thread.wait(lambda: end.is_readable, end.waiters)
        elif not end.is_readable:
            raise BlockingIOError
        data, descriptors = end.inbox.popleft() if end.inbox else (b"", ())
        inherit(thread.process, descriptors)
        for received_end in _ends_among(descriptors):
            received_end.close_in(end)
        if len(data) > 1 and not descriptors and thread.kernel.chance.random() < 0.02:
            max_bytes = min(max_bytes, thread.kernel.chance.randrange(1, len(data)))
        if len(data) > max_bytes:
            end.inbox.appendleft((data[max_bytes:], ()))
        return data[:max_bytes], list(descriptors)

    def close(self) -> None:
        self.end.close_in(current().process)


def socketpair() -> tuple[Socket, Socket]:
    first_end, second_end = Endpoint(), Endpoint()
    first_end.peer, second_end.peer = second_end, first_end
    inherit(current().process, (first_end.descriptor, second_end.descriptor))
    return Socket(first_end), Socket(second_end)


def inherit(process: Process, descriptors: Iterable[int]) -> None:
    """Opens the sockets among these descriptors in the process. All processes share the real descriptors."""
    for end in _ends_among(descriptors):
        end.open_in(process)


def _ends_among(descriptors: Iterable[int]) -> list[Endpoint]:
    return [by_descriptor[descriptor] for descriptor in descriptors if descriptor in by_descriptor]


def send_fds(sock: Socket, buffers: Sequence[bytes], descriptors: Sequence[int]) -> int:
    return sock.send(b"".join(buffers), descriptors)


def recv_fds(sock: Socket, max_bytes: int, _: int) -> tuple[bytes, list[int], int, None]:
    return *sock.receive(max_bytes), 0, None


class EventLoop(asyncio.BaseEventLoop):
    """An event loop for simulated sockets, which also serves as its own selector."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self
        self._readers: dict[Endpoint, asyncio.Handle] = {}
        self._waiters = Waiters()
        self._is_woken = False

    def select(self, timeout: float | None) -> list[asyncio.Handle]:
        if timeout != 0 and not any(end.is_readable for end in self._readers):
            current().wait(lambda: self._is_woken, self._waiters, timeout)
        elif current().kernel.chance.random() < 0.2:  # a busy loop takes time too
            current().sleep(0.0)
        self._is_woken = False
        return [handle for end, handle in self._readers.items() if end.is_readable]

    def _process_events(self, handles: list[asyncio.Handle]) -> None:
        self._ready.extend(handles)

    def _write_to_self(self) -> None:
        self._is_woken = True
        self._waiters.wake()

    def add_reader(self, sock: Socket, callback: Callable[..., object], *arguments: Any) -> None:
        self._readers[sock.end] = asyncio.Handle(callback, arguments, self)
        sock.end.watcher = self._write_to_self

    def remove_reader(self, sock: Socket) -> None:
        if (handle := self._readers.pop(sock.end, None)) is not None:
            handle.cancel()

    def remove_writer(self, sock: Socket) -> None:
        pass  # a send never blocks, so there is none

    def add_signal_handler(self, number: int, callback: Callable[..., object], *arguments: Any) -> None:
        signal.signal(number, lambda *_: self.is_closed() or self.call_soon_threadsafe(callback, *arguments))

    def remove_signal_handler(self, number: int) -> None:
        signal.signal(number, signal.SIG_DFL)
