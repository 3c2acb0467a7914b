"""Sends readiness and watchdog notifications to systemd."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable
from typing import Final

BEATS_PER_TIMEOUT: Final = 3
MICROSECONDS_PER_SECOND: Final = 1e6


class SystemdNotifier:
    """Implements sd_notify(3) for a service with ``Type=notify``. Removes the socket's address from the environment,
    so that child processes cannot send notifications."""

    def __init__(self) -> None:
        address = os.environ.pop("NOTIFY_SOCKET", "")
        if address.startswith("@"):  # The socket is in Linux's abstract namespace.
            address = "\0" + address.removeprefix("@")
        self._address = address
        own_pid = str(os.getpid())
        watched_pid = os.environ.pop("WATCHDOG_PID", own_pid)
        timeout = int(os.environ.pop("WATCHDOG_USEC", "0")) / MICROSECONDS_PER_SECOND
        self._beat_interval = 0.0
        if watched_pid == own_pid:
            self._beat_interval = timeout / BEATS_PER_TIMEOUT

    def notify(self, state: str) -> None:
        """Sends a state such as ``READY=1``. Errors are ignored: systemd then restarts this process."""
        if self._address:
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
                connection.setblocking(False)
                connection.sendto(state.encode(), self._address)

    async def beat(self, is_healthy: Callable[[], bool]) -> None:
        """Sends ``WATCHDOG=1`` three times in the period that systemd allows, while ``is_healthy`` returns true."""
        while self._beat_interval:
            if is_healthy():
                self.notify("WATCHDOG=1")
            await asyncio.sleep(self._beat_interval)
