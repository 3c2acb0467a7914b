"""Tells the application's extensions when their consumer is ready, begins to stop, and has stopped."""

import asyncio
import logging
from typing import Final

from postroom.base.policy.report import ConsumerMoment
from postroom.base.policy.startup import Startup
from postroom.core.executor.protocol import HooksDone
from postroom.errors import DeclarationError

from .executor_process import ExecutorProcess
from .executors import Executors

log = logging.getLogger("postroom")

HOOKS_TIMEOUT: Final = 10.0  # seconds that a shutdown waits for the hooks
EXIT_TIMEOUT: Final = 2.0  # seconds that the main process gets to exit, which one of its threads may prevent


class Announcer:
    """Calls ``Extension.on_consumer`` in the main process, or else in an executor that serves no queues. That process
    lives as long as the consumer, even through reloads. So what one call starts is still there for the next."""

    def __init__(self, executors: Executors, startup: Startup) -> None:
        self._executors = executors
        # A main process that is an executor calls the hooks itself.
        self._is_enabled = startup.announces and startup.main_process != "executor"
        self._executor: ExecutorProcess | None = None
        self._latest_call: asyncio.Task[None] | None = None

    def announce(self, moment: ConsumerMoment) -> None:
        """Calls the hooks in the background, after those of earlier moments."""
        if self._is_enabled:
            self._latest_call = asyncio.create_task(self._call_hooks(moment, self._latest_call))

    async def finish(self) -> None:
        """Waits up to ``HOOKS_TIMEOUT`` for the hooks of all announced moments, and logs an error if they still run.
        Otherwise lets the main process exit, so that it cleans up after the import."""
        if self._latest_call is not None:
            finished_calls, _ = await asyncio.wait([self._latest_call], timeout=HOOKS_TIMEOUT)
            if not finished_calls:
                log.error(
                    "the application's shutdown hooks have run for %g s, so they are killed. Their cleanup may be "
                    "incomplete. Check what they wait for",
                    HOOKS_TIMEOUT,
                )
                return
        main_process = self._executors.main
        if main_process is not None:
            main_process.end()
            await asyncio.wait([asyncio.create_task(main_process.answer())], timeout=EXIT_TIMEOUT)

    async def _call_hooks(self, moment: ConsumerMoment, previous_call: asyncio.Task[None] | None) -> None:
        if previous_call is not None:
            await previous_call
        try:
            if self._executor is None or self._executor.status is not None:
                self._executor = self._executors.main
            if self._executor is None:
                self._executor, _ = await self._executors.import_application(self._executors.template, serves=False)
        except (DeclarationError, ChildProcessError) as error:
            log.error(
                'the application\'s hooks for "worker is %s" were not called, because the application cannot be '
                "imported:\n%s",
                moment,
                error,
            )
            return
        answer = await self._executor.announce(moment)
        problems = answer.errors if isinstance(answer, HooksDone) else ["its process has ended"]
        for problem in problems:
            log.error(
                'one of the application\'s hooks for "worker is %s" failed, and is not retried:\n%s', moment, problem
            )
