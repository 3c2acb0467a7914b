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

from .step_key import StepKey


def in_transaction(using: str | None, key: StepKey, call: str, act: Callable[[], Any], max_bytes: int) -> bytes:
    """Calls ``act`` in a transaction of the application's database that also stores its result, unless a result is
    stored already. Returns the result as JSON of at most ``max_bytes``."""
    database = current().database
    if database is None:
        raise DeclarationError(
            f"step {key.step!r} cannot be done once, because that needs Django's transactions: use run.step, "
            "and make the function idempotent"
        )
    stored, inbox = Results(database.results(using), key.queue), inbox_of(database, key.queue, using)

    def record(fresh: list[int]) -> None:
        # The inbox's records expire after some days, and a flow may resume much later.
        if fresh and stored.one(key.flow, key.step, key.item) is None:
            body = encoded(act(), max_bytes)
            # The row expires, because a process that cancels the flow may not know this database.
            stored.add(key.flow, key.step, key.item, StepState.STARTED, call, body, MAX_RETENTION)

    inbox.recording([f"{key.flow} {key.step} {key.item}"], record)
    row = stored.one(key.flow, key.step, key.item)
    if row is None:
        raise PostroomError(f"step {key.step!r} of flow {key.flow} has run, and its result is deleted already")
    inbox.tidy()
    return row.body


@cache
def inbox_of(database: ApplicationDatabase, queue: str, using: str | None) -> Inbox:
    """Returns the inbox that all steps of a queue share, because it counts its records to schedule their cleanup."""
    return database.inbox(queue, using)


def forget(stored: Results, queue: str, flow: str, using: str | None, transactions: bool) -> None:
    """Deletes the checkpoints of an ended flow. With ``transactions``, also those in the application's database."""
    stored.forget_steps(flow)
    if transactions and (database := current().database) is not None:
        its = Results(database.results(using), queue)
        its.forget_steps(flow)
        its.clean()
