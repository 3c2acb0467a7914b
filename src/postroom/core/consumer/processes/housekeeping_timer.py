"""Decides when housekeeping is due. One executor does it, because it needs the application's code and connections.

The times are kept here, so they do not depend on how many executors there are, or on how long each of them lives.
"""

import asyncio
import os
import random
import secrets
import socket
from collections.abc import Callable
from typing import Final

from postroom.core.executor.protocol import CleanUp, ForwardLeftovers

FORWARD_INTERVAL: Final = 5.0
"""Seconds between two looks into the outboxes. This can be slow, because each process forwards its own commits."""

CLEANUP_INTERVAL: Final = 60.0
"""Average seconds from the end of a cleanup to the next one."""

REPEAT_INTERVAL: Final = 1.0
"""Seconds after which an unfinished cleanup is requested again, because its executor may have ended."""


class HousekeepingTimer:
    """Passes requests for housekeeping to ``send``, which may drop them."""

    def __init__(self, loop: asyncio.AbstractEventLoop, send: Callable[[CleanUp | ForwardLeftovers], None]) -> None:
        self._loop = loop
        self._send = send
        # Two containers can have the same host name and process id.
        self._relay = f"{socket.gethostname()[:100]}:{os.getpid()}:{secrets.token_hex(4)}"
        self._forwarding: asyncio.TimerHandle | None = None
        self._cleanup: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Sends the first requests now, unless it has started before."""
        if self._forwarding is None:
            self._forward()
            self._clean_up()

    def cleaned_up(self) -> None:
        """Schedules the next cleanup. Its time is random, so that workers which have started together drift apart."""
        if self._cleanup is not None:
            self._cleanup.cancel()
            self._cleanup = self._loop.call_later(CLEANUP_INTERVAL * random.uniform(0.5, 1.5), self._clean_up)

    def stop(self) -> None:
        for timer in (self._forwarding, self._cleanup):
            if timer is not None:
                timer.cancel()
        self._cleanup = None

    def _forward(self) -> None:
        self._forwarding = self._loop.call_later(FORWARD_INTERVAL, self._forward)
        self._send(ForwardLeftovers(self._relay))

    def _clean_up(self) -> None:
        self._cleanup = self._loop.call_later(REPEAT_INTERVAL, self._clean_up)
        self._send(CleanUp())
