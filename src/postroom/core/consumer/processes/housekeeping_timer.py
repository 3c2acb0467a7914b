"""Decides when housekeeping is due. One executor does it, because it needs the application's code and connections.

The times are kept here, so they do not depend on how many executors there are, or on how long each of them lives.
"""

import os
import random
import secrets
import socket
from collections.abc import Callable
from typing import Final

from postroom.core.consumer.timers import Timers
from postroom.core.executor.protocol import CleanUp, ForwardLeftovers

FORWARD_INTERVAL: Final = 5.0
"""Seconds between two looks into the outboxes. This can be slow, because each process forwards its own commits."""

CLEANUP_INTERVAL: Final = 60.0
"""Average seconds from the end of a cleanup to the next one."""

REPEAT_INTERVAL: Final = 1.0
"""Seconds after which an unfinished cleanup is requested again, because its executor may have ended."""

MAX_HOSTNAME_LENGTH: Final = 100


class HousekeepingTimer:
    """Passes requests for housekeeping to ``send``, which may drop them."""

    def __init__(self, send: Callable[[CleanUp | ForwardLeftovers], None]) -> None:
        self._send = send
        hostname = socket.gethostname()[:MAX_HOSTNAME_LENGTH]
        # The random part is needed because two containers can have the same host name and process id.
        self._relay_id = f"{hostname}:{os.getpid()}:{secrets.token_hex(4)}"
        self._timers = Timers()

    def start(self) -> None:
        """Sends the first requests now, unless it has started before."""
        if not self._timers:
            self._request_forwarding()
            self._request_cleanup()

    def schedule_next_cleanup(self) -> None:
        """Schedules the next cleanup. Its time is random, so that workers which have started together drift apart."""
        if "cleanup" in self._timers:
            self._timers.cancel("cleanup")
            self._timers.at("cleanup", CLEANUP_INTERVAL * random.uniform(0.5, 1.5), self._request_cleanup)

    def stop(self) -> None:
        self._timers.cancel("forward", "cleanup")

    def _request_forwarding(self) -> None:
        self._timers.at("forward", FORWARD_INTERVAL, self._request_forwarding)
        self._send(ForwardLeftovers(self._relay_id))

    def _request_cleanup(self) -> None:
        self._timers.at("cleanup", REPEAT_INTERVAL, self._request_cleanup)
        self._send(CleanUp())
