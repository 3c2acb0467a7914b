"""Logs that the worker's size holds a backlog back, and which option changes that."""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from postroom.base import bottlenecks
from postroom.base.policy.report import Bottleneck
from postroom.brokers.base import Broker
from postroom.core.consumer.queue_state import QueueState
from postroom.errors import BrokerError

log = logging.getLogger("postroom")

CHECK_INTERVAL: Final = 1.0
FULL_CHECKS: Final = 5
"""So many checks must find all slots of a queue in use, so that a brief burst is not logged."""
GROWING_CHECKS: Final = 20
"""The same for a queue that is still growing, which will soon have a more useful reason."""
REPEAT_INTERVAL: Final = 60.0
"""The least seconds between two lines about one queue."""


class BacklogLog:
    """``full_queues`` returns the queues that use all their slots."""

    def __init__(self, broker: Broker, full_queues: Callable[[], list[QueueState]]) -> None:
        self._broker = broker
        self._full_queues = full_queues
        self._checks: Counter[QueueState] = Counter()
        self._quiet_until: dict[QueueState, float] = {}

    async def run(self) -> None:
        """Runs until it is cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            for queue in await self._with_backlog(self._due_queues()):
                self._quiet_until[queue] = time.monotonic() + REPEAT_INTERVAL
                reason = bottlenecks.explain(
                    queue.capacity.bottleneck, queue.declaration.declared_by, queue.capacity.slots
                )
                log.info("the backlog of %s is held back: %s", queue.name, reason)

    def _due_queues(self) -> list[QueueState]:
        """Returns the queues that have been full for long enough, and were not logged recently."""
        now = time.monotonic()
        full = [queue for queue in self._full_queues() if now >= self._quiet_until.get(queue, now)]
        self._checks -= Counter(self._checks.keys() - full)
        self._checks.update(full)
        due = [queue for queue in full if self._checks[queue] >= _checks_needed(queue)]
        for queue in due:
            del self._checks[queue]
        return due

    async def _with_backlog(self, queues: list[QueueState]) -> list[QueueState]:
        """Returns those whose jobs wait. Slow jobs are not prefetched, so only the broker knows about them."""
        waiting = [queue for queue in queues if queue.waiting]
        unknown = {queue.name: queue for queue in queues if not queue.waiting}
        if not unknown:
            return waiting
        try:
            answers = await asyncio.to_thread(self._broker.all_figures, list(unknown))
        except BrokerError:  # The session logs an outage itself.
            return waiting
        for name, figures in answers.items():
            if not isinstance(figures, BrokerError) and figures.ready:
                waiting.append(unknown[name])
            else:  # One long job fills a serial queue, and must not cause a stream of requests.
                self._quiet_until[unknown[name]] = time.monotonic() + REPEAT_INTERVAL / 2
        return waiting


def _checks_needed(queue: QueueState) -> int:
    is_growing = queue.capacity.bottleneck in (Bottleneck.STARTING, Bottleneck.UNPROVEN)
    return GROWING_CHECKS if is_growing else FULL_CHECKS
