"""Runs a flow's function for one delivery of its event."""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

from postroom.base.wire.event import Progress, listen_to_progress
from postroom.extend import Attempt, current_attempt

from .calling import call_in_thread
from .definition import Definition
from .execution import Execution
from .journal import Ended, Journal, LeaveFunction
from .run import AsyncRun, Run

_execution: ContextVar[Execution | None] = ContextVar("postroom_flow", default=None)


def run_flow(definition: Definition, function: Callable[[Run], Any]) -> Any:
    """Claims the flow for the current attempt, replays its function, and returns its result. If the flow continues in
    another event, it returns None and marks the result as deferred. Raises what the executor is to report."""
    attempt, returned, error = current_attempt(), None, None
    try:
        execution = _begin(definition, attempt, Journal(definition, attempt))
        try:
            returned = function(Run(execution))
        except BaseException as raised:  # noqa: BLE001 - ``conclude`` raises it again
            error = raised
        execution.conclude(returned, error)
    except Ended as ended:
        return ended.result
    except LeaveFunction as leave:
        error = leave.with_traceback(None).error  # the traceback would keep the function's variables in a cycle
    else:
        return returned
    return _left(attempt, error)


async def run_async_flow(definition: Definition, function: Callable[[AsyncRun], Awaitable[Any]]) -> Any:
    """Does what ``run_flow`` does, for an async function."""
    import asyncio

    attempt, returned, error = current_attempt(), None, None
    try:
        execution = _begin(definition, attempt, await call_in_thread(partial(Journal, definition, attempt)))
        execution.task = asyncio.current_task()
        try:
            execution.function_call = call = function(AsyncRun(execution))
            returned = await call
        except BaseException as raised:  # noqa: BLE001 - ``conclude`` raises it again
            error = raised
        if execution.has_left:
            execution.conclude(returned, error)  # this stores nothing
        if isinstance(error, asyncio.CancelledError | SystemExit):
            raise error
        await call_in_thread(partial(execution.conclude, returned, error))
    except Ended as ended:
        return ended.result
    except LeaveFunction as leave:
        error = leave.with_traceback(None).error  # the traceback would keep the function's variables in a cycle
    else:
        return returned
    return _left(attempt, error)


def _begin(definition: Definition, attempt: Attempt, journal: Journal) -> Execution:
    _watch_progress()
    execution = Execution(definition, attempt, journal)
    _execution.set(execution)
    return execution


def _left(attempt: Attempt, error: BaseException | None) -> None:
    if error is not None:
        raise error
    attempt.result_deferred = True


@cache
def _watch_progress() -> None:
    def note(queue: str, event_id: str, progress: Progress) -> None:
        if (execution := _execution.get()) is not None:
            execution.reports_progress = True

    listen_to_progress(note)
