"""Tells the application's extensions when their consumer is ready, begins to stop, and has stopped."""

import asyncio
import logging
from typing import Final

from postroom.base.policy.report import ConsumerMoment
from postroom.base.policy.startup import Startup
from postroom.core.executor.protocol import Announce, HooksDone
from postroom.errors import DeclarationError

from .executor_process import ExecutorProcess
from .executors import Executors

log = logging.getLogger("postroom")

TIMEOUT: Final = 10.0  # seconds that a shutdown waits for the hooks
EXIT_TIMEOUT: Final = 2.0  # and then for the main process to exit, which a thread of the application may prevent


class Announcer:
    """Calls ``Extension.on_consumer`` in the main process, or else in an executor that serves no queues. That process
    lives as long as the consumer, even through reloads. So what one call starts is still there for the next."""

    def __init__(self, executors: Executors, startup: Startup) -> None:
        self._executors = executors
        self._is_wanted = startup.announces and startup.main_process != "executor"  # which calls the hooks itself
        self._executor: ExecutorProcess | None = None
        self._latest: asyncio.Task[None] | None = None

    def announce(self, moment: ConsumerMoment) -> None:
        """Calls the hooks in the background, after those of earlier moments."""
        if self._is_wanted:
            self._latest = asyncio.create_task(self._call(moment, self._latest))

    async def finish(self) -> None:
        """Waits up to ``TIMEOUT`` for the hooks of all announced moments, and logs an error if they still run.
        Otherwise lets the main process exit, so that it cleans up after the import."""
        if self._latest is not None and not (await asyncio.wait([self._latest], timeout=TIMEOUT))[0]:
            log.error("the application's shutdown hooks have run for %g s, so they are killed", TIMEOUT)
        elif (main := self._executors.main) is not None:
            main.end()
            await asyncio.wait([asyncio.create_task(main.answer())], timeout=EXIT_TIMEOUT)

    async def _call(self, moment: ConsumerMoment, before: "asyncio.Task[None] | None") -> None:
        if before is not None:
            await before
        try:
            if self._executor is None or self._executor.status is not None:
                self._executor = self._executors.main
            if self._executor is None:
                self._executor, _ = await self._executors.import_application(self._executors.template, serves=False)
        except (DeclarationError, ChildProcessError) as error:
            log.error("the application cannot be told that its worker is %s:\n%s", moment, error)
            return
        self._executor.send(Announce(moment))
        self._executor.is_announcing = True
        answer = await self._executor.answer()
        self._executor.is_announcing = False
        for problem in answer.errors if isinstance(answer, HooksDone) else ["its process has ended"]:
            log.error("the application failed when it was told that its worker is %s:\n%s", moment, problem)
