"""Detects a subscription that delivers nothing although the queue has events for this consumer."""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Final

from postroom.errors import BrokerError

from .deliveries import Deliveries
from .queue_state import QueueState

log = logging.getLogger("postroom")

CHECK_INTERVAL: Final = 10.0  # seconds
MAX_CHECKS: Final = 6  # checks in a row that find undelivered events, before the watchdog acts
IDLE_SKIPS: Final = 2  # checks that skip a queue after it was found empty, which keeps an idle consumer cheap
ANSWER_TIMEOUT: Final = 10.0  # seconds without an answer, after which the broker counts as unavailable
OVERDUE: Final = 30.0  # seconds without a check, after which the watchdog itself counts as stuck


class Watchdog:
    """Asks the broker about each queue that has delivered nothing since the last check.

    If events have waited for a minute without a delivery, the watchdog subscribes again. After another minute it
    calls ``give_up`` with the reason. It counts checks, not seconds, so that a suspended process raises no false
    alarm.
    """

    def __init__(self, deliveries: Deliveries, give_up: Callable[[str], None]) -> None:
        self._session = deliveries.session
        self._queues = deliveries.queues
        self._give_up = give_up
        self._checks: dict[str, int] = {}  # by queue: checks in a row that found undelivered events
        self._skips: dict[str, int] = {}  # by queue: how many of the next checks skip it
        self._waiting: set[str] = set()  # queues that had undelivered events at the last check
        self._checked = time.monotonic()

    def begin(self) -> None:
        """Resets the time of the last check to now, so that a slow connection does not make the watchdog seem
        stuck."""
        self._checked = time.monotonic()

    async def run(self) -> None:
        """Checks periodically whether a queue has events that do not reach this consumer. Runs until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            for queue in list(self._queues.values()):  # a reload may add to them meanwhile
                await self._check(queue)
                self._checked = time.monotonic()

    @property
    def is_active(self) -> bool:
        """Whether the watchdog has completed a check recently, or is waiting for the broker."""
        return time.monotonic() - self._checked < OVERDUE

    def waits(self, queue: str) -> bool:
        """Returns whether the last check found events in the queue that were not being delivered."""
        return queue in self._waiting

    def is_starved(self, queue: str) -> bool:
        """Returns whether the queue's events have waited for a minute without a delivery to this consumer."""
        return queue in self._waiting and self._checks[queue] >= MAX_CHECKS

    async def _check(self, queue: QueueState) -> None:
        name = queue.name
        skips = self._skips.pop(name, 0)
        if skips and not queue.arrived:
            self._skips[name] = skips - 1
            return
        owed = await self._owed(queue)
        checks = self._checks.get(name, 0)
        if queue.arrived or not owed:
            self._waiting.discard(name)
        if queue.arrived:
            queue.arrived = False
            self._checks[name] = 0
            return
        if not owed:
            self._skips[name] = IDLE_SKIPS
            # We shall know whether a new subscription has helped when events wait again.
            self._checks[name] = MAX_CHECKS if checks >= MAX_CHECKS else 0
            return
        self._waiting.add(name)
        checks = self._checks[name] = checks + 1
        if checks == MAX_CHECKS:
            text = "%s holds %d events and none has come here for a minute: subscribing again"
            log.warning(text, name, owed)
            self._session.resubscribe(name)
        elif checks == 2 * MAX_CHECKS:
            self._give_up(
                f"{name} holds {owed} events and none has come here for two minutes, even after a new"
                " subscription: this consumer ends with status 1, for its supervisor to start another"
            )

    async def _owed(self, queue: QueueState) -> int:
        if queue.arrived or queue.prefetch is None:
            return 0
        request = asyncio.create_task(self._session.owed(queue.name))
        try:
            # A restart does not cure a broker that hangs, so the consumer stays healthy meanwhile. The request is not
            # repeated, because each one may occupy a thread until the broker answers.
            while True:
                await asyncio.wait([request], timeout=ANSWER_TIMEOUT)
                if request.done():
                    return request.result()
                self._checked = time.monotonic()
                self._waiting.clear()
        except BrokerError:  # the session repairs and logs its connection itself
            return 0
        finally:
            request.cancel()
