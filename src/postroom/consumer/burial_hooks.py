"""``on_buried``: calls the application's functions for events that are buried, and the same hooks of extensions."""

import asyncio
import logging
import random
from typing import Final

from postroom.brokers.base import Delivery
from postroom.errors import DeclarationError
from postroom.executor.protocol import CallHooks, Declared, HooksDone, Item
from postroom.policy.retry import restart_delay
from postroom.wire.headers import CRASHES, number
from postroom.wire.message import Headers

from .executor_process import ExecutorProcess, Executors
from .log import name

log = logging.getLogger("postroom")

LONGEST: Final = 10.0  # seconds that the functions may take for one event
TRIES: Final = 3  # how often they are called for an event if their executor ends meanwhile
MOST_WAITING: Final = 1000
LINGERS: Final = 30.0  # seconds that their executor waits for another event


class BurialHooks:
    """Calls the functions for one event after the other, in an executor that serves no queues. So functions that hang
    or crash affect no worker. The executor starts with the first event, and ends when there are no more.
    ``declared``: what the application declares."""

    def __init__(self, executors: Executors) -> None:
        self.declared: Declared
        self._executors = executors
        self._executor: ExecutorProcess | None = None
        self._turn = asyncio.Lock()
        self._waiting = 0
        self._dismissal: asyncio.TimerHandle | None = None

    async def call(self, event: Delivery, headers: Headers) -> None:
        """Calls the functions for this event. The headers are those of its dead letter."""
        crashed = number(headers, CRASHES) > number(event.message.headers, CRASHES)
        declared = self.declared
        by_header = any(header in headers for header in declared.on_buried_headers)
        if not (event.queue in declared.on_buried or by_header or (declared.on_crash and crashed)):
            return
        if self._waiting >= MOST_WAITING:
            log.error("%s: on_buried is not called, because %d events wait for it", name(event), self._waiting)
            return
        self._waiting += 1
        try:
            async with self._turn:
                await self._call(event, headers, crashed)
        finally:
            self._waiting -= 1

    async def _call(self, event: Delivery, headers: Headers, crashed: bool) -> None:
        message = event.message
        item = Item(message.id, message.body, headers, message.published, 0)
        for _ in range(TRIES):
            executor = await self._started()
            executor.send(CallHooks(event.queue, item, crashed))
            try:
                async with asyncio.timeout(LONGEST):
                    answer = await executor.answer()
            except TimeoutError:
                log.error("%s: on_buried has run for %g s, so it is killed", name(event), LONGEST)
                self._executor = None
                executor.kill()
                return
            if isinstance(answer, HooksDone):
                for error in answer.errors:
                    log.error("%s: a function of on_buried has raised:\n%s", name(event), error)
                return
        log.error("%s: on_buried has not finished, because its process ended %d times", name(event), TRIES)

    async def _started(self) -> ExecutorProcess:
        if self._dismissal is not None:
            self._dismissal.cancel()
        self._dismissal = asyncio.get_running_loop().call_later(LINGERS + LONGEST, self.dismiss)
        failures = 0
        while self._executor is None or self._executor.stopping or self._executor.process.returncode is not None:
            try:
                self._executor, _ = await self._executors.first(serves=False)
            except (DeclarationError, ChildProcessError) as error:
                if failures == 0:
                    log.error("on_buried cannot be called yet; Postroom keeps trying. The reason:\n%s", error)
                await asyncio.sleep(restart_delay(failures, random.random()))
                failures += 1
        return self._executor

    def dismiss(self) -> None:
        """Ends the executor when it is done. The next event starts another one, with the application's present
        code."""
        if self._executor is not None:
            self._executor.end()
