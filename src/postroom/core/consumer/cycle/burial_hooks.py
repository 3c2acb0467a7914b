"""Calls the hooks for an event that becomes a dead letter.

The built-in extensions *record* the burial in the state that they keep for the event, and that must succeed before
the dead letter is stored. The application is *notified* afterwards, on a best-effort basis. Each of the two has an
executor of its own, so that the application's hooks cannot delay the recording.
"""

import asyncio
import logging
import random
from typing import Final

from postroom.base.policy.retry import restart_delay
from postroom.base.wire.headers import CRASHES, UNRECORDED, number
from postroom.base.wire.message import Headers
from postroom.brokers.session import Delivery
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.recording.log import describe_event
from postroom.core.executor.protocol import CallHooks, Declared, HooksDone, Item, RecordBurial
from postroom.errors import DeclarationError

log = logging.getLogger("postroom")

HOOK_TIMEOUT: Final = 10.0  # seconds that the hooks may take for one event
MAX_TRIES: Final = 3  # for one event, if the executor dies while the hooks run
MAX_WAITING: Final = 1000  # events that wait for the application's hooks
TURN_TIMEOUT: Final = 30.0  # seconds that an event waits for its turn to be recorded
START_TIMEOUT: Final = 300.0  # seconds that the executor which records burials may take to start
IDLE_TIMEOUT: Final = 30.0  # seconds that an executor waits for another event


class BurialHooks:
    """Runs the hooks in executors that serve no queues, so a hook that hangs or crashes affects no handler. The
    ``headers`` of its methods are those of the dead letter."""

    def __init__(self, executors: Executors, declared: Declared) -> None:
        self._declared = declared
        self._recorder = _HookExecutor(executors)
        self._notifier = _HookExecutor(executors)
        self._waiting_count = 0

    def stores_endings(self, queue: str, headers: Headers) -> bool:
        """Returns whether an extension must store the ending of an event with this queue and these headers."""
        trigger_headers = UNRECORDED, *self._declared.on_buried_headers
        return queue in self._declared.on_buried or not headers.keys().isdisjoint(trigger_headers)

    async def record(self, event: Delivery, headers: Headers) -> str:
        """Has the extensions store an ending. Returns why they have not succeeded, or an empty string."""
        if not self.stores_endings(event.queue, headers):
            return ""
        try:
            async with asyncio.timeout(TURN_TIMEOUT):
                await self._recorder.lock.acquire()
        except TimeoutError:
            return f"it has waited for {TURN_TIMEOUT:g} s behind other burials"
        try:
            return await self._record(RecordBurial(event.queue, _dead_letter_item(event, headers)))
        finally:
            self._recorder.lock.release()

    async def _record(self, message: RecordBurial) -> str:
        for _ in range(MAX_TRIES):
            try:
                async with asyncio.timeout(START_TIMEOUT):
                    await self._recorder.start()
                answer = await self._recorder.call(message)
            except (DeclarationError, ChildProcessError) as error:
                return f"no executor can start:\n{error}"
            except TimeoutError:
                return "its executor has not answered in time"
            if answer is not None:
                return "\n".join(answer.errors)
        return f"its executor has ended {MAX_TRIES} times"

    async def notify(self, event: Delivery, headers: Headers) -> None:
        """Tells the extensions that observe dead letters, such as the application's ``on_buried`` hooks.
        Failures are only logged. Skips the event if ``MAX_WAITING`` others wait for their hooks."""
        has_crashed = number(headers, CRASHES) > number(event.message.headers, CRASHES)
        reports_crash = self._declared.on_crash and has_crashed
        if not self._declared.has_burial_listeners and not reports_crash:
            return
        if self._waiting_count >= MAX_WAITING:
            log.error(
                "job %s is a dead letter, but on_buried is not called for it, because %d other jobs are already "
                "waiting for that function. Check why on_buried is slow",
                describe_event(event),
                self._waiting_count,
            )
            return
        self._waiting_count += 1
        try:
            async with self._notifier.lock:
                await self._notify(
                    event, CallHooks(event.queue, _dead_letter_item(event, headers), crashed=has_crashed)
                )
        finally:
            self._waiting_count -= 1

    async def _notify(self, event: Delivery, message: CallHooks) -> None:
        for _ in range(MAX_TRIES):
            await self._start_notifier()
            try:
                answer = await self._notifier.call(message)
            except TimeoutError:
                log.error(
                    "%s: on_buried has run for %g s, so it is killed and not called again for this job. Move slow "
                    "work from that function into a job",
                    describe_event(event),
                    HOOK_TIMEOUT,
                )
                return
            if answer is not None:
                for error in answer.errors:
                    log.error(
                        "%s: an on_buried function raised an error, and is not called again for this dead "
                        "letter:\n%s",
                        describe_event(event),
                        error,
                    )
                return
        log.error(
            "%s: on_buried has not finished, because its process ended %d times. It is not called again for this "
            "job. Check whether it crashes or runs out of memory",
            describe_event(event),
            MAX_TRIES,
        )

    async def _start_notifier(self) -> None:
        failure_count = 0
        while True:
            try:
                return await self._notifier.start()
            except (DeclarationError, ChildProcessError) as error:
                if failure_count == 0:
                    log.error(
                        "on_buried cannot be called yet, because its process does not start. Postroom keeps trying. "
                        "The reason:\n%s",
                        error,
                    )
            await asyncio.sleep(restart_delay(failure_count, random.random()))
            failure_count += 1

    def reload(self, declared: Declared) -> None:
        """Switches to new declarations, and ends the hook executors, so that the next event starts ones with the new
        code."""
        self._recorder.end()
        self._notifier.end()
        self._declared = declared


class _HookExecutor:
    """An executor that starts on demand and exits when it is idle. Hold ``lock`` to use it."""

    def __init__(self, executors: Executors) -> None:
        self.lock = asyncio.Lock()
        self._executors = executors
        self._process: ExecutorProcess | None = None
        self._idle_timer: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        """Starts the executor unless it is running. Raises what ``Executors.import_application`` raises."""
        if self._process is None or self._process.stopping or self._process.status is not None:
            self._process, _ = await self._executors.import_application(self._executors.template, serves=False)

    async def call(self, message: CallHooks | RecordBurial) -> HooksDone | None:
        """Sends the message to the executor, and returns its answer, or None if it has ended. After ``HOOK_TIMEOUT``,
        kills the executor and raises TimeoutError."""
        process = self._process
        assert process is not None
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT + HOOK_TIMEOUT, self.end)
        process.send(message)
        try:
            async with asyncio.timeout(HOOK_TIMEOUT):
                answer = await process.answer()
        except TimeoutError:
            self._process = None
            process.kill()
            raise
        return answer if isinstance(answer, HooksDone) else None

    def end(self) -> None:
        if self._process is not None:
            self._process.end()


def _dead_letter_item(event: Delivery, headers: Headers) -> Item:
    return Item(event.message.id, event.message.body, headers, event.message.published, 0, event.epoch)
