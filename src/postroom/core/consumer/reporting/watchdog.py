"""Detects a subscription that delivers nothing although the queue has events for this consumer."""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from postroom.brokers.session import Session
from postroom.core.consumer.cycle.cycle import Cycle
from postroom.core.consumer.queue_state import QueueState
from postroom.errors import BrokerError

log = logging.getLogger("postroom")

CHECK_INTERVAL: Final = 10.0  # seconds
MAX_CHECKS: Final = 6  # checks in a row that find undelivered events, before the watchdog acts
IDLE_INTERVAL: Final = 3  # the least number of checks between two questions about an empty queue
MAX_QUESTIONS: Final = 10  # in a check, about queues that have just fallen silent, and again about idle ones
ANSWER_TIMEOUT: Final = 10.0  # seconds without an answer, after which the broker counts as unavailable
STUCK_AFTER: Final = 30.0  # seconds without a check, after which the watchdog itself counts as stuck


class _IdleCheck(NamedTuple):
    """The round of checks from which the watchdog asks about a queue again, even if that is idle."""

    due_round: int
    queue: str


class Watchdog:
    """Asks the broker whether events wait in queues that have delivered nothing since the last check.

    A consumer may serve a thousand queues, so each check asks only about these:

    - all that had undelivered events at the last check,
    - a few that have just stopped delivering,
    - a few of the others, in turn.

    If events have waited for a minute without a delivery, the watchdog subscribes again. After another minute it
    calls ``give_up`` with the reason. It counts checks, not seconds, so that a suspended process raises no false
    alarm.
    """

    def __init__(
        self, session: Session, queues: Mapping[str, QueueState], cycle: Cycle, give_up: Callable[[str], None]
    ) -> None:
        self._session = session
        self._queues = queues
        self._cycle = cycle
        self._give_up = give_up
        self._failed_checks: dict[str, int] = {}  # by queue: checks in a row that found undelivered events
        self.stalled_queues: set[str] = set()
        """The queues in which the last check found events that were not being delivered."""
        self._round = 0
        self._delivering_queues: set[str] = set()  # the queues that had delivered at the last check
        self._idle_checks: deque[_IdleCheck] = deque()  # one for each queue, the earliest first
        self._checked_at = time.monotonic()

    def begin(self) -> None:
        """Resets the time of the last check to now, so that a slow connection does not make the watchdog seem
        stuck."""
        self._checked_at = time.monotonic()

    async def run(self) -> None:
        """Checks periodically whether a queue has events that do not reach this consumer. Runs until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            for name in self._next_queues():
                await self._check(self._queues[name])
                self._checked_at = time.monotonic()
            self._checked_at = time.monotonic()

    @property
    def is_active(self) -> bool:
        """Whether the watchdog has completed a check recently, or is waiting for the broker."""
        return time.monotonic() - self._checked_at < STUCK_AFTER

    def is_starved(self, queue: str) -> bool:
        """Returns whether the queue's events have waited for a minute without a delivery to this consumer."""
        return queue in self.stalled_queues and self._failed_checks[queue] >= MAX_CHECKS

    def _next_queues(self) -> list[str]:
        """Returns the queues to ask about in this check, and forgets the doubts about those that have delivered."""
        self._round += 1
        delivering_queues = self._cycle.take_delivering_queues()
        newly_silent_queues = sorted(self._delivering_queues - delivering_queues)[:MAX_QUESTIONS]
        self._delivering_queues = delivering_queues
        self.stalled_queues -= delivering_queues
        for name in delivering_queues:
            self._failed_checks.pop(name, None)
        candidates = dict.fromkeys([*sorted(self.stalled_queues), *newly_silent_queues, *self._next_idle_queues()])
        return [name for name in candidates if name not in delivering_queues]

    def _next_idle_queues(self) -> list[str]:
        if len(self._idle_checks) < len(self._queues):  # Queues are added at a reload, and never removed.
            new_names = list(self._queues)[len(self._idle_checks) :]
            self._idle_checks.extendleft(_IdleCheck(0, name) for name in new_names)
        names: list[str] = []
        while self._idle_checks and self._idle_checks[0].due_round <= self._round and len(names) < MAX_QUESTIONS:
            name = self._idle_checks.popleft().queue
            self._idle_checks.append(_IdleCheck(self._round + IDLE_INTERVAL, name))
            names.append(name)
        return names

    async def _check(self, queue: QueueState) -> None:
        name = queue.name
        undelivered_count = await self._count_undelivered(queue)
        failed_checks = self._failed_checks.get(name, 0)
        if not undelivered_count or self._cycle.has_delivered(name):
            self.stalled_queues.discard(name)
            # Only a delivery shows that a new subscription has helped. Until then, its second minute starts over.
            self._failed_checks[name] = MAX_CHECKS if failed_checks >= MAX_CHECKS else 0
            return
        self.stalled_queues.add(name)
        failed_checks += 1
        self._failed_checks[name] = failed_checks
        if failed_checks == MAX_CHECKS:
            text = (
                "%s has %d jobs waiting, but the broker has delivered none to this worker for a minute. The worker "
                "is subscribing again, and exits if that does not help"
            )
            log.warning(text, name, undelivered_count)
            self._session.resubscribe(name)
        elif failed_checks == 2 * MAX_CHECKS:
            self._give_up(
                f"{name} has {undelivered_count} jobs waiting, but the broker has delivered none to this worker for "
                "two minutes, even after a new subscription. This worker ends with status 1, so that its supervisor "
                "starts another. If this repeats, check the broker"
            )

    async def _count_undelivered(self, queue: QueueState) -> int:
        """Returns how many events the broker should have delivered to this consumer, or 0 if it cannot tell."""
        if not queue.is_subscribed:
            return 0
        request = asyncio.create_task(self._session.owed(queue.name))
        try:
            # A restart does not cure a broker that hangs, so the consumer stays healthy meanwhile. The request is not
            # repeated, because each one may occupy a thread until the broker answers.
            while True:
                await asyncio.wait([request], timeout=ANSWER_TIMEOUT)
                if request.done():
                    return request.result()
                self._checked_at = time.monotonic()
                self.stalled_queues.clear()
        except BrokerError:  # the session repairs and logs its connection itself
            return 0
        finally:
            request.cancel()
