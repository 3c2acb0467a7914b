"""Pairs of connected sockets, and an asyncio event loop that watches them on the virtual clock."""

import asyncio
import itertools
import signal
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from .kernel import Process, Waiters, current

FIRST_DESCRIPTOR = 1_000_000
by_descriptor: dict[int, "End"] = {}
_descriptors = itertools.count(FIRST_DESCRIPTOR)


class End:
    """One end of a pair. ``inbox`` has the bytes that have arrived, each with the descriptors that came along.
    It is closed when none of its ``holders`` is left. While it is on its way in another end's inbox, that end holds
    it."""

    peer: "End"

    def __init__(self) -> None:
        self.descriptor = next(_descriptors)
        self.inbox: deque[tuple[bytes, Sequence[int]]] = deque()
        self.holders: list[Process | End] = []
        self.waiters = Waiters()
        self.watcher: Callable[[], None] | None = None
        by_descriptor[self.descriptor] = self

    @property
    def is_readable(self) -> bool:
        return bool(self.inbox) or not self.peer.holders

    def changed(self) -> None:
        self.waiters.wake()
        if self.watcher is not None:
            self.watcher()

    def open_in(self, process: Process) -> None:
        self.holders.append(process)
        process.on_exit.append(lambda: self.close_in(process))

    def close_in(self, holder: "Process | End") -> None:
        if holder in self.holders:
            self.holders.remove(holder)
            for _, descriptors in () if self.holders else self.inbox:
                for end in _ends_among(descriptors):
                    end.close_in(self)
            self.peer.changed()


class Socket:
    """A process's handle on an ``End``. Its buffer has no limit, and a read may return part of a message."""

    def __init__(self, end: End) -> None:
        self.end = end
        self._blocks = True

    def fileno(self) -> int:
        return self.end.descriptor

    def setsockopt(self, *_: int) -> None:
        pass

    def setblocking(self, blocks: bool) -> None:
        self._blocks = blocks

    def send(self, data: bytes, descriptors: Sequence[int] = ()) -> int:
        peer = self.end.peer
        if not peer.holders:
            raise BrokenPipeError
        for end in _ends_among(descriptors):
            end.holders.append(peer)
        peer.inbox.append((bytes(data), descriptors))
        peer.changed()
        return len(data)

    def sendall(self, data: bytes) -> None:
        current().step("send")
        self.send(data)

    def recv(self, most: int) -> bytes:
        return self.receive(most)[0]

    def receive(self, most: int) -> tuple[bytes, list[int]]:
        end, thread = self.end, current()
        if self._blocks:
            thread.wait(lambda: end.is_readable, end.waiters)
        elif not end.is_readable:
            raise BlockingIOError
        data, descriptors = end.inbox.popleft() if end.inbox else (b"", ())
        inherit(thread.process, descriptors)
        for received in _ends_among(descriptors):
            received.close_in(end)
        if len(data) > 1 and not descriptors and thread.kernel.chance.random() < 0.02:
            most = min(most, thread.kernel.chance.randrange(1, len(data)))
        if len(data) > most:
            end.inbox.appendleft((data[most:], ()))
        return data[:most], list(descriptors)

    def close(self) -> None:
        self.end.close_in(current().process)


def socketpair() -> tuple[Socket, Socket]:
    one, other = End(), End()
    one.peer, other.peer = other, one
    inherit(current().process, (one.descriptor, other.descriptor))
    return Socket(one), Socket(other)


def inherit(process: Process, descriptors: Iterable[int]) -> None:
    """Opens the sockets among these descriptors in the process. All processes share the real descriptors."""
    for end in _ends_among(descriptors):
        end.open_in(process)


def _ends_among(descriptors: Iterable[int]) -> list[End]:
    return [by_descriptor[descriptor] for descriptor in descriptors if descriptor in by_descriptor]


def send_fds(sock: Socket, buffers: Sequence[bytes], descriptors: Sequence[int]) -> int:
    return sock.send(b"".join(buffers), descriptors)


def recv_fds(sock: Socket, most: int, _: int) -> tuple[bytes, list[int], int, None]:
    return *sock.receive(most), 0, None


class EventLoop(asyncio.BaseEventLoop):
    """It is its own selector."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self
        self._readers: dict[End, asyncio.Handle] = {}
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
