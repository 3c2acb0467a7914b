"""``cancel_event``, which cancels a published event."""

from collections.abc import Callable
from functools import partial
from typing import Any

from postroom.queues import registry
from postroom.queues.queue import Queue
from postroom.runtime.extension import CancelRequest, Extension
from postroom.runtime.runtime import broker, current
from postroom.wire import headers
from postroom.wire.message import may_be_id

from .publish import headers_of, message_of, refuse_on_a_loop, send


def cancel_event(
    queue: Queue[Any] | str, event_id: str, *, running: bool = False, connection: Any = None
) -> bool | None:
    """Cancels an event that is delayed or waits for a worker. With ``running``, it also cancels a running event:
    ``EventCancelled`` is raised in its worker, and the event is not retried.

    Returns True if the event is cancelled, and False if it has run, keeps running, or does not exist. Returns None if
    the outcome is unknown, in which case the event will not run if it is still waiting. This happens on RabbitMQ for
    an event that waits in its queue, and in a transaction, where the cancellation takes effect at the commit. Outside
    Django, pass the transaction's ``connection``, as for ``queue_json_publish``.

    If the queue's worker is declared ``once=True`` and ``running`` is not set, this always returns True or False: it
    records the event's id as done, in the open transaction if there is one. If the event is running, this waits for
    its end. An event that is published later with the same id will not run.

    Raises BrokerError if the broker is unavailable, OutboxError if the database has no outbox, and PostroomError if
    the database is locked for too long.
    """
    if connection is None:
        refuse_on_a_loop("cancel_event", "asyncio.to_thread(cancel_event, …)")
    declared = registry.queue(queue)
    if not may_be_id(declared.name, event_id):
        return False
    request = CancelRequest(declared.name, event_id, running, connection)
    assignment = registry.assignment(declared.name)
    names = current().extensions.stateful + (() if assignment is None else assignment.extensions)
    cancel: Callable[[], bool | None] = partial(_cancel, request)
    for extension in reversed(current().extensions.select(Extension.cancel, names)):
        cancel = partial(extension.cancel, request, cancel)
    return cancel()


def _cancel(request: CancelRequest) -> bool | None:
    queue, event_id, running = request.queue, request.event_id, request.running
    if request.connection is not None:
        from postroom.outbox.connection import write_cancellation  # only programs with an outbox need this

        write_cancellation(request.connection, queue, event_id, running, current().transactions)
        return None
    return (current().database or broker()).cancel(queue, event_id, running)


async def apublish_cancellation(queue: Queue[Any] | str, payload: Any, event_id: str) -> None:
    """Publishes an event that cancels the one with this id and payload, even if that is a dead letter which somebody
    requeues later. The queue's worker must be ``once=True``. Raises as ``aqueue_json_publish``."""
    import asyncio

    declared = registry.queue(queue)
    message = message_of(declared, payload, event_id, {**headers_of(declared, None), headers.CANCELS: True})
    await asyncio.to_thread(send, declared.name, [message], 0, True, None, None)
