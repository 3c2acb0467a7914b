"""``event_status``: where an event is, and what became of it."""

from contextlib import suppress
from typing import Any, Literal

import msgspec
from msgspec import Struct

from postroom.brokers.base import EventState, MissingQueue
from postroom.extensions.flows.waiting import Waiting
from postroom.extensions.results import outcomes
from postroom.extensions.results.results import Row, results
from postroom.extensions.results.states import FlowState, ResultState, StepState
from postroom.publish.publish import refuse_on_a_loop
from postroom.queues import registry
from postroom.queues.queue import Queue
from postroom.runtime.runtime import broker
from postroom.wire import headers as h
from postroom.wire.event import Progress
from postroom.wire.message import may_be_id

State = Literal["delayed", "ready", "running", "waiting", "done", "dead", "unknown"]


class EventStatus(Struct, frozen=True):
    """An event at one moment. ``state`` is one of:

    - ``delayed``: it is not due yet, or waits for its next attempt
    - ``ready``: it waits for a worker
    - ``running``
    - ``waiting``: it is a flow that waits for its parallel steps, or for ``notify_flow``
    - ``done``
    - ``dead``: it is a dead letter, or was one
    - ``unknown``: it is not in its queue, and no result is kept. It is done, was cancelled, or never existed

    ``attempt``: the number of the latest attempt, or of the next one; 1 at first. ``error``: what the last attempt
    failed with, or why the event is dead. ``due``: in how many seconds, if it is delayed. ``progress``: what its
    worker has said, while it runs; of a flow that waits, how many of its parallel steps are done. ``result``: what
    the worker has returned, as JSON data, if the queue has ``keep_results``."""

    state: State
    attempt: int = 1
    error: str = ""
    due: float | None = None
    progress: Progress | None = None
    result: Any = None


def event_status(queue: Queue[Any] | str, event_id: str) -> EventStatus:
    """Where an event is, how far it is, and what became of it. ``event_id``: what the publish has returned.

    Raises UnknownQueue, BrokerError if the broker does not answer, and PostroomError on a running event loop."""
    refuse_on_a_loop("event_status", "aevent_status")
    return _status(registry.queue(queue).name, event_id)


async def aevent_status(queue: Queue[Any] | str, event_id: str) -> EventStatus:
    """``event_status`` for async code."""
    import asyncio

    return await asyncio.to_thread(_status, registry.queue(queue).name, event_id)


def _status(queue: str, event_id: str) -> EventStatus:
    if not may_be_id(queue, event_id):
        return EventStatus("unknown")
    ended = _outcome(queue, event_id)
    # A dead letter may have been requeued. With once=True, the result is stored before the worker's commit.
    if ended is not None and ended.state != "dead" and not (ended.state == "done" and _runs_once(queue)):
        return ended
    found = _in_broker(queue, event_id) or _outcome(queue, event_id)  # again: it may have ended meanwhile
    if found is None and not broker().sees_inside:
        with suppress(MissingQueue):
            if outcomes.kept_for(queue) and broker().figures(queue).ready:
                return EventStatus("ready")  # it is probably among them, because it has not ended
        found = _in_broker(queue, event_id) or _outcome(queue, event_id)  # it may have been on its way to a consumer
    return found or EventStatus("unknown")


def _runs_once(queue: str) -> bool:
    assignment = registry.assignment(queue)
    return assignment is not None and assignment.options.once


def _outcome(queue: str, event_id: str) -> EventStatus | None:
    outcome = outcomes.outcome(queue, event_id)
    if outcome is None:
        return None
    if outcome.state == FlowState.WAITING:
        return EventStatus("waiting", progress=_of_parallel_steps(queue, event_id, outcome))
    if outcome.state not in (*ResultState, FlowState.DEAD):  # an ended flow has the same integers as a result
        return None
    value = msgspec.json.decode(outcome.body)
    if outcome.state == FlowState.CANCELLED and value is None:
        return None
    if outcome.state == ResultState.DONE:
        return EventStatus("done", result=value)
    return EventStatus("dead", error=value if isinstance(value, str) else "")  # only a flow's dead letter says why


def _of_parallel_steps(queue: str, event_id: str, flow: Row) -> Progress | None:
    """Returns how many of a flow's parallel steps are done. None unless it waits for several."""
    step, stored = msgspec.json.decode(flow.body, type=Waiting).step, results(queue)
    begun = stored.one(event_id, step)
    count = 0 if begun is None or begun.state != StepState.STARTED else msgspec.json.decode(begun.body)
    return Progress(stored.count_items(event_id, step), count) if count > 1 else None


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
