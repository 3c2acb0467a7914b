"""Calls the hooks that must know of a burial, and limits how long the burial waits for them."""

import asyncio
import logging
from collections.abc import Coroutine
from functools import cached_property
from typing import Any, Final, Protocol, TypeVar

from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.brokers.session import Delivery
from postroom.core.consumer.recording.log import describe_event

log = logging.getLogger("postroom")

T = TypeVar("T")

HOOKS_TIMEOUT: Final = 10.0  # seconds that a burial waits for the application's ``on_buried`` hooks


class Hooks(Protocol):
    """Runs the extensions' ``on_ended`` for an event, given the headers of its dead letter."""

    def stores_endings(self, queue: str, headers: Headers) -> bool:
        """Returns whether ``record`` has anything to do for such an event."""

    async def record(self, event: Delivery, headers: Headers) -> str:
        """Runs the hooks that must succeed before the burial. Returns why they have not, or an empty string."""

    async def notify(self, event: Delivery, headers: Headers) -> None:
        """Runs the application's hooks."""


class HookCalls:
    """Runs the ``hooks``, if there are any, among the settlement's ``tasks``."""

    def __init__(self, hooks: Hooks | None, tasks: BackgroundTasks) -> None:
        self.held_up: set[asyncio.Task[Any]] = set()  # tasks that run ``on_buried`` hooks or wait for them
        self._hooks = hooks
        self._tasks = tasks

    def stores_endings(self, queue: str, headers: Headers) -> bool:
        return self._hooks is not None and self._hooks.stores_endings(queue, headers)

    async def before_burial(self, delivery: Delivery, headers: Headers) -> str:
        """Has the built-in extensions record the burial, and then waits up to ``HOOKS_TIMEOUT`` for the application's
        hooks, which may keep running. Returns why the recording has failed, or an empty string."""
        if self._hooks is None:
            return ""
        burial = asyncio.current_task()
        assert burial is not None
        self.held_up.add(burial)
        try:
            recording = await self._wait_for_hooks(self._hooks.record(delivery, headers), None)
            if problem := recording.result() if recording.done() else "the worker is about to exit":
                return problem
            if h.UNRECORDED in headers:
                return ""
            notifying = await self._wait_for_hooks(self._hooks.notify(delivery, headers), HOOKS_TIMEOUT)
        finally:
            self.held_up.discard(burial)
        if not notifying.done():
            why = "the worker is about to exit" if self._hurry.done() else f"it takes over {HOOKS_TIMEOUT:g} s"
            log.warning("%s is buried before on_buried is done, because %s", describe_event(delivery), why)
        return ""

    def stop_waiting(self) -> None:
        """Lets all burials go on without their hooks, because the consumer is about to exit."""
        self._hurry.set_result(None)

    async def _wait_for_hooks(self, call: Coroutine[Any, Any, T], timeout: float | None) -> asyncio.Task[T]:
        task = self._tasks.start(call)
        self.held_up.add(task)
        task.add_done_callback(self.held_up.discard)
        either: set[asyncio.Future[Any]] = {task, self._hurry}
        await asyncio.wait(either, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        return task

    @cached_property
    def _hurry(self) -> asyncio.Future[None]:
        """A future that completes shortly before the consumer exits, when burials must no longer wait for hooks."""
        return asyncio.get_running_loop().create_future()
