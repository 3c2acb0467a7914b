"""Keeps one push service's trouble from the other services, and from its devices' attempts."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final, NoReturn

from postroom import Bury, Retry
from postroom.processors.breaker import Breaker, Paused

from .answers import Gone, Later, Mismatch, Refused, Scope, ServiceError, Unanswered

MAX_REQUESTS: Final = 100
"""The concurrent requests to one service, which are as many as one connection carries."""
MAX_WAIT: Final = 1.5
"""While no request to a service has begun for so many seconds, no event waits for its turn in the worker."""
BUSY_DELAYS: Final = (1.0, 4.0)
"""The range of seconds after which such an event is retried."""
FAILURE_THRESHOLD: Final = 5
"""The number of different devices that must fail, with no success between them, before their service is paused."""
MAX_FAILING_DEVICES: Final = 1000
"""The number of failing devices that are remembered for each service."""
MAX_REQUESTED_PAUSE: Final = 60.0
"""The most seconds between probes, whatever time the service names."""
MAX_DELAY: Final = 86_400.0
"""The longest delay of a retry in seconds, whatever the service asks for."""
REFUSAL_DELAYS: Final = (10.0, 900.0)
"""The range of seconds within which the backoff of a ``DeviceRefused`` grows."""


class DeviceRefused(Paused):
    """The credentials fail for this device, but may work for others, so no breaker limits its requests."""

    def delay(self, waited: float) -> float:
        """Returns an exponential backoff: about as many seconds as the notification has already waited."""
        shortest, longest = REFUSAL_DELAYS
        return round(random.uniform(0.5, 1) * min(max(shortest, waited), longest), 1)


class Gate:
    """Admits the requests to one service, and charges each failure to the service or to the device. A device that
    keeps failing says nothing new about the service, so it is counted once. An instance belongs to one event loop."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._breaker = Breaker(f"the notifications for {name}")
        self._requests = asyncio.Semaphore(MAX_REQUESTS)
        self._admitted_at = 0.0  # by the clock of the event loop
        self._succeeded_at: float | None = None
        self._failures = 0  # since the last success
        self._failing_since: dict[int, float] = {}  # by device

    @asynccontextmanager
    async def admit(self, event_id: str, device: int) -> AsyncIterator[None]:
        """Surrounds the sending to a device.

        Raises:
            Paused: The notification must wait, and the device is not to blame.
            Retry: The service is busy, or has named a time to retry.
            Bury: The service will never accept the notification for this device.
            Exception: The error of the request, if it counts as a failed attempt.
        """
        self._breaker.check(event_id)
        async with self._turn():
            with self._breaker.admit(event_id, wait=False) as is_probe:
                rejection = None
                try:
                    with self._charging(event_id, device, is_probe=is_probe):
                        yield
                except (Gone, Bury) as error:
                    rejection = error  # The service works, so this ends an outage.
            if rejection is not None:
                raise rejection

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Waits until another request may begin. The events of a silent service must not take all of the worker's
        slots, so they return to the queue instead."""
        loop = asyncio.get_running_loop()
        while not await self._acquire_until(self._admitted_at + MAX_WAIT):
            if loop.time() >= self._admitted_at + MAX_WAIT:
                reason = f"{self._name} has not yet answered the earlier requests"
                raise Retry(reason, after=random.uniform(*BUSY_DELAYS))
        self._admitted_at = loop.time()
        try:
            yield
        finally:
            self._requests.release()

    async def _acquire_until(self, deadline: float) -> bool:
        try:
            async with asyncio.timeout_at(deadline):
                return await self._requests.acquire()
        except TimeoutError:
            return False

    @contextmanager
    def _charging(self, event_id: str, device: int, *, is_probe: bool) -> Iterator[None]:
        began_at = time.monotonic()
        try:
            yield
        except ServiceError as error:
            if self._is_shared(error, device, began_at, is_probe=is_probe):
                pause = min(error.retry_after or 0.0, MAX_REQUESTED_PAUSE)
                reason = f"{type(error).__name__}: {error}"
                raise self._breaker.trip(event_id, reason, error, retry_after=pause, is_probe=is_probe) from error
            self._fail_alone(error, device)
        self._succeeded_at = time.monotonic()
        self._failures = 0
        self._failing_since.pop(device, None)

    def _is_shared(self, error: ServiceError, device: int, began_at: float, *, is_probe: bool) -> bool:
        """Records a failure, and returns whether the service is to blame."""
        if error.scope is Scope.SERVICE:
            return True
        if isinstance(error, Mismatch) and self._succeeded_at is not None:
            return False
        if isinstance(error, Unanswered) and (self._succeeded_at or 0.0) < began_at:
            return True
        if device not in self._failing_since:
            self._failing_since[device] = time.monotonic()
            if len(self._failing_since) > MAX_FAILING_DEVICES:
                del self._failing_since[next(iter(self._failing_since))]
            self._failures += error.scope is Scope.UNKNOWN
        elif not is_probe:
            return False
        if error.scope is Scope.DEVICE or error.retry_after == 0:
            return False
        return is_probe or self._failures >= FAILURE_THRESHOLD

    def _fail_alone(self, error: ServiceError, device: int) -> NoReturn:
        if isinstance(error, Mismatch) and self._succeeded_at is not None:
            raise Bury(str(error)) from error
        if isinstance(error, Refused):
            seconds = time.monotonic() - self._failing_since[device]
            reason = f"Refused: {error}"
            raise DeviceRefused(reason, seconds=0.0, outage_seconds=seconds, affects_all=False) from error
        if isinstance(error, Later) and error.retry_after:
            # The jitter spreads the retries of many devices.
            raise Retry(str(error), after=min(error.retry_after, MAX_DELAY) * random.uniform(1, 1.2)) from error
        raise error
