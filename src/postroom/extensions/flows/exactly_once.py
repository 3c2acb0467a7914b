"""Steps that run in a transaction of the application's database, which also stores their result."""

from collections.abc import Callable
from functools import cache
from typing import Any

from postroom.errors import DeclarationError, PostroomError
from postroom.extensions.results.results import MAX_RETENTION, Results
from postroom.extensions.results.states import StepState
from postroom.runtime.database import ApplicationDatabase, Inbox
from postroom.runtime.runtime import current
from postroom.wire.reply import encoded

from .step_item import StepItem


def in_transaction(
    using: str | None, step_item: StepItem, call: str, act: Callable[[], Any], max_bytes: int
) -> bytes:
    """Calls ``act`` in a transaction of the application's database that also stores its result, unless a result is
    stored already. Returns the result as JSON of at most ``max_bytes``."""
    database = current().database
    if database is None:
        raise DeclarationError(
            f"step {step_item.step!r} cannot be done once, because that needs Django's transactions: use run.step, "
            "and make the function idempotent"
        )
    stored, inbox = Results(database.results(using), step_item.queue), inbox_of(database, step_item.queue, using)

    def record(fresh: list[int]) -> None:
        # The inbox's records expire after some days, and a flow may resume much later.
        if fresh and stored.one(step_item.flow, step_item.step, step_item.item) is None:
            # The row expires, because a process that cancels the flow may not know this database.
            stored.add(
                step_item.flow,
                step_item.step,
                step_item.item,
                StepState.STARTED,
                call,
                encoded(act(), max_bytes),
                MAX_RETENTION,
            )

    inbox.recording([f"{step_item.flow} {step_item.step} {step_item.item}"], record)
    row = stored.one(step_item.flow, step_item.step, step_item.item)
    if row is None:
        raise PostroomError(
            f"step {step_item.step!r} of flow {step_item.flow} has run, and its result is deleted already"
        )
    inbox.tidy()
    return row.body


@cache
def inbox_of(database: ApplicationDatabase, queue: str, using: str | None) -> Inbox:
    """Returns the inbox that all steps of a queue share. It counts its records, in order to delete old ones in
    time."""
    return database.inbox(queue, using)


def forget(stored: Results, queue: str, flow: str, using: str | None, transactions: bool) -> None:
    """Deletes the checkpoints of an ended flow. With ``transactions``, also those in the application's database."""
    stored.forget_steps(flow)
    if transactions and (database := current().database) is not None:
        its = Results(database.results(using), queue)
        its.forget_steps(flow)
        its.clean()
