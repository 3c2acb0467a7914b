"""Steps that run in a transaction of the application's database, which also stores their result."""

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any, NoReturn

from postroom.base.wire.step_key import StepKey
from postroom.errors import HOW_TO_GIVE, DeclarationError, PostroomError
from postroom.extend import ApplicationDatabase, AsyncBridge, InboxStore, current
from postroom.extensions.results.flow_rows import FlowRows
from postroom.extensions.results.results import MAX_RETENTION, Results
from postroom.extensions.results.states import StepState

from .functions import check, is_async, name_of
from .history import ONCE
from .step_context import call_in_thread

Encoded = tuple[bytes, str]
"""A result as JSON, and its shape."""


def in_transaction(using: str | None, key: StepKey, unique: str, act: Callable[[], Encoded], is_old: bool) -> Encoded:
    """Calls ``act`` in a transaction of the application's database that also stores its result, unless a result is
    stored already, and returns that result. ``unique`` identifies the step within its flow. ``is_old``: release
    0.2 may have run the step, and stored the result under the step's name."""
    database = _database(key.step)
    results = Results(database.results(using), key.queue)
    inbox = inbox_of(database, key.queue, using)
    if is_old and (row := results.one(key.flow, key.step, key.item)) is not None:
        return row.body, ""
    step = ONCE + unique

    def find() -> Encoded | None:
        row = results.one(key.flow, step)
        return None if row is None else (row.body, row.source)

    def record(fresh: list[int]) -> Encoded | None:
        if not fresh:
            return None
        # The inbox's records expire after some days, and a flow may resume much later.
        if (earlier_result := find()) is not None:
            return earlier_result
        body, shape = act()
        # The row expires, because a process that deletes the flow may not know this database.
        is_added = results.add(key.flow, step, 0, StepState.STARTED, shape, body, MAX_RETENTION)
        return (body, shape) if is_added else None

    result: Encoded | None = inbox.recording([_inbox_id(key, unique)], record) or find()
    if result is None:
        raise PostroomError(f"step {key.step!r} of flow {key.flow} has run, and its result is deleted already")
    return result


async def in_async_transaction(run: Callable[[Callable[[], Any]], Encoded], act: partial[Any]) -> Encoded:
    """Runs the step ``act`` of an async flow in a transaction, and returns its encoded result. ``run`` passes a
    blocking function to ``in_transaction``. A plain step runs in a thread, and an async one on the event loop."""
    if not is_async(act.func):
        return await call_in_thread(partial(run, act))
    bridge = _bridge(act.func)
    return await bridge.run(partial(run, lambda: bridge.wait(act())))


def check_step(function: Callable[..., Any], may_be_async: bool, once: bool) -> None:
    """Raises DeclarationError if the function cannot be called as a step, or if it is async and is to run ``once``
    although the application's database has no async transactions."""
    inner = function.func if isinstance(function, partial) else function
    if once and callable(inner) and is_async(inner):
        _bridge(inner)
    check(function, may_be_async=may_be_async)


def _bridge(function: Callable[..., Any]) -> AsyncBridge:
    return _database(name_of(function)).bridge(name_of(function))


def _database(step: str) -> ApplicationDatabase:
    database = current().database
    if database is None:
        raise DeclarationError(
            f"step {step!r} cannot be done once, because that needs the application's database: {HOW_TO_GIVE}, or "
            "use run.step and make the function idempotent"
        )
    return database


def committed_result(using: str | None, key: StepKey, unique: str) -> Encoded | None:
    """Returns the result that ``in_transaction`` has stored for this step, or None."""
    database = current().database
    row = None if database is None else Results(database.results(using), key.queue).one(key.flow, ONCE + unique)
    return None if row is None else (row.body, row.source)


def result_despite_failure(using: str | None, key: StepKey, unique: str) -> Encoded | None:
    """Returns the result of a step that has raised although its transaction has committed, as after a time limit
    during the COMMIT. Returns None if it has not, or if the database does not answer."""
    _wait_for_transaction(using, key, unique)
    with suppress(PostroomError):
        return committed_result(using, key, unique)
    return None


def _wait_for_transaction(using: str | None, key: StepKey, unique: str) -> None:
    """Waits until the step's transaction has ended, because a server goes on with a COMMIT that its client no longer
    awaits. It records the step in the inbox a second time, which waits for the first, and rolls that back."""

    def roll_back(fresh: list[int]) -> NoReturn:
        raise PostroomError("this record was only made to wait")

    with suppress(Exception):  # If the database does not answer, the error is its driver's.
        inbox_of(_database(key.step), key.queue, using).recording([_inbox_id(key, unique)], roll_back)


def _inbox_id(key: StepKey, unique: str) -> str:
    return f"{key.flow} {ONCE}{unique}"


@cache
def inbox_of(database: ApplicationDatabase, queue: str, using: str | None) -> InboxStore:
    """Returns the inbox that all steps of a queue share, so that its warnings are not repeated."""
    return database.inbox(queue, using)


def forget(queue: str, flow: str, using: str | None, prefix: str = "") -> None:
    """Deletes the rows of a flow's steps in the application's database, or those whose name has this prefix."""
    if (database := current().database) is not None:
        Results(database.results(using), queue).forget_steps(flow, prefix)


def forget_cancelled(queue: str, flow: str, using: str | None, is_unchanged: Callable[[], bool]) -> None:
    """Does what ``forget`` does, but spares the rows of a new flow with the same id, which have other names.
    ``is_unchanged`` returns whether that flow has yet to begin."""
    if (database := current().database) is None:
        return
    rows = FlowRows(database.results(using), queue)
    names = {row.step for row in rows.read_steps(flow) if row.state == StepState.STARTED}
    if names and is_unchanged():
        rows.forget_named_steps(flow, sorted(names))
