"""``event_status``: where an event is, and what became of it."""

from contextlib import suppress
from typing import Any, Literal

from postroom.base.system.threads import refuse_on_a_loop
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse
from postroom.base.wire.event import Progress
from postroom.base.wire.message import id_for_job, may_be_id
from postroom.base.wire.response import ResponseStruct
from postroom.base.wire.states import EventState
from postroom.extend import MissingQueue, Queue, QueueLike, broker, current, find_queue

from .flows.record import SUSPENDED, stored_in
from .flows.signals import has_flow
from .results import outcomes
from .results.discarded import why_discarded
from .results.results import Row, results
from .results.states import NOT_ENDED, FlowState, ResultState

State = Literal["delayed", "ready", "running", "waiting", "done", "dead", "unknown"]
"""The values of ``EventState`` as plain text, which is their public type. An event in hand is ready or running."""


class EventStatus(ResponseStruct, frozen=True):
    """An event at one moment. A FastAPI endpoint can return it, and ``dict(status)`` is its JSON data. Its states
    are:

    - ``delayed``: it is not due yet, or waits for its next attempt
    - ``ready``: it waits for a worker
    - ``running``
    - ``waiting``: it is a flow that waits for its parallel steps, or for ``notify_flow``
    - ``done``
    - ``dead``: it is a dead letter, or was one
    - ``unknown``: it is not in its queue, and no result is kept. For example, it is done, was cancelled, is still in
      an outbox, or never existed. On RabbitMQ, a ready event without ``keep_results`` is ``unknown`` too

    Attributes:
        state: One of the states above.
        attempt: The number of the latest attempt, or of the next one; 1 at first.
        error: What the last attempt failed with, why the event is dead, or why its result was not kept.
        due: In how many seconds it is due, if it is delayed.
        progress: What its worker has reported, while it runs. For a flow that waits, how many of its parallel steps
            are done.
        result: What the worker has returned, as JSON data, if the queue has ``keep_results``.
    """

    state: State
    attempt: int = 1
    error: str = ""
    due: float | None = None
    progress: Progress | None = None
    result: Any = None


def event_status(queue: QueueLike, event_id: str) -> EventStatus:
    """Returns an ``EventStatus``, which says where an event is, how far it is, and what became of it.

    Args:
        queue: A ``Queue``, its name, a job or a flow.
        event_id: The id that the publish has returned.

    Raises:
        UnknownQueue: No queue has this name.
        BrokerError: The broker is unavailable.
        PostroomError: The call would block a running event loop.
    """
    refuse_on_a_loop("event_status", "aevent_status")
    return _status(find_queue(queue), event_id)


async def aevent_status(queue: QueueLike, event_id: str) -> EventStatus:
    """Returns the status like ``event_status``, from async code."""
    import asyncio

    return await asyncio.to_thread(_status, find_queue(queue), event_id)


def _status(declared: Queue[Any], event_id: str) -> EventStatus:
    queue, event_id = declared.name, id_for_job(declared.job, event_id)
    if not may_be_id(queue, event_id):
        return EventStatus("unknown")
    found = known_status(queue, event_id)
    if found is None and not broker().shows_events:
        with suppress(MissingQueue):
            if outcomes.kept_for(queue) and broker().figures(queue).ready:
                return EventStatus("ready")  # it is probably among them, because it has not ended
        found = _in_broker(queue, event_id) or _latest_outcome(queue, event_id)  # it may have been on its way
    return found or EventStatus("unknown")


def known_status(queue: str, event_id: str) -> EventStatus | None:
    """Returns the status of an event that the broker shows or that has an outcome, and otherwise None."""
    row = outcomes.outcome(queue, event_id)
    ended = _outcome(queue, event_id, row)
    if ended is not None and row is not None and (row.state in SUSPENDED or _is_ended_flow(queue, row)):
        return ended
    # A dead letter may have been requeued, and the id may have been published again since its result was stored.
    found = _in_broker(queue, event_id)
    if found is not None and found.state == "delayed" and row is not None and row.state == FlowState.DEAD:
        found = None  # it is the timer of a sleep that was cancelled or rewound
    if found is not None and found.state == "dead" and ended is not None and ended.state == "done":
        found = None if _died(queue, event_id) < (row.at if row else 0.0) else found
    return found or _latest_outcome(queue, event_id)  # again: it may have ended meanwhile


def _is_ended_flow(queue: str, row: Row) -> bool:
    """Returns whether this row is the result of a flow that is done. Such a flow ignores later events with its id."""
    return row.state == FlowState.DONE and (has_flow(queue) or row.source not in ("", outcomes.why_not_kept(row)))


def _died(queue: str, event_id: str) -> float:
    letter = broker().find(queue, event_id)
    return (letter and h.moment(letter.headers, h.DIED)) or 0.0


def _latest_outcome(queue: str, event_id: str) -> EventStatus | None:
    return _outcome(queue, event_id, outcomes.outcome(queue, event_id))


def _outcome(queue: str, event_id: str, row: Row | None) -> EventStatus | None:
    if row is None or row.state == FlowState.RUNNING or why_discarded(row):
        return None
    if row.state in NOT_ENDED:
        return _of_flow(queue, event_id, row)
    try:
        value = parse(row.body)  # an ended flow has the same integers as a result
    except BadBody as error:  # a newer Python has stored a result that is nested more deeply
        return EventStatus("done", error=f"its result cannot be read: {error}")
    if row.state == ResultState.DONE:
        return EventStatus("done", error=outcomes.why_not_kept(row), result=value)
    return EventStatus("dead", error=value if isinstance(value, str) else "")


def _of_flow(queue: str, event_id: str, row: Row) -> EventStatus:
    """Returns the status of a flow that is dead or suspended."""
    record = stored_in(row).record
    suspension = record.suspension
    if row.state == FlowState.DEAD:
        return EventStatus("dead", error=record.reason)
    if record.can_resume:
        return EventStatus("ready")
    if row.state == FlowState.SLEEPING:
        return EventStatus("delayed", due=max(0.0, (suspension.until or 0.0) - current().clock()))
    if suspension.items <= 1:
        return EventStatus("waiting")
    done = results(queue).count_items(event_id, suspension.operation)
    return EventStatus("waiting", progress=Progress(done, suspension.items))


def _in_broker(queue: str, event_id: str) -> EventStatus | None:
    try:
        held = broker().look_in_hand(queue, event_id)
    except MissingQueue:
        return None
    if held is not None:
        return EventStatus("running" if held.running else "ready", held.attempt, held.error, progress=held.progress)
    found = broker().find(queue, event_id)
    if found is None:
        return None
    attempts = h.number(found.headers, h.ATTEMPTS)
    if found.state is EventState.DEAD:
        return EventStatus("dead", attempts, h.text(found.headers, h.REASON))
    error = h.text(found.headers, h.LAST_ERROR)
    if found.state is EventState.DELAYED:
        return EventStatus("delayed", attempts + 1, error, found.due)
    return EventStatus("running" if found.state is EventState.IN_HAND else "ready", attempts + 1, error)
