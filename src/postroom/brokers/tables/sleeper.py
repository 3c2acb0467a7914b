"""An interruptible sleep."""

import math
import select
import socket
from contextlib import suppress


class Sleeper:
    """Lets one thread sleep until another thread interrupts it."""

    def __init__(self) -> None:
        self._receiver, self._sender = socket.socketpair()
        self._receiver.setblocking(False)
        self._sender.setblocking(False)

    def interrupt(self) -> None:
        """Ends the sleep, or the next one if the thread is awake."""
        with suppress(OSError):  # the buffer is full of interrupts, or the thread has ended
            self._sender.send(b"!")

    def sleep(self, seconds: float, descriptor: int | None) -> bool:
        """Sleeps until an interrupt, until ``descriptor`` is readable, or for ``seconds``. Returns whether the
        descriptor is readable."""
        poll = select.poll()
        poll.register(self._receiver, select.POLLIN)
        if descriptor is not None:
            poll.register(descriptor, select.POLLIN)
        ready = [fileno for fileno, _ in poll.poll(max(0, math.ceil(seconds * 1000)))]
        if self._receiver.fileno() in ready:
            self._receiver.recv(4096)
        return descriptor in ready

    def close(self) -> None:
        self._sender.close()
        self._receiver.close()

    __del__ = close
