"""Announces in a stream for how long this consumer may be running events.

A broker forgets a consumer whose connection ends, although its events go on running. These notices outlast the
connection, so ``pause --wait`` can tell that a consumer is missing, and for how long that matters. They are written
in the background, so no event waits for one. An idle consumer writes none.
"""

import asyncio
import logging
import math
import os
import time
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import Struct

from postroom.base.system import process_tree
from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.system.threads import in_background
from postroom.base.wire.stream import RECENT_SUFFIX
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import TypedStream
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.options import DEFAULT_TIMEOUT
from postroom.errors import PostroomError

log = logging.getLogger("postroom")

STREAM: Final = "postroom.work" + RECENT_SUFFIX  # restricted accounts on RabbitMQ may read names with this prefix
RENEW_INTERVAL: Final = 30.0
CHECK_INTERVAL: Final = 1.0
"""Seconds between two looks at the running events. One whose time limit is not its queue's, or that has none, extends
the notice once it has run for so long."""
MARGIN: Final = 60.0
"""Seconds that a notice lasts beyond the time limits. They cover the events that start before its renewal."""
MAX_SECONDS: Final = 3600.0
"""The most that a notice lasts, even for an event without a time limit."""
APPEND_TIMEOUT: Final = 2.0


class WorkNotice(Struct, frozen=True):
    """Says that a consumer may be running events of these ``queues`` for so many ``seconds`` from now. It replaces
    the consumer's earlier notices. ``pid_namespace`` says where its ``pid`` is valid, if that is known."""

    consumer: str
    queues: list[str]
    seconds: float
    pid: int
    pid_namespace: str


class WorkNotices:
    """Writes the notices of the consumer ``name``."""

    def __init__(self, broker: Broker, name: str, active: ActiveQueues[QueueState], executors: Executors) -> None:
        self._stream = TypedStream(broker, STREAM, WorkNotice)
        self._name = name
        self._active = active
        self._executors = executors
        self._tasks = BackgroundTasks()
        self._has_work = asyncio.Event()
        self._is_finished = asyncio.Event()
        self._recent_queues: dict[str, QueueDeclaration] = {}  # those that have become active since the last notice
        self._announced_queues: set[str] = set()
        self._announced_seconds = 0.0
        self._announced_at = -math.inf
        active.listen(self._note_activation)

    def start(self, queues: Collection[QueueDeclaration]) -> None:
        """Begins to write notices. The first covers all ``queues``, so that it is ahead of their first events."""
        self._recent_queues |= {queue.name: queue for queue in queues}
        self._tasks.start(self._run())

    async def finish(self) -> None:
        """Announces that the consumer runs no event any more, unless the broker is unavailable."""
        self._is_finished.set()
        self._has_work.set()
        await self._tasks.wait(APPEND_TIMEOUT)
        self._tasks.cancel()

    def _note_activation(self, queue: QueueState) -> None:
        self._recent_queues[queue.name] = queue.declaration
        self._has_work.set()

    async def _run(self) -> None:
        while not self._is_finished.is_set():
            await self._renew()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_finished.wait(), CHECK_INTERVAL)
            if not (self._announced_queues or self._recent_queues or self._is_finished.is_set()):
                self._has_work.clear()
                await self._has_work.wait()
        if self._announced_queues:
            await self._announce(set(), 0.0)

    async def _renew(self) -> None:
        """Writes a notice if the last one is old, or does not cover the present work."""
        queues = self._recent_queues | {queue.name: queue.declaration for queue in self._active.all()}
        seconds = min(MARGIN + self._longest_time_limit(queues.values()), MAX_SECONDS)
        is_covered = queues.keys() <= self._announced_queues and seconds <= self._announced_seconds
        if is_covered and time.monotonic() < self._announced_at + RENEW_INTERVAL:
            return
        self._recent_queues.clear()
        if not await self._announce(set(queues), seconds):
            self._recent_queues |= queues

    def _longest_time_limit(self, queues: Collection[QueueDeclaration]) -> float:
        """Returns the longest time limit of the running events, and of those that these queues may start."""
        limits = [queue.timeout or DEFAULT_TIMEOUT for queue in queues]
        slots = [slot for executor in self._executors.all if executor.ready for slot in executor.workload.busy()]
        limits += [slot.limit or math.inf for slot in slots if slot.seconds >= CHECK_INTERVAL]
        return max(limits, default=0.0)

    async def _announce(self, queues: set[str], seconds: float) -> bool:
        """Appends a notice, and returns whether the broker has confirmed it."""
        notice = WorkNotice(self._name, sorted(queues), seconds, os.getpid(), process_tree.pid_namespace())
        try:
            await asyncio.wrap_future(in_background(partial(self._stream.append, notice, APPEND_TIMEOUT)))
        except PostroomError as error:  # The session reports an outage, and the metrics a stream that is refused.
            log.debug("%s cannot be written: %s", STREAM, error)
            return False
        self._announced_queues = queues
        self._announced_seconds = seconds
        self._announced_at = time.monotonic()
        return True
