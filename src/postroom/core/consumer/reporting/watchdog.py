"""Detects a subscription that delivers nothing although the queue has events for this consumer."""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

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
OVERDUE: Final = 30.0  # seconds without a check, after which the watchdog itself counts as stuck


class Watchdog:
    """Asks the broker about queues that have delivered nothing since the last check: those that had events waiting
    then, some that have just fallen silent, and a few of the others in turn. So its cost does not grow with the
    queues.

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
        self._checks: dict[str, int] = {}  # by queue: checks in a row that found undelivered events
        self.waiting: set[str] = set()
        """The queues in which the last check found events that were not being delivered."""
        self._round = 0
        self._busy: set[str] = set()  # the queues that had delivered at the last check
        self._turns: deque[tuple[int, str]] = deque()  # each queue, after the round from which it is its turn
        self._checked = time.monotonic()

    def begin(self) -> None:
        """Resets the time of the last check to now, so that a slow connection does not make the watchdog seem
        stuck."""
        self._checked = time.monotonic()

    async def run(self) -> None:
        """Checks periodically whether a queue has events that do not reach this consumer. Runs until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            for name in self._next_queues():
                await self._check(self._queues[name])
                self._checked = time.monotonic()
            self._checked = time.monotonic()

    @property
    def is_active(self) -> bool:
        """Whether the watchdog has completed a check recently, or is waiting for the broker."""
        return time.monotonic() - self._checked < OVERDUE

    def is_starved(self, queue: str) -> bool:
        """Returns whether the queue's events have waited for a minute without a delivery to this consumer."""
        return queue in self.waiting and self._checks[queue] >= MAX_CHECKS

    def _next_queues(self) -> list[str]:
        """Returns the queues to ask about in this check, and forgets the doubts about those that have delivered."""
        self._round += 1
        busy = self._cycle.arrivals
        self._cycle.arrivals = set()
        fallen_silent = sorted(self._busy - busy)[:MAX_QUESTIONS]
        self._busy = busy
        self.waiting -= busy
        for name in busy:
            self._checks.pop(name, None)
        wanted = dict.fromkeys([*sorted(self.waiting), *fallen_silent, *self._idle_in_turn()])
        return [name for name in wanted if name not in busy]

    def _idle_in_turn(self) -> list[str]:
        if len(self._turns) < len(self._queues):  # Queues are added at a reload, and never removed.
            self._turns.extendleft((0, name) for name in list(self._queues)[len(self._turns) :])
        names: list[str] = []
        while self._turns and self._turns[0][0] <= self._round and len(names) < MAX_QUESTIONS:
            _, name = self._turns.popleft()
            self._turns.append((self._round + IDLE_INTERVAL, name))
            names.append(name)
        return names

    async def _check(self, queue: QueueState) -> None:
        name = queue.name
        owed = await self._owed(queue)
        checks = self._checks.get(name, 0)
        if not owed or name in self._cycle.arrivals:
            self.waiting.discard(name)
            # We shall know whether a new subscription has helped when events wait again.
            self._checks[name] = MAX_CHECKS if checks >= MAX_CHECKS else 0
            return
        self.waiting.add(name)
        checks = self._checks[name] = checks + 1
        if checks == MAX_CHECKS:
            text = "%s holds %d jobs and none has come here for a minute: subscribing again"
            log.warning(text, name, owed)
            self._session.resubscribe(name)
        elif checks == 2 * MAX_CHECKS:
            self._give_up(
                f"{name} holds {owed} jobs and none has come here for two minutes, even after a new"
                " subscription: this worker ends with status 1, for its supervisor to start another"
            )

    async def _owed(self, queue: QueueState) -> int:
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
                self._checked = time.monotonic()
                self.waiting.clear()
        except BrokerError:  # the session repairs and logs its connection itself
            return 0
        finally:
            request.cancel()
