"""Runs a flow's function for one delivery of its event."""

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
lazy import asyncio

from postroom.base.exception_groups import members_of
from postroom.base.masking import job_secrets
from postroom.base.signals import EventCancelled
from postroom.errors import DeclarationError, StepFailed
from postroom.extend import Attempt, current_attempt
from postroom.extensions.output.writer import destination_in_flow

from .definition import Definition
from .execution import Execution
from .journal import FlowAlreadyEnded, Journal, LeaveFunction
from .run import AsyncRun, Run
from .step_context import call_in_thread


def run_flow(definition: Definition, function: Callable[[Run, Any], Any], payload: Any) -> Any:
    """Claims the flow for the current attempt, replays its function, and returns its result. If the flow continues in
    another event, it returns None and marks the result as deferred. Raises what the executor is to report."""
    attempt, returned, error = current_attempt(), None, None
    try:
        execution = _begin(definition, attempt, Journal(definition, attempt))
        try:
            returned = _refuse_unfinished(definition, function(Run(execution), payload))
        except BaseException as raised:  # noqa: BLE001 - ``conclude`` raises it again
            error = raised
        execution.on_return(error)
        if execution.journal.would_lose_progress(error):
            execution.journal.keep_progress()
        execution.conclude(returned, error)
    except FlowAlreadyEnded as ended:
        return ended.result
    except LeaveFunction as leave:
        error = leave.with_traceback(None).error  # the traceback would keep the function's variables in a cycle
    else:
        return returned
    return _raise_or_defer_result(attempt, error)


async def run_async_flow(
    definition: Definition, function: Callable[[AsyncRun, Any], Awaitable[Any]], payload: Any
) -> Any:
    """Does what ``run_flow`` does, for an async function."""
    job_secrets.share_with_copies()  # Steps run in tasks and on threads.
    attempt, returned, error = current_attempt(), None, None
    try:
        journal = await call_in_thread(partial(Journal, definition, attempt))
        execution = _begin(definition, attempt, journal)
        execution.task = asyncio.current_task()
        try:
            execution.function_call = call = function(AsyncRun(execution), payload)
            returned = _refuse_unfinished(definition, await call)
        except BaseException as raised:  # noqa: BLE001 - ``conclude`` raises it again
            error = _without_group(raised)
        execution.on_return(error)
        if journal.would_lose_progress(error):
            await call_in_thread(journal.keep_progress)
        if execution.has_left:
            execution.conclude(returned, error)  # this stores nothing
        if isinstance(error, asyncio.CancelledError | SystemExit):
            raise error
        await call_in_thread(partial(execution.conclude, returned, error))
    except FlowAlreadyEnded as ended:
        return ended.result
    except LeaveFunction as leave:
        error = leave.with_traceback(None).error  # the traceback would keep the function's variables in a cycle
    else:
        return returned
    return _raise_or_defer_result(attempt, error)


def _begin(definition: Definition, attempt: Attempt, journal: Journal) -> Execution:
    """Returns the replay for this delivery, and directs the output of the current context to it."""
    execution = Execution(definition, attempt, journal)
    destination_in_flow.set(execution.output_destination)
    return execution


def _refuse_unfinished(definition: Definition, returned: Any) -> Any:
    """Returns what the flow's function has returned. Raises DeclarationError if that is work which is not done."""
    if inspect.isawaitable(returned) or inspect.isgenerator(returned) or inspect.isasyncgen(returned):
        if inspect.iscoroutine(returned):
            returned.close()
        raise DeclarationError(
            f"flow {definition.queue.name!r} has returned a {type(returned).__name__}, so it has not run. "
            "A synchronous flow needs synchronous decorators, and an async flow the annotation run: AsyncRun. "
            "Do not return a generator"
        )
    return returned


def _without_group(error: BaseException) -> BaseException:
    """Returns the failure or the cancellation of a step itself, if a task group has wrapped nothing else. Unlike
    with ``deciding_error``, a rule for ``ExceptionGroup`` does not apply to these."""
    first, *others = members_of(error)
    return first if not others and isinstance(first, StepFailed | EventCancelled) else error


def _raise_or_defer_result(attempt: Attempt, error: BaseException | None) -> None:
    if error is not None:
        raise error
    attempt.result_deferred = True
