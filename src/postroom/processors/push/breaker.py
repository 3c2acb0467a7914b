"""The circuit breaker that pauses requests to a failing push service."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from .answers import Later

FAILURE_THRESHOLD = 5
"""The number of different devices that must fail, with no success between them, before their service is paused."""
PROBE_INTERVAL = 5.0
"""Seconds between probes of a paused service, unless it names a time."""
MAX_PROBE_INTERVAL = 60.0
"""The most seconds between probes, whatever time the service names."""
MAX_PAUSE_WAIT = 2.0
"""If a pause ends within this many seconds, a request waits for its end instead of failing."""
MAX_FAILING_DEVICES = 1000
"""The number of failing devices that are remembered for each service."""


class Breaker:
    """Decides whether a request may be sent to one service.

    After a pause, one request probes the service while the others wait for its result. A device that keeps failing
    says nothing new about the service, so it is counted once and is never the probe."""

    def __init__(self) -> None:
        self.paused_until = 0.0
        self._failures = 0
        self._failing: dict[int, None] = {}  # an ordered set of devices
        self._probe: asyncio.Event | None = None

    @asynccontextmanager
    async def admit(self, host: str, device: int | None) -> AsyncIterator[None]:
        """Surrounds a request and the recording of its result. Raises Later if the service is paused."""
        if 0 < (seconds_left := self.paused_until - time.time()) <= MAX_PAUSE_WAIT:
            await asyncio.sleep(seconds_left + 0.01)  # the event loop has another clock
        if self._probe is not None:
            await self._probe.wait()
        if self.paused_until > time.time():
            raise Later(f"requests to {host} are paused, because it is failing or overloaded")
        if self._failures < FAILURE_THRESHOLD or device in self._failing or self._probe is not None:
            yield
            return
        self._probe = probe = asyncio.Event()
        try:
            yield
        finally:
            self._probe = None
            probe.set()

    def record_success(self, device: int | None) -> None:
        """Ends the pause, because the service has answered normally."""
        self.paused_until, self._failures = 0.0, 0
        if device is not None:
            self._failing.pop(device, None)

    def record_failure(self, device: int | None, wait: float | None) -> None:
        """Counts a failure for a device, or for the whole service if ``device`` is None. If that pauses the service,
        the next probe is due after ``wait`` seconds."""
        if device in self._failing:
            return
        if device is not None:
            self._failures += 1
            self._failing[device] = None
            if len(self._failing) > MAX_FAILING_DEVICES:
                del self._failing[next(iter(self._failing))]
        if wait != 0 and (device is None or self._failures >= FAILURE_THRESHOLD):
            self.pause(time.time() + min(wait or PROBE_INTERVAL, MAX_PROBE_INTERVAL))

    def pause(self, until: float) -> None:
        """Pauses the service until this time, in seconds since the epoch."""
        self.paused_until = max(self.paused_until, until)
        self._failures = FAILURE_THRESHOLD
