"""Implements ``keep_results``, which stores what an event has returned, or why it has ended without a result."""

import inspect
import logging
import time
from collections.abc import Callable
from functools import lru_cache, partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final
lazy import asyncio

import msgspec

from postroom.base.databases.results_thread import ResultsThread
from postroom.base.signals import Retry
from postroom.base.system.annotations import UNREADABLE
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
    LastWrite,
    assignments,
    broker,
    current,
    find_assignment,
    former_jobs,
    role_of,
)

from .argument_hashes import hash_call
from .outcome_rows import KeptResult, OutcomeRows, encode_tenant, replace_done, set_done
from .output_rows import JOB, OutputRows
from .result_notes import describe_problem, write_note
from .results import END_OF_TIME, find_results, results
from .retries import handler_table
from .stored_outcome import SOURCES, StoredOutcome, decode_outcome

log = logging.getLogger("postroom")

MAX_SHARED_ROWS: Final = 64
"""The most results that share a statement."""
SHARED_ROWS_STEP: Final = 8
"""A statement has fewer results than this, or a multiple of it, so that few statements are prepared."""
MAX_SHARED_BYTES: Final = 64_000
"""A larger result is stored by its handler's own thread, so that few of them are in memory."""

_REASON_TEMPLATES: Final = {Cause.DROPPED: "it was dropped: {}", Cause.INTERRUPTED: "it was cancelled while it ran"}


def retention(queue: str, job: str) -> float:
    """Returns for how many seconds the results of a job are kept, or 0. ``job`` matters if jobs share the queue."""
    assignment = find_assignment(queue)
    if assignment is None:
        return 0.0
    job_assignment = assignment.job_named(job) or assignment
    return job_assignment.options.keep_results or 0.0


def stores_outcomes(queue: str) -> bool:
    """Returns whether this process knows that the queue's handler is a flow or has ``keep_results``."""
    assignment = find_assignment(queue)
    keeps_results = assignment is not None and assignment.options.keep_results is not None
    return keeps_results or role_of(queue) is QueueRole.FLOW


def stored_outcome(broker: Broker, queue: str, event_id: str) -> StoredOutcome | None:
    """Returns the outcome that is stored for an event, or None if there is none."""
    if find_assignment(queue) is not None and not stores_outcomes(queue) and not former_jobs(queue):
        return None
    rows = find_results(broker, queue)
    if rows is None:
        return None
    row = rows.one(event_id)
    if row is None:
        return None
    return decode_outcome(queue, row)


class KeptResults(Extension):
    """The extension for handlers declared with ``keep_results``."""

    def wrap(self, queue: str, handler: Handler) -> Handler:
        """Wraps the handler so that its result is stored if the event's job or queue has ``keep_results``.
        Raises PostroomError if there is no table for it."""
        check_table(queue)
        assignment = assignments()[queue]

        def run_and_store(attempt: Attempt) -> Any:
            if attempt.messages[0].is_repeated:
                _void_earlier_output(assignment, attempt)
            result = handler(attempt)
            job_assignment = _find_job_to_store(assignment, attempt)
            if job_assignment is not None:
                attempt.flush_output()
                write = _prepare_write(job_assignment, attempt, result)
                if not _leave_to_executor(job_assignment, attempt, write):
                    _store_together([write])
            return result

        async def run_and_store_async(attempt: Attempt) -> Any:
            if attempt.messages[0].is_repeated:
                await asyncio.to_thread(_void_earlier_output, assignment, attempt)
            result = await handler(attempt)
            job_assignment = _find_job_to_store(assignment, attempt)
            if job_assignment is None:
                return result
            if attempt.has_unflushed_output:
                await asyncio.to_thread(attempt.flush_output)
            write = _prepare_write(job_assignment, attempt, result)
            if _leave_to_executor(job_assignment, attempt, write):
                return result
            store = partial(_store_together, [write])
            database = current().database
            if database is not None and broker().results is None and job_assignment.options.once:
                # The result joins the handler's transaction, which another thread could not use.
                await database.bridge(queue).run(store)
            else:
                await asyncio.to_thread(store)
            return result

        if inspect.iscoroutinefunction(handler):
            return run_and_store_async
        return run_and_store

    def on_ended(self, ending: Ending) -> None:
        """Stores why the event has no result."""
        queue = ending.queue
        message = ending.message
        job = h.name_of(message.headers) or job_in_id(message.id)
        seconds = retention(queue, job)
        if not seconds or ending.cause is Cause.ANSWERED:
            return
        if ending.is_burial:
            buried_at = h.moment(message.headers, h.DIED) or time.time()
            reason = msgspec.json.encode(ending.reason)
            OutcomeRows(handler_table(queue, message.epoch), queue).set_buried(message.id, reason, buried_at, seconds)
            return
        if skips_duplicates(queue, job) or h.CANCELS in message.headers or ending.cause is Cause.MARKED:
            replaces_until = 0.0  # No earlier outcome is replaced.
        elif ending.cause is Cause.DELETED:
            replaces_until = END_OF_TIME
        else:  # An outcome from after the publish may be this event's own, if it has been delivered twice.
            replaces_until = message.published
        _store_discarded(ending, seconds, replaces_until)


def note_skipped(queue: str, message: Message, seconds: float) -> None:
    """Marks the row of a dead letter as dropped when ``once=True`` skips its event after a requeue. Such an event
    was buried because its executor died right after the commit."""
    earlier_outcome = stored_outcome(broker(), queue, message.id)
    if earlier_outcome is not None and earlier_outcome.outcome is Outcome.FAILED:
        reason = "it was skipped after a requeue, because it had run or been cancelled before"
        _store_discarded(Ending(broker(), queue, message, Cause.REPLACED, reason), seconds, earlier_outcome.row.at)


def _store_discarded(ending: Ending, seconds: float, replaces_until: float) -> None:
    """Stores why an event has left no dead letter, unless its id has an outcome from after ``replaces_until``. A
    failure is only logged, because the event is gone in any case."""
    reason = msgspec.json.encode(_REASON_TEMPLATES.get(ending.cause, "{}").format(ending.reason))
    try:
        rows = find_results(ending.broker, ending.queue)
        if rows is not None:
            OutcomeRows.of(rows).set_buried(
                ending.message.id, reason, replaces_until, seconds, SOURCES[ending.outcome]
            )
    except PostroomError as error:
        log.warning(
            "job %s %s has ended without a result, and its end cannot be recorded. A caller that waits for its "
            "result may time out. Reason: %s",
            ending.queue,
            ending.message.id,
            error,
        )


def skips_duplicates(queue: str, job: str) -> bool:
    """Returns whether a later event with the same id would not run, so that discarding it must keep the result."""
    assignment = find_assignment(queue)
    is_once = assignment is not None and (assignment.job_named(job) or assignment).options.once
    return is_once or role_of(queue) is QueueRole.FLOW


def check_table(queue: str) -> None:
    """Raises PostroomError if the table ``results`` is not available."""
    results(queue).one("")


def _find_job_to_store(assignment: Assignment, attempt: Attempt) -> Assignment | None:
    """Returns the assignment of the event's job if its result is to be kept. A flow stores those of its steps."""
    headers = attempt.messages[0].headers
    job_assignment = assignment.for_event(headers)
    if job_assignment.options.keep_results and h.STEP_OPTIONS not in headers:
        return job_assignment
    return None


def _void_earlier_output(assignment: Assignment, attempt: Attempt) -> None:
    """Discards the output that earlier attempts of the event have written."""
    if _find_job_to_store(assignment, attempt) is None:
        return
    event = attempt.messages[0]
    OutputRows(handler_table(attempt.queue, event.epoch), attempt.queue, event.id).void(JOB)


class _ResultWrite(msgspec.Struct, gc=False):
    kept: KeptResult
    epoch: str
    is_repeated: bool
    has_output: bool


def _prepare_write(assignment: Assignment, attempt: Attempt, result: Any) -> _ResultWrite:
    """Encodes a result. If it cannot be read back, the event is done all the same, and the reason is stored too."""
    queue = assignment.queue
    event = attempt.messages[0]
    result_type = declared_result_type(getattr(assignment.target, "function", None))
    value = result_type.store(result, max(MAX_REPLY_BYTES, queue.max_bytes))
    source = write_note(value, result)
    if value.problem:
        log.error("job %s %s is done, but %s", queue.name, event.id, describe_problem(value))
    hashes = hash_call(queue.name, event)
    tenant = encode_tenant(event.headers)
    kept = KeptResult(
        queue.name, event.id, source, value.body, hashes, tenant, assignment.options.keep_results or 0.0
    )
    return _ResultWrite(kept, event.epoch, event.is_repeated, has_output=attempt.output is not None)


def _leave_to_executor(assignment: Assignment, attempt: Attempt, write: _ResultWrite) -> bool:
    """Makes a result the attempt's last write if it can wait that long, and returns whether it can. With ``once``, it
    must be stored before the commit, after which the event would not run again."""
    if assignment.options.once or h.awaits_result(attempt.messages[0].headers):
        return False
    kept = write.kept
    size = len(kept.body) + len(kept.source) + len(kept.hashes)
    if size > MAX_SHARED_BYTES or not isinstance(broker().results, ResultsThread):
        return False
    attempt.last_write = LastWrite(_store_last_writes, write)
    return True


def _store_last_writes(writes: list[_ResultWrite]) -> list[Exception | None]:
    errors: list[Exception | None] = []
    for _, group in groupby(writes, attrgetter("epoch")):
        remaining = list(group)
        while remaining:
            count = min(MAX_SHARED_ROWS, len(remaining))
            if count > SHARED_ROWS_STEP:
                count -= count % SHARED_ROWS_STEP
            errors += _try_to_store(remaining[:count])
            del remaining[:count]
    return errors


def _try_to_store(writes: list[_ResultWrite]) -> list[Exception | None]:
    """Returns the error of each write. If the database refuses one of them, it stores the others."""
    try:
        _store_together(writes)
    except Exception as error:  # noqa: BLE001 - it fails the event
        if len(writes) == 1 or isinstance(error, Retry):
            return [error] * len(writes)
        return [own_error for write in writes for own_error in _try_to_store([write])]
    return [None] * len(writes)


def _store_together(writes: list[_ResultWrite]) -> None:
    """Stores results of one epoch. For an event without output, it discards what earlier runs have written."""
    first = writes[0]
    table = handler_table(first.kept.queue, first.epoch)
    kept_results = [write.kept for write in writes]
    if broker().results is not None and all(write.has_output for write in writes):
        replace_done(table, kept_results)  # Their output has stored the hashes, so an insert would conflict.
        return
    are_first = set_done(table, kept_results)
    for write in writes:
        if not write.has_output and (write.is_repeated or not are_first):
            OutputRows(table, write.kept.queue, write.kept.event).void(JOB)


@lru_cache(maxsize=1000)
def declared_result_type(function: Callable[..., Any] | None) -> ValueType:
    """Returns the type by which the result of a job or a flow is stored. An annotation that cannot be used is
    ignored here, and reported to whoever asks for the result."""
    if function is None:
        return ANY
    try:
        return result_type(function)
    except (*UNREADABLE, DeclarationError):
        return ANY
