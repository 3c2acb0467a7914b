"""``Run`` and ``AsyncRun``, the first argument of a flow's function. Their methods run steps and checkpoint the
results."""

import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, NoReturn, Protocol, Self, overload
lazy import asyncio

from postroom.base.signals import Retry
from postroom.base.system.durations import Duration, in_seconds
from postroom.errors import StepFailed
from postroom.extend import Api, Queue, Specification, current_attempt

from . import steps
from .bytecode import digest_of_instructions
from .definition import StepOptions
from .exactly_once import in_async_transaction
from .execution import Execution, Pause
from .failure import FAILURES, check_attempts
from .functions import check
from .lingering import Operation, complete, complete_async
from .step_context import call_function, call_in_thread, call_step, call_to_the_end, idempotent, unless_cut_short
from .step_keys import Step
from .timeouts import is_under_timeout

_DEFAULTS = StepOptions()


class _ChildFlow[**P](Protocol):
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...


class _Operations:
    """What ``Run`` and ``AsyncRun`` share."""

    def __init__(self, execution: Execution, options: StepOptions = _DEFAULTS) -> None:
        self._execution = execution
        self._options = options
        self.id: str = execution.journal.id

    def options(
        self,
        *,
        name: str | None = None,
        max_attempts: int | None = None,
        timeout: Duration | None = None,
        backoff: Duration | Sequence[Duration] | None = None,
        retry_for: Duration | None = None,
    ) -> Self:
        """Returns the run with options for one ``step``, ``once``, ``each`` or ``all``, as in
        ``run.options(max_attempts=1).step(charge, order)``.

        A child flow has its own retries and timeout. So does a ``Queue`` that you pass instead of a function, as in
        ``run.step(receipts, order)``. For such a step, those options raise ``DeclarationError``.

        Args:
            name: Identifies the step instead of its function, which can then be renamed or replaced while flows wait.
            max_attempts: Replaces the number of attempts of the flow, or of the job that is called.
            timeout: Replaces their time limit.
            backoff: Replaces their backoff. It may be a list of delays.
            retry_for: Replaces their ``retry_for``. Without ``max_attempts``, the number of attempts is not limited.
        """
        durations = {"timeout": timeout, "backoff": backoff, "retry_for": retry_for}
        given = {option: value for option, value in durations.items() if value is not None}
        parsed = Specification.parse(Api.FLOW, "a step", given).given
        return type(self)(self._execution, StepOptions(name, max_attempts, **parsed))

    def patched(self, name: str) -> bool:
        """Returns False if the flow has passed this point before the call was added to its code, and True otherwise.

        Args:
            name: Identifies the change. The answer for a name stays the same until the flow ends or restarts.
        """
        with self._execution:
            return self._execution.patched(name)

    def _payload(self, queue: Queue[Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Sequence[Any]:
        if len(args) != 1 or kwargs:
            self._execution.refuse(f"must give a step on queue {queue.name!r} one payload: run.step(QUEUE, payload)")
        return args

    def _each(self, function: Any, listed: steps.Listed, once: bool, return_exceptions: bool) -> Operation[list[Any]]:
        values = listed.values
        steps.check_count(len(values))
        if isinstance(function, Queue):
            items = steps.in_queue(function, values, once=once, options=self._options)
        else:
            check(function, may_be_async=True)
            calls = [partial(function, value) for value in values]
            items = steps.of_function(self._execution.definition, function, calls, once=once, options=self._options)
        items.callers_order = listed.callers_order
        return (yield from self._execution.parallel(items, return_exceptions=return_exceptions))

    def _all(self, calls: Sequence[Callable[[], Any]], once: bool, return_exceptions: bool) -> Operation[list[Any]]:
        steps.check_count(len(calls))
        items = steps.of_calls(self._execution.definition, calls, once=once, options=self._options)
        return (yield from self._execution.parallel(items, return_exceptions=return_exceptions))

    def _job(self, function: Any, args: Sequence[Any], kwargs: dict[str, Any], once: bool) -> Operation[Any]:
        """Returns the result of a job or a flow that runs in its own queue."""
        call = partial(function, *args, **kwargs)
        items = steps.of_function(self._execution.definition, function, [call], once=once, options=self._options)
        (result,) = yield from self._execution.parallel(items, return_exceptions=False)
        return result

    def _sleep(self, seconds: Pause, parts: dict[str, float], site: str) -> Operation[None]:
        if parts and (duration := in_seconds(seconds)) is not None:
            seconds = timedelta(seconds=duration)
        if parts and isinstance(seconds, timedelta | datetime):  # The execution refuses anything else.
            seconds += timedelta(**parts)
        yield from self._execution.sleep(seconds, site)


class Run(_Operations):
    """One run of a flow's function.

    The function is replayed from the top after each interruption, failure and wait. A step that has finished does not
    run again, but returns its checkpoint at once. All other code runs every time. So side effects, and anything that
    can change, such as the time or a query, belong in a step.

    If the flow is cancelled, the first step, sleep or wait that has not finished raises ``JobCancelled``. Later steps
    run as usual, so that they can clean up.

    Attributes:
        id (str): The id that ``enqueue`` has returned, which ``notify_flow`` takes.
    """

    @overload
    def step[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def step[**P](self, function: _ChildFlow[P], /, *args: P.args, **kwargs: P.kwargs) -> Any: ...
    @overload
    def step[R](self, function: Queue[R], payload: R, /) -> Any: ...
    def step(self, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Calls the function, and checkpoints and returns its result, which must be JSON of the annotated type.

        A job with options runs in its own queue, with those options, and so does another flow. This flow is suspended
        meanwhile. Given a ``Queue`` and a payload, it enqueues a job there, and returns that job's result.

        Args:
            function: A function, a job, a flow or a ``Queue``.
            *args: The function's positional arguments, or the payload.
            **kwargs: The function's keyword arguments.

        Raises:
            StepFailed: The step has used up ``max_attempts``, or has raised ``Bury``.
        """
        if isinstance(function, Queue):
            return self.each(function, self._payload(function, args, kwargs))[0]
        return self._step(function, args, kwargs, once=False)

    def once[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls a function like ``step``, in a transaction of the application's database that also stores its result.

        The function's writes to that database, and the jobs that it enqueues, take effect exactly once, even if the
        process is killed. With SQLAlchemy, the function gets its session from
        ``postroom.sqlalchemy.current_session()``.
        """
        result: T = self._step(function, args, kwargs, once=True)
        return result

    def _step(self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any], once: bool) -> Any:
        execution = self._execution
        with execution:
            if not execution.runs_in_place(function, args, kwargs, self._options):
                return complete(self._job(function, args, kwargs, once=once))
            step = execution.find_step(function, args, kwargs, self._options, once=once)
            if step.row is None:
                execution.leave_if_due(step, function)
                execution.start(step)
                act = partial(unless_cut_short, partial(function, *args, **kwargs))
                try:
                    check_attempts(current_attempt(), self._options.retries)
                    with idempotent(partial(execution.keys.use, step)):
                        result = execution.run_once(step, act) if once else execution.encode(step, act())
                except FAILURES as error:
                    execution.fail(step, error)
                else:
                    execution.finish(step, result)
            return execution.result_of(step)

    @overload
    def each[T, R](
        self,
        function: Callable[[T], R],
        items: Iterable[T],
        /,
        *,
        once: bool = ...,
        return_exceptions: Literal[False] = ...,
    ) -> list[R]: ...
    @overload
    def each[T, R](
        self, function: Callable[[T], R], items: Iterable[T], /, *, once: bool = ..., return_exceptions: bool
    ) -> list[R | StepFailed]: ...
    @overload
    def each[T](
        self,
        function: _ChildFlow[[T]] | Queue[T],
        items: Iterable[T],
        /,
        *,
        once: bool = ...,
        return_exceptions: bool = ...,
    ) -> list[Any]: ...
    def each(
        self, function: Any, items: Iterable[Any], /, *, once: bool = False, return_exceptions: bool = False
    ) -> list[Any]:
        """Calls the function with each item in parallel, as separate jobs that any machine may run, and returns the
        results in the order of the items.

        Args:
            function: A function, a job or a flow that takes one item, or a ``Queue`` in which each item is enqueued.
            items: Up to 100,000 items. Sort a set that you have made yourself, because it has no order.
            once: Each call runs as in ``Run.once``.
            return_exceptions: The list has a ``StepFailed`` in place of each missing result, and none is raised.

        Raises:
            StepFailed: A call has failed permanently. It is raised when all calls have ended.
        """
        listed = steps.listed(items)  # a generator may run steps of its own
        with self._execution:
            return complete(self._each(function, listed, once=once, return_exceptions=return_exceptions))

    def all(self, *calls: Callable[[], Any], once: bool = False, return_exceptions: bool = False) -> list[Any]:
        """Calls different functions in parallel, like ``each``: ``run.all(partial(resize, a), partial(scan, a))``.

        Args:
            *calls: The functions, with their arguments bound by ``functools.partial``.
        """
        with self._execution:
            return complete(self._all(calls, once=once, return_exceptions=return_exceptions))

    def sleep(self, /, seconds: Pause = 0, **parts: float) -> None:
        """Suspends the flow for up to a year, as in ``run.sleep("1d")``. The flow occupies no worker meanwhile.

        Args:
            seconds: A duration such as ``"2d"``, or a ``datetime`` with a time zone.
            **parts: The keyword arguments of ``timedelta``.
        """
        with self._execution:
            complete(self._sleep(seconds, parts, _call_site()))

    @overload
    def wait_for[T](self, name: str, timeout: Pause | None = None, *, type: type[T]) -> T: ...
    @overload
    def wait_for(self, name: str, timeout: Pause | None = None, *, type: object = ...) -> Any: ...
    def wait_for(self, name: str, timeout: Pause | None = None, *, type: object = Any) -> Any:
        """Suspends the flow until ``notify_flow(…, name, value)`` is called, and returns the value. Notifications may
        arrive earlier, and those of one name are returned in order.

        Args:
            name: The name of the notification.
            timeout: A duration or a ``datetime``, up to a year ahead.
            type: The type of the value, which can be any that a job's argument can have. Standard types, such as
                ``Decimal``, need none. A value that does not fit is set aside, and the flow keeps waiting.

        Raises:
            TimeoutError: The timeout is over. A notification that was sent before then wins.
        """
        with self._execution:
            return self._execution.wait((name,), timeout, type)[1]

    def wait_for_any(self, *names: str, timeout: Pause | None = None) -> tuple[str, Any]:
        """Waits like ``wait_for`` for the first notification with one of these names, and returns its name and value.
        The others are left for later waits.

        Args:
            *names: The names of the notifications.
        """
        with self._execution:
            return self._execution.wait(names, timeout)

    def restart(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        """Starts the function again with new arguments and without checkpoints, so that a long loop does not slow
        down its replay. The flow keeps its id, and the notifications that it has not taken yet.

        Args:
            *args: The positional arguments that follow ``run``.
            **kwargs: The keyword arguments.
        """
        with self._execution:
            self._execution.restart(args, kwargs)


class AsyncRun(_Operations):
    """The first argument of an async flow. It has the methods of ``Run``, and all but ``options`` and ``patched`` are
    awaited, one at a time, in any task. A step may be an async function, or a plain one, which runs in a thread."""

    async def _refuse_overlap(self) -> None:
        """Lets the tasks that were created together with this one start, so that steps under ``asyncio.gather`` are
        refused before the first has any effect."""
        if asyncio.current_task() is not self._execution.task:
            await asyncio.sleep(0)
            self._execution.check_not_left()

    @overload
    async def step[**P, T](self, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def step[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def step[**P](self, function: _ChildFlow[P], /, *args: P.args, **kwargs: P.kwargs) -> Any: ...
    @overload
    async def step[R](self, function: Queue[R], payload: R, /) -> Any: ...
    async def step(self, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Runs a step and checkpoints its result, as ``Run.step`` does."""
        if isinstance(function, Queue):
            return (await self.each(function, self._payload(function, args, kwargs)))[0]
        return await self._step(function, args, kwargs, once=False)

    @overload
    async def once[**P, T](self, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def once[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    async def once(self, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Runs a step like ``Run.once``. An async function needs an async engine of SQLAlchemy, and gets its session
        from ``postroom.sqlalchemy.current_async_session()``. Django has no async transactions."""
        return await self._step(function, args, kwargs, once=True)

    async def _step(
        self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any], once: bool
    ) -> Any:
        execution = self._execution
        if not execution.runs_in_place(function, args, kwargs, self._options):
            return await self._waiting(self._job(function, args, kwargs, once))
        with execution:
            await self._refuse_overlap()
            step = execution.find_step(function, args, kwargs, self._options, once=once)
            if step.row is None:
                if execution.may_leave(function):
                    await call_in_thread(partial(execution.leave_if_due, step, function))
                await (call_in_thread if once else self._unless_cancelled)(partial(execution.start, step))
                try:
                    check_attempts(current_attempt(), self._options.retries)
                    result = await self._call(step, partial(function, *args, **kwargs), once=once)
                except FAILURES as error:
                    await call_to_the_end(current_attempt(), partial(execution.fail, step, error))
                else:
                    await self._finish(step, result)
            return await self._unless_cancelled(partial(execution.result_of, step))

    async def _finish(self, step: Step, result: tuple[bytes, str]) -> None:
        """Checkpoints a step's result, even if a timeout of the flow's own cancels the task meanwhile. There is then
        no step to fail, so it raises Retry, which replays the flow without using up an attempt."""
        execution = self._execution
        attempt = current_attempt()
        was_cancelled = False
        try:
            if await execution.try_finish(step, result):
                return
        except asyncio.CancelledError:
            if attempt.interruption() is not None:
                raise
            was_cancelled = True
        if await call_to_the_end(attempt, partial(execution.finish, step, result)) or was_cancelled:
            raise Retry("the flow continues with its next step", after=0)

    async def _unless_cancelled[T](self, act: Callable[[], T]) -> T:
        """Returns ``act()``, which runs on a thread if the flow is cancelled, because only then may it block."""
        return await call_in_thread(act) if self._execution.is_cancelled else act()

    async def _call(self, step: Step, act: partial[Any], once: bool) -> tuple[bytes, str]:
        execution = self._execution

        async def call() -> tuple[bytes, str]:
            if once:
                return await in_async_transaction(partial(execution.run_once, step), act)
            return execution.encode(step, await call_function(act))

        limit = self._options.timeout or execution.definition.timeout
        return await call_step(current_attempt(), call, partial(execution.keys.use, step), limit)

    async def _blocking[T](self, act: Callable[..., T], *arguments: Any) -> T:
        with self._execution:
            await self._prepare_to_suspend()
            return await call_in_thread(partial(act, *arguments))

    async def _waiting[T](self, operation: Operation[T]) -> T:
        with self._execution:
            await self._prepare_to_suspend()
            return await complete_async(operation)

    async def _prepare_to_suspend(self) -> None:
        await self._refuse_overlap()
        self._execution.is_under_timeout = await is_under_timeout(self._execution.function_call)

    @overload
    async def each[T, R](
        self,
        function: Callable[[T], Awaitable[R]],
        items: Iterable[T],
        /,
        *,
        once: bool = ...,
        return_exceptions: Literal[False] = ...,
    ) -> list[R]: ...
    @overload
    async def each[T, R](
        self,
        function: Callable[[T], Awaitable[R]],
        items: Iterable[T],
        /,
        *,
        once: bool = ...,
        return_exceptions: bool,
    ) -> list[R | StepFailed]: ...
    @overload
    async def each[T, R](
        self,
        function: Callable[[T], R],
        items: Iterable[T],
        /,
        *,
        once: bool = ...,
        return_exceptions: Literal[False] = ...,
    ) -> list[R]: ...
    @overload
    async def each[T, R](
        self, function: Callable[[T], R], items: Iterable[T], /, *, once: bool = ..., return_exceptions: bool
    ) -> list[R | StepFailed]: ...
    @overload
    async def each[T](
        self,
        function: _ChildFlow[[T]] | Queue[T],
        items: Iterable[T],
        /,
        *,
        once: bool = ...,
        return_exceptions: bool = ...,
    ) -> list[Any]: ...
    async def each(
        self, function: Any, items: Iterable[Any], /, *, once: bool = False, return_exceptions: bool = False
    ) -> list[Any]:
        """Runs a step for each item in parallel, as ``Run.each`` does."""
        return await self._waiting(self._each(function, steps.listed(items), once, return_exceptions))

    async def all(self, *calls: Callable[[], Any], once: bool = False, return_exceptions: bool = False) -> list[Any]:
        """Runs several steps in parallel, as ``Run.all`` does."""
        return await self._waiting(self._all(calls, once, return_exceptions))

    async def sleep(self, /, seconds: Pause = 0, **parts: float) -> None:
        """Suspends the flow for a time, as ``Run.sleep`` does."""
        await self._waiting(self._sleep(seconds, parts, _call_site()))

    @overload
    async def wait_for[T](self, name: str, timeout: Pause | None = None, *, type: type[T]) -> T: ...
    @overload
    async def wait_for(self, name: str, timeout: Pause | None = None, *, type: object = ...) -> Any: ...
    async def wait_for(self, name: str, timeout: Pause | None = None, *, type: object = Any) -> Any:
        """Waits for a notification, as ``Run.wait_for`` does."""
        return (await self._blocking(self._execution.wait, (name,), timeout, type))[1]

    async def wait_for_any(self, *names: str, timeout: Pause | None = None) -> tuple[str, Any]:
        """Waits for the first of several notifications, as ``Run.wait_for_any`` does."""
        return await self._blocking(self._execution.wait, names, timeout)

    async def restart(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        """Starts the flow again with new arguments, as ``Run.restart`` does."""
        await self._blocking(self._execution.restart, args, kwargs)


def _call_site() -> str:
    """Returns a digest of the place from which the caller was called. It changes with the instructions of that
    function, but not with its file, its comments or the values of its constants."""
    frame = sys._getframe(2)
    return f"{digest_of_instructions(frame.f_code)}:{frame.f_lasti}"
