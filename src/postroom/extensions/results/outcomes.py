"""``keep_results``: stores what events returned, or why they were buried, for ``event_status`` and ``result``."""

import inspect
import logging
import time
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, Final

import msgspec

from postroom.base.policy.verdict import FailedAttempt, FailureKind
from postroom.base.system.annotations import type_hint
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import STEPS_SUFFIX
from postroom.base.wire.message import Message, job_in_id
from postroom.base.wire.reply import MAX_REPLY_BYTES
from postroom.base.wire.values import ANY, ValueType
from postroom.errors import DeclarationError
from postroom.extend import (
    Assignment,
    Attempt,
    CancelRequest,
    Extension,
    Handler,
    assignments,
    broker,
    current,
    find_assignment,
)

from .discarded import note_discarded
from .results import Row, results, results_beside
from .retrying import off_the_loop, retrying_results
from .states import NOT_KEPT, ResultState

log = logging.getLogger("postroom")

_NEVER: Final = 0.0
_ALWAYS: Final = 1e18
"""Times before and after every outcome, in seconds since the epoch."""

_DISCARDED: Final = {
    FailureKind.DROP: "it was dropped: {}",
    FailureKind.CANCELLED: "it was cancelled while it ran",
    FailureKind.EXPIRED: "{}",
}


def retention(queue: str, job: str) -> float:
    """Returns the ``keep_results`` of the queue's worker, or of this job if jobs share the queue. 0 without any."""
    assignment = find_assignment(queue)
    return 0.0 if assignment is None else assignment.jobs.get(job, assignment).options.keep_results or 0.0


def kept_for(queue: str) -> bool:
    """Returns whether the queue's worker is a flow or has ``keep_results``. False if the worker is unknown here."""
    assignment = find_assignment(queue)
    has_flow = find_assignment(queue + STEPS_SUFFIX) is not None
    return assignment is not None and (assignment.options.keep_results is not None or has_flow)


def outcome(queue: str, event_id: str) -> Row | None:
    """Returns an event's own row, whose state is a ``ResultState`` or a ``FlowState``. None if it has no row."""
    if find_assignment(queue) is not None and not kept_for(queue):
        return None
    stored = results_beside(broker(), queue)
    return None if stored is None else stored.one(event_id)


def why_not_kept(row: Row) -> str:
    """Returns why the row of an event that is done lacks its result, or an empty string."""
    return row.source if row.source.startswith(NOT_KEPT) else ""


class KeptResults(Extension):
    """The extension for workers declared with ``keep_results``."""

    def wrap(self, queue: str, handler: Handler) -> Handler:
        """Returns a handler that also stores the worker's result if the event's job or queue has ``keep_results``.
        Raises PostroomError if there is no table for it."""
        check_table(queue)
        assignment = assignments()[queue]

        def keep(attempt: Attempt) -> Any:
            returned = handler(attempt)
            if (keeping := _keeping(assignment, attempt)) is not None:
                _keep(keeping, attempt.messages[0], returned)
            return returned

        async def keep_async(attempt: Attempt) -> Any:
            import asyncio

            returned = await handler(attempt)
            if (keeping := _keeping(assignment, attempt)) is None:
                return returned
            store = partial(_keep, keeping, attempt.messages[0], returned)
            database = current().database
            if database is not None and broker().results is None and keeping.options.once:
                await database.bridge(queue).run(store)  # in the worker's transaction, which a thread cannot use
            else:
                await asyncio.to_thread(store)
            return returned

        return keep_async if inspect.iscoroutinefunction(handler) else keep

    def cancel(self, request: CancelRequest, proceed: Callable[[], bool | None]) -> bool | None:
        answer = proceed()
        queue, job = request.queue, request.job or job_in_id(request.event_id)
        if answer and (seconds := retention(queue, job)):
            until = _NEVER if _skips_duplicates(queue, job) else _ALWAYS
            note_discarded(queue, request.event_id, "it was cancelled", seconds, until)
        return answer

    def on_failure(self, queue: str, message: Message, error: BaseException, failed: FailedAttempt) -> None:
        job = h.name_of(message.headers)
        if failed.kind in _DISCARDED and (seconds := retention(queue, job)):
            reason = _DISCARDED[failed.kind].format(failed.error)
            # An outcome from after the publish may be this event's own, if it has been delivered twice.
            until = _NEVER if _skips_duplicates(queue, job) or h.CANCELS in message.headers else message.published
            off_the_loop(partial(note_discarded, queue, message.id, reason, seconds, until))

    def on_buried(self, queue: str, message: Message) -> None:
        reason = msgspec.json.encode(h.text(message.headers, h.REASON))
        died = h.moment(message.headers, h.DIED) or time.time()
        if seconds := retention(queue, h.name_of(message.headers)):
            retrying_results(queue, message.epoch).set_buried(message.id, reason, died, seconds)


def _skips_duplicates(queue: str, job: str) -> bool:
    """Returns whether a later event with the same id would not run, so that discarding it must keep the result."""
    assignment = assignments()[queue]
    return assignment.jobs.get(job, assignment).options.once or queue + STEPS_SUFFIX in assignments()


def check_table(queue: str) -> None:
    """Raises PostroomError if the table ``results`` is not available."""
    results(queue).one("")


def _keeping(assignment: Assignment, attempt: Attempt) -> Assignment | None:
    """Returns the assignment of the event's job if its result is to be kept. That of a step belongs to its flow."""
    headers = attempt.messages[0].headers
    own = assignment.for_event(headers)
    return own if own.options.keep_results and h.STEP_OPTIONS not in headers else None


def _keep(assignment: Assignment, event: Message, returned: Any) -> None:
    """Stores a result. If it cannot be read back, the event is done all the same, and the reason is stored too."""
    queue = assignment.queue
    result_type = declared_result_type(getattr(assignment.target, "function", None))
    value = result_type.store(returned, max(MAX_REPLY_BYTES, queue.max_bytes))
    source = NOT_KEPT + value.problem if value.problem else ""
    if source:
        log.error("%s %s is done, but %s", queue.name, event.id, source)
    stored = retrying_results(queue.name, event.epoch)
    stored.set_own(event.id, ResultState.DONE, source, value.body, assignment.options.keep_results or 0.0)
    stored.clean()


@lru_cache(1000)
def declared_result_type(function: Callable[..., Any] | None) -> ValueType:
    """Returns the type by which the result of a job or a flow is stored. An annotation that cannot be used is
    ignored here, and reported to whoever asks for the result."""
    try:
        return ANY if function is None else ValueType(type_hint(function, "return"))
    except (NameError, DeclarationError):
        return ANY
