"""Ends the work that an interrupted task has handed to threads, pools and child processes.

Cancelling a task stops none of that work, which would overlap with the event's retry. So ``watch_loop`` records
each call of ``run_in_executor`` and each subprocess in the current ``OffloadScope``.

A task that goes on after the interruption may be shielded, or may serve other events too, as that of a shared client
does. Its work is not stopped, but only waited for. If the wait lasts until the hard limit, the executor is killed.
"""

import asyncio
import signal
import socket
import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Self

from postroom.base.signals import TimeLimitReached
from postroom.base.system import process_tree, safe_points
from postroom.base.system.contexts import uninherited
from postroom.base.system.idle_threads import note_interruption
from postroom.base.system.interruption import make_interruption_class, raise_in_thread
from postroom.base.system.libraries import imported
from postroom.base.system.process_tree import Process
from postroom.core.runtime.attempt import running
from postroom.core.runtime.statements import StatementScope

from .waker import CHILD_GRACE, CLEANUP_PATIENCE, Waker, start_waker

POLL_INTERVAL: Final = 0.01
"""Seconds between the checks whether interrupted work can be stopped, or has ended."""

current_scope: Final[ContextVar[OffloadScope | None]] = uninherited("postroom_offloaded", default=None)


class OffloadScope:
    """The offloaded work of an event. As an async context manager, it surrounds a part of an event, and ends the work
    of that part if the task is cancelled. Only the loop's thread may call its methods. It has no constructor, because
    each event creates one and most never use it."""

    _outer: OffloadScope | None = None
    interrupted: frozenset[_Work] = frozenset()
    """What was running at an interruption. Work that the task's cleanup begins is left alone."""

    async def __aenter__(self) -> Self:
        watch_loop(asyncio.get_running_loop())
        self._outer = current_scope.get()
        self._token = current_scope.set(self)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        current_scope.reset(self._token)
        if isinstance(error, asyncio.CancelledError):
            attempt = running.get()
            self.interrupt(None if attempt is None else attempt.interruption())
            if (statements := StatementScope.current()) is not None:
                statements.cancel()
        if await self.end():
            raise asyncio.CancelledError

    def interrupt(self, reason: BaseException | None) -> None:
        """Begins to stop the running work. Its threads get ``reason``, or else TimeLimitReached. Call it after the
        task is cancelled and before its statements are, so that a thread gets our exception, not the database's."""
        unfinished = self.work.copy()
        self.interrupted |= unfinished
        for work in unfinished:
            work.interrupt(reason or TimeLimitReached())

    async def end(self) -> bool:
        """Waits until the interrupted work has ended, even if the task is cancelled. Returns whether it was."""
        was_cancelled = False
        for work in self.interrupted:
            work.hurry()
        while not all(work.has_ended() for work in self.interrupted):
            try:
                await asyncio.sleep(POLL_INTERVAL)
            except asyncio.CancelledError:
                was_cancelled = True
        return was_cancelled

    @property
    def work(self) -> set[_Work]:
        return vars(self).setdefault("_work", set())  # type: ignore[no-any-return]

    def with_outer(self) -> Iterator[OffloadScope]:
        yield self
        if self._outer is not None:
            yield from self._outer.with_outer()


def watch_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Wraps the methods through which the loop's tasks offload work. They are unchanged for a task outside any scope.
    A subclass would not do, because a loop may be a test's, asgiref's or uvloop's."""
    methods = vars(loop)
    if "run_in_executor" not in methods:
        methods["run_in_executor"] = partial(_run_in_executor, loop, loop.run_in_executor)
        methods["subprocess_exec"] = partial(_start_child, loop, loop.subprocess_exec)
        methods["subprocess_shell"] = partial(_start_child, loop, loop.subprocess_shell)


def _run_in_executor(
    loop: asyncio.AbstractEventLoop,
    original: Callable[..., asyncio.Future[Any]],
    /,
    executor: Executor | None,
    func: Callable[..., Any],
    *args: Any,
) -> asyncio.Future[Any]:
    scope = current_scope.get()
    # The lookup of a name has no effect, and cannot be interrupted.
    if scope is None or func is socket.getaddrinfo:
        return original(executor, func, *args)
    call = _Call(loop, scope, partial(func, *args))
    if executor is None:
        return call.follow(original(None, call))
    if isinstance(executor, getattr(imported("concurrent.futures.interpreter"), "InterpreterPoolExecutor", ())):
        call.submitted = executor.submit(func, *args)  # This pool also takes functions that cannot be pickled.
    else:
        call.submitted = executor.submit(call)
    return call.follow(asyncio.wrap_future(call.submitted, loop=loop))


async def _start_child(
    loop: asyncio.AbstractEventLoop,
    original: Callable[..., Awaitable[tuple[asyncio.SubprocessTransport, Any]]],
    /,
    *args: Any,
    **kwargs: Any,
) -> tuple[asyncio.SubprocessTransport, Any]:
    transport, protocol = await original(*args, **kwargs)
    if (scope := current_scope.get()) is not None:
        for work in scope.work.copy():
            if isinstance(work, _Child) and work.has_ended():
                work.unregister()
        _Child(loop, scope, transport).register()
    return transport, protocol


class _Work(ABC):
    """Something that the current task offloads."""

    def __init__(self, loop: asyncio.AbstractEventLoop, scope: OffloadScope) -> None:
        self._loop = loop
        self._scope = scope
        task = asyncio.current_task(loop)
        self._task = None if task is None else weakref.ref(task)
        self._reason: BaseException | None = None

    def register(self) -> None:
        for scope in self._scope.with_outer():
            scope.work.add(self)

    def unregister(self) -> None:
        for scope in self._scope.with_outer():
            scope.work.discard(self)

    def interrupt(self, reason: BaseException) -> None:
        if self._reason is None:
            self._reason = reason
            self._keep_stopping()

    def _keep_stopping(self) -> None:
        if self._is_abandoned():
            self._stop()
        if not self.has_ended():
            self._loop.call_later(POLL_INTERVAL, self._keep_stopping)

    def _is_abandoned(self) -> bool:
        """Returns whether the task that has begun this work no longer needs it."""
        task = None if self._task is None else self._task()
        return task is None or task.done() or task.cancelling() > 0

    @abstractmethod
    def _stop(self) -> None:
        """Takes the next step towards the end of the work. It is called repeatedly, and does not block."""

    def hurry(self) -> None:
        """Notes that the calling task has finished its cleanup."""
        if self._task is not None and self._task() is asyncio.current_task():
            self._task = None

    @abstractmethod
    def has_ended(self) -> bool: ...


class _Call(_Work):
    """A call in an executor. On a thread, it is interrupted as a synchronous handler is. A process pool gets only the
    plain function and is waited for, because the end of one process would fail the other calls in the pool."""

    def __init__(self, loop: asyncio.AbstractEventLoop, scope: OffloadScope, function: Callable[[], Any]) -> None:
        super().__init__(loop, scope)
        self._function = function
        self.submitted: Future[Any] | None = None
        """It is None for the loop's default executor."""
        self._awaited: asyncio.Future[Any] | None = None
        self._statements = StatementScope.current() or StatementScope()
        self._lock = threading.RLock()  # The interruption takes it too, and may arrive within ``_leave``.
        self._thread: int | None = None
        self._native_id = 0
        self._started = 0.0
        self._is_stopped = False
        self._is_interrupted = False
        self._waker: Waker | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self._function,)

    def __call__(self) -> Any:
        try:
            try:
                with self._lock:
                    if self._is_stopped:
                        raise asyncio.CancelledError
                    self._started = time.monotonic()
                    self._thread, self._native_id = threading.get_ident(), threading.get_native_id()
                return self._function()
            finally:
                self._leave()
        finally:
            self._leave()  # The interruption may have hit the first call.

    def _leave(self) -> None:
        with self._lock:
            if self._is_interrupted and self._thread is not None:
                raise_in_thread(self._thread, None)
                if self._waker is not None:
                    self._waker.finish()
                note_interruption()
            self._thread = None
            if self._awaited is None:
                self.unregister()

    def follow(self, awaited: asyncio.Future[Any]) -> asyncio.Future[Any]:
        """Keeps this call in its scopes until it has ended. Returns ``awaited``, the future of its task."""
        self._awaited = awaited
        self.register()
        awaited.add_done_callback(self._on_done)
        return awaited

    def _on_done(self, _: asyncio.Future[Any]) -> None:
        self._awaited = None
        if self.has_ended():
            self.unregister()
        elif self._reason is not None:
            self._stop()  # The task resumes next, and may block the loop until its pool has shut down.

    def _is_abandoned(self) -> bool:
        return self._awaited is None or super()._is_abandoned()

    def _stop(self) -> None:
        if self._is_interrupted:  # The thread may be holding the lock while its children end.
            return
        if self._awaited is not None:
            self._awaited.cancel()
        with self._lock:
            self._is_stopped = True
            if self._thread is None or self._is_interrupted:
                return
            assert self._reason is not None
            error = make_interruption_class(self._reason, self._on_raise)
            if safe_points.raise_if_safe(self._thread, error):
                self._prepare_interruption(error)
            else:
                safe_points.raise_at_safe_point(self._thread, partial(self._prepare_interruption, error))

    def _prepare_interruption(self, error: type[BaseException]) -> type[BaseException] | None:
        with self._lock:
            if self._thread is None or self._is_interrupted:
                return None
            self._is_interrupted = True
            self._waker = start_waker(self._thread, self._native_id, self._started, self._statements)
            return error

    def _on_raise(self) -> None:
        with self._lock:  # The exception may arrive before the waker has started.
            if self._waker is not None:
                self._waker.on_raise()

    def has_ended(self) -> bool:
        if self.submitted is not None:
            return self.submitted.done()
        return self._awaited is None and self._thread is None


class _Child(_Work):
    """A subprocess with its descendants. The task's cleanup gets some time to stop them in its own way."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, scope: OffloadScope, transport: asyncio.SubprocessTransport
    ) -> None:
        super().__init__(loop, scope)
        self._transport = transport
        self._descendants: set[Process] = set()
        self._terminate_at = 0.0
        self._kill_at: float | None = None

    def interrupt(self, reason: BaseException) -> None:
        if self._reason is None:
            self._terminate_at = time.monotonic() + CLEANUP_PATIENCE
            self._note_descendants()  # The cleanup may kill their parent, after which they cannot be found.
        super().interrupt(reason)

    def hurry(self) -> None:
        super().hurry()
        self._terminate_at = 0.0

    def _stop(self) -> None:
        now = time.monotonic()
        if self._kill_at is None and now >= self._terminate_at:
            self._kill_at = now + CHILD_GRACE
            self._send(signal.SIGTERM)
        elif self._kill_at is not None and now >= self._kill_at:
            self._send(signal.SIGKILL)

    def _send(self, number: int) -> None:
        self._note_descendants()
        if self._transport.get_returncode() is None:
            with suppress(ProcessLookupError, PermissionError):
                self._transport.send_signal(number)
        process_tree.send_signal(number, self._descendants)

    def _note_descendants(self) -> None:
        self._descendants = process_tree.with_descendants(self._descendants)
        if self._transport.get_returncode() is None:
            self._descendants |= process_tree.descendants_of(self._transport.get_pid())

    def has_ended(self) -> bool:
        has_exited = self._transport.get_returncode() is not None
        return has_exited and not any(process.is_running() for process in self._descendants)
