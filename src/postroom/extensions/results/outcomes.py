"""``keep_results``: stores what events returned, or why they were buried, for ``event_status`` and ``result``."""

import inspect
import logging
import time
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, Final

import msgspec

from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Message, job_in_id
from postroom.base.wire.reply import MAX_REPLY_BYTES
from postroom.base.wire.states import Outcome
from postroom.base.wire.values import ANY, ValueType, result_type
from postroom.errors import DeclarationError, PostroomError
from postroom.extend import (
    Assignment,
    Attempt,
    Broker,
    Cause,
    Ending,
    Extension,
    Handler,
    assignments,
    broker,
    current,
    find_assignment,
)

from .outcome_rows import OutcomeRows
from .output_rows import JOB, OutputRows
from .result_notes import write_note
from .results import fenced, find_results, results
from .retries import retrying_outcomes, with_retries
from .stored_outcome import SOURCES, StoredOutcome, decode_outcome

log = logging.getLogger("postroom")

_NEVER: Final = 0.0
_ALWAYS: Final = 1e18
"""Times before and after every outcome, in seconds since the epoch."""

_REASONS: Final = {Cause.DROPPED: "it was dropped: {}", Cause.INTERRUPTED: "it was cancelled while it ran"}


def retention(queue: str, job: str) -> float:
    """Returns the ``keep_results`` of the queue's handler, or of this job if jobs share the queue. 0 without any."""
    assignment = find_assignment(queue)
    return 0.0 if assignment is None else assignment.jobs.get(job, assignment).options.keep_results or 0.0


def stores_outcomes(queue: str) -> bool:
    """Returns whether the queue's handler is a flow or has ``keep_results``. False if the handler is unknown here."""
    assignment = find_assignment(queue)
    if assignment is None:
        return False
    return assignment.role is QueueRole.FLOW or assignment.options.keep_results is not None


def stored_outcome(broker: Broker, queue: str, event_id: str) -> StoredOutcome | None:
    """Returns what an event's own row says, or None if it has none."""
    if find_assignment(queue) is not None and not stores_outcomes(queue):
        return None
    stored = find_results(broker, queue)
    row = None if stored is None else stored.one(event_id)
    return None if row is None else decode_outcome(queue, row)


class KeptResults(Extension):
    """The extension for handlers declared with ``keep_results``."""

    def wrap(self, queue: str, handler: Handler) -> Handler:
        """Wraps the handler so that its result is stored if the event's job or queue has ``keep_results``.
        Raises PostroomError if there is no table for it."""
        check_table(queue)
        assignment = assignments()[queue]

        def keep(attempt: Attempt) -> Any:
            if attempt.messages[0].is_repeated:
                _void_earlier_output(assignment, attempt)
            returned = handler(attempt)
            if (keeping := _find_keeping_assignment(assignment, attempt)) is not None:
                attempt.flush_output()
                _store_result(keeping, attempt, returned)
            return returned

        async def keep_async(attempt: Attempt) -> Any:
            import asyncio

            if attempt.messages[0].is_repeated:
                await asyncio.to_thread(_void_earlier_output, assignment, attempt)
            returned = await handler(attempt)
            if (keeping := _find_keeping_assignment(assignment, attempt)) is None:
                return returned
            if attempt.has_unflushed_output:
                await asyncio.to_thread(attempt.flush_output)
            store = partial(_store_result, keeping, attempt, returned)
            database = current().database
            if database is not None and broker().results is None and keeping.options.once:
                await database.bridge(queue).run(store)  # in the handler's transaction, which a thread cannot use
            else:
                await asyncio.to_thread(store)
            return returned

        return keep_async if inspect.iscoroutinefunction(handler) else keep

    def on_ended(self, ending: Ending) -> None:
        """Stores why the event has no result."""
        queue, message = ending.queue, ending.message
        job = h.name_of(message.headers) or job_in_id(message.id)
        seconds = retention(queue, job)
        if not seconds or ending.cause is Cause.ANSWERED:
            return
        if ending.is_burial:
            died = h.moment(message.headers, h.DIED) or time.time()
            reason = msgspec.json.encode(ending.reason)
            retrying_outcomes(queue, message.epoch).set_buried(message.id, reason, died, seconds)
            return
        if _skips_duplicates(queue, job) or h.CANCELS in message.headers or ending.cause is Cause.MARKED:
            replaces_until = _NEVER
        elif ending.cause is Cause.DELETED:
            replaces_until = _ALWAYS
        else:  # An outcome from after the publish may be this event's own, if it has been delivered twice.
            replaces_until = message.published
        _store_discarded(ending, seconds, replaces_until)


def note_skipped(queue: str, message: Message, seconds: float) -> None:
    """Marks the row of a dead letter as dropped when ``once=True`` skips its event after a requeue. Such an event
    was buried because its executor died right after the commit."""
    stored = stored_outcome(broker(), queue, message.id)
    if stored is not None and stored.outcome is Outcome.FAILED:
        reason = "it was skipped after a requeue, because it had run or been cancelled before"
        _store_discarded(Ending(broker(), queue, message, Cause.REPLACED, reason), seconds, stored.row.at)


def _store_discarded(ending: Ending, seconds: float, replaces_until: float) -> None:
    """Stores why an event has left no dead letter, unless its id has an outcome from after ``replaces_until``. A
    failure is only logged, because the event is gone in any case."""
    reason = msgspec.json.encode(_REASONS.get(ending.cause, "{}").format(ending.reason))
    try:
        if (stored := find_results(ending.broker, ending.queue)) is not None:
            OutcomeRows.of(stored).set_discarded(
                ending.message.id, SOURCES[ending.outcome], reason, replaces_until, seconds
            )
    except PostroomError as error:
        log.warning(
            "%s %s has ended without a result, which cannot be recorded: %s", ending.queue, ending.message.id, error
        )


def _skips_duplicates(queue: str, job: str) -> bool:
    """Returns whether a later event with the same id would not run, so that discarding it must keep the result."""
    assignment = assignments()[queue]
    return assignment.jobs.get(job, assignment).options.once or assignment.role is QueueRole.FLOW


def check_table(queue: str) -> None:
    """Raises PostroomError if the table ``results`` is not available."""
    results(queue).one("")


def _find_keeping_assignment(assignment: Assignment, attempt: Attempt) -> Assignment | None:
    """Returns the assignment of the event's job if its result is to be kept. That of a step belongs to its flow."""
    headers = attempt.messages[0].headers
    own = assignment.for_event(headers)
    return own if own.options.keep_results and h.STEP_OPTIONS not in headers else None


def _void_earlier_output(assignment: Assignment, attempt: Attempt) -> None:
    if _find_keeping_assignment(assignment, attempt) is not None:
        event = attempt.messages[0]
        OutputRows(with_retries(fenced(results(attempt.queue).table, event.epoch)), attempt.queue, event.id).void(JOB)


def _store_result(assignment: Assignment, attempt: Attempt, returned: Any) -> None:
    """Stores a result. If it cannot be read back, the event is done all the same, and the reason is stored too."""
    queue = assignment.queue
    event = attempt.messages[0]
    result_type = declared_result_type(getattr(assignment.target, "function", None))
    value = result_type.store(returned, max(MAX_REPLY_BYTES, queue.max_bytes))
    source = write_note(value, returned)
    if value.problem:
        log.error("%s %s is done, but %s", queue.name, event.id, source)
    stored = retrying_outcomes(queue.name, event.epoch)
    is_first = stored.set_done(event.id, source, value.body, assignment.options.keep_results or 0.0)
    if attempt.output is None and (event.is_repeated or not is_first):
        _void_earlier_output(assignment, attempt)


@lru_cache(1000)
def declared_result_type(function: Callable[..., Any] | None) -> ValueType:
    """Returns the type by which the result of a job or a flow is stored. An annotation that cannot be used is
    ignored here, and reported to whoever asks for the result."""
    try:
        return ANY if function is None else result_type(function)
    except (NameError, DeclarationError):
        return ANY
