"""Logs one line for each pause and each resume, although the broker reports them queue by queue."""

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import Final

from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.system.threads import in_background
from postroom.base.text.shell import shell_command
from postroom.base.wire.flow_queues import steps_queue
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.base import Broker
from postroom.errors import BrokerError

log = logging.getLogger("postroom")

QUIET_TIME: Final = 0.5
"""Seconds without a further report, after which the broker has reported all queues of a pause."""


class PauseLog:
    def __init__(self, broker: Broker, loop: asyncio.AbstractEventLoop) -> None:
        self._broker = broker
        self._loop = loop
        self._paused: set[str] = set()
        self._logged: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = BackgroundTasks(loop)

    def note(self, queue: str, *, is_paused: bool) -> None:
        if is_paused == (queue in self._paused):
            return
        self._paused ^= {queue}
        if self._timer is not None:
            self._timer.cancel()
        self._tasks.cancel()
        self._timer = self._loop.call_later(QUIET_TIME, lambda: self._tasks.start(self._log_changes()))

    async def _log_changes(self) -> None:
        names = self._paused - {steps_queue(queue) for queue in self._paused}  # They resume with their flow.
        with suppress(BrokerError):  # The session reports an outage.
            if names and await self._are_all_paused():
                names = {ALL_QUEUES}
        for name in sorted(self._logged - names - self._paused):
            log.warning("%s", "the pause of all queues has ended" if name == ALL_QUEUES else f"{name} is resumed")
        for name in sorted(names - self._logged):
            if name == ALL_QUEUES:
                log.warning("everything is paused, so no job starts. To resume, run: postroom resume --all")
            else:
                text = "%s is paused, so none of its jobs start. To resume it, run: %s"
                log.warning(text, name, shell_command(t"postroom resume {name}"))
        self._logged = names

    async def _are_all_paused(self) -> bool:
        return await asyncio.wrap_future(in_background(partial(self._broker.is_paused, ALL_QUEUES)))
