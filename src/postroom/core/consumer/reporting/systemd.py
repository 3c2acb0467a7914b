"""Sends readiness and watchdog notifications to systemd."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable


class SystemdNotifier:
    """Implements sd_notify(3) for a service with ``Type=notify``. Removes the socket's address from the environment,
    so that child processes cannot send notifications."""

    def __init__(self) -> None:
        address = os.environ.pop("NOTIFY_SOCKET", "")
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        watched = os.environ.pop("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        asked = int(os.environ.pop("WATCHDOG_USEC", "0")) / 1e6
        self._every = asked / 3 if watched else 0.0

    def notify(self, state: str) -> None:
        """Sends a state such as ``READY=1``. Errors are ignored: systemd then restarts this process."""
        if self._address:
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as way:
                way.setblocking(False)
                way.sendto(state.encode(), self._address)

    async def beat(self, alive: Callable[[], bool]) -> None:
        """Sends ``WATCHDOG=1`` three times in the period that systemd allows, while ``alive`` returns true."""
        while self._every:
            if alive():
                self.notify("WATCHDOG=1")
            await asyncio.sleep(self._every)
