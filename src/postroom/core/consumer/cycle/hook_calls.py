"""Calls the hooks that must know of a burial, and limits how long the burial waits for them."""

import asyncio
import logging
from collections.abc import Coroutine
from functools import cached_property
from typing import Any, Final, Protocol

from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.brokers.session import Delivery
from postroom.core.consumer.recording.log import describe_event

log = logging.getLogger("postroom")


HOOKS_TIMEOUT: Final = 10.0  # seconds that a burial waits for the application's ``on_buried`` hooks
ABOUT_TO_EXIT: Final = "the worker is about to exit"


class Hooks(Protocol):
    """Runs the extensions' ``on_ended`` for an event, given the headers of its dead letter."""

    def stores_endings(self, queue: str, headers: Headers) -> bool:
        """Returns whether ``record`` has anything to do for such an event."""

    async def record(self, event: Delivery, headers: Headers) -> str:
        """Runs the hooks that must succeed before the burial. Returns why they have not, or an empty string."""

    async def notify(self, event: Delivery, headers: Headers) -> None:
        """Runs the application's hooks."""


class HookCalls:
    """Runs the hooks of burials as background tasks, so that a burial can stop waiting for them."""

    def __init__(self, hooks: Hooks, tasks: BackgroundTasks) -> None:
        self._hooks = hooks
        self._tasks = tasks

    async def before_burial(self, delivery: Delivery, headers: Headers) -> str:
        """Has the built-in extensions record the burial, and then waits up to ``HOOKS_TIMEOUT`` for the application's
        hooks, which may keep running. Returns why the recording has failed, or an empty string."""
        record_task = await self._wait_for_hooks(self._hooks.record(delivery, headers), None)
        if not record_task.done():
            return ABOUT_TO_EXIT
        problem = record_task.result()
        if problem:
            return problem
        if h.UNRECORDED in headers:
            return ""
        notify_task = await self._wait_for_hooks(self._hooks.notify(delivery, headers), HOOKS_TIMEOUT)
        if not notify_task.done():
            reason = ABOUT_TO_EXIT if self._exit_notice.done() else f"it takes over {HOOKS_TIMEOUT:g} s"
            log.warning(
                "job %s becomes a dead letter before on_buried is done, because %s. If the worker exits first, "
                "on_buried does not finish",
                describe_event(delivery),
                reason,
            )
        return ""

    def stop_waiting(self) -> None:
        """Lets all burials go on without their hooks, because the consumer is about to exit."""
        self._exit_notice.set_result(None)

    async def _wait_for_hooks[T](self, call: Coroutine[Any, Any, T], timeout: float | None) -> asyncio.Task[T]:
        """Starts the call, and returns its task when that ends, the timeout passes, or the consumer must exit."""
        task = self._tasks.start(call, eager_start=True)  # Most burials have no hooks to wait for.
        if not task.done():
            futures: set[asyncio.Future[Any]] = {task, self._exit_notice}
            await asyncio.wait(futures, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        return task

    @cached_property
    def _exit_notice(self) -> asyncio.Future[None]:
        """A future that completes shortly before the consumer exits, when burials must no longer wait for hooks."""
        return asyncio.get_running_loop().create_future()
