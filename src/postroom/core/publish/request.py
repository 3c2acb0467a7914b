"""``queue_json_request`` and its async variant, which publish an event and wait for its handler's reply."""

import time
from collections.abc import Mapping
from typing import Any
lazy import asyncio
lazy from concurrent.futures import Future

from postroom.base.system.durations import DURATION_FORMS, Duration, in_seconds
from postroom.base.system.threads import ServiceThread, gate, is_service_thread, refuse_on_a_loop
from postroom.base.wire import headers as h
from postroom.base.wire.message import Header, Message
from postroom.base.wire.reply import Reply, decode_reply
from postroom.core.queues import registry
from postroom.core.queues.queue import Queue
from postroom.core.runtime.runtime import current
from postroom.core.runtime.tenant import with_callers_context
from postroom.errors import NoReply, PostroomError
lazy from postroom.core.runtime.handler_loop import awaited_here

from .messages import PublishOptions, message_of
from .publish import surrounded

MAX_REQUEST_TIMEOUT = 86400.0


def queue_json_request[P](
    queue: Queue[P] | str,
    payload: P,
    *,
    timeout: Duration = 30.0,
    urgent: bool = False,
    headers: Mapping[str, Header] | None = None,
) -> Any:
    """Enqueues one job and returns its result, as plain JSON values.

    The job is enqueued at once, even in a transaction. The other parameters and errors are those of
    ``queue_json_publish``.

    Args:
        timeout: How long to wait, up to a day. A request that has not started by
            then never runs.

    Raises:
        RequestFailed: The job raised an exception. The request is not retried.
        NoReply: No reply arrived in time, or the reply was lost. The request may still have run.
    """
    refuse_on_a_loop("queue_json_request", "aqueue_json_request")
    name, message, timeout = _request(queue, payload, timeout, urgent=urgent, headers=headers)
    # The broker comes first: a signal handler that publishes during the next import could not import it.
    current().broker_for([message])
    deadline = time.monotonic() + timeout
    reply: Future[Reply] = Future()
    outcome: list[Reply | BaseException] = []
    answered = gate()

    def settled(_: object) -> None:
        if not reply.cancelled():
            outcome.append(reply.exception() or reply.result())
            answered.open()

    reply.add_done_callback(settled)
    try:
        _publish(name, message, timeout, reply)
        # Wait at the gate and not on the future, whose lock an asynchronous exception could leave held.
        answered.wait(deadline - time.monotonic())
    finally:
        if not outcome:
            _abandoned.put(reply)
    if not outcome:
        raise _no_reply(name, message, timeout)
    if isinstance(outcome[0], BaseException):
        raise outcome[0]
    return decode_reply(name, outcome[0])


@with_callers_context
async def aqueue_json_request[P](
    queue: Queue[P] | str,
    payload: P,
    *,
    timeout: Duration = 30.0,
    urgent: bool = False,
    headers: Mapping[str, Header] | None = None,
) -> Any:
    """Works like ``queue_json_request``, from async code. It occupies no thread while it waits. Cancel it to stop
    waiting."""
    name, message, timeout = _request(queue, payload, timeout, urgent=urgent, headers=headers)
    reply: Future[Reply] = Future()
    outcome: Reply | None = None
    try:
        async with asyncio.timeout(timeout):
            with awaited_here():
                await asyncio.to_thread(_publish, name, message, timeout, reply)
            outcome = await asyncio.wrap_future(reply)
    except NoReply:
        raise
    except TimeoutError:
        raise _no_reply(name, message, timeout) from None
    finally:
        if outcome is None:
            _abandoned.put(reply)
    return decode_reply(name, outcome)


def _publish(queue: str, message: Message, timeout: float, reply: Future[Reply]) -> None:
    """Publishes a request, and has the broker complete the future ``reply``. It joins no transaction, because the
    reply could not be awaited before the commit."""
    if is_service_thread():
        raise PostroomError(f"a destructor cannot wait for the reply to a request of queue {queue!r}")
    broker, publish_timeout = current().broker_for([message])
    surrounded(queue, [message], lambda: broker.request(queue, message, min(timeout, publish_timeout), reply))


def _cancel(replies: list[Future[Reply]]) -> None:
    for reply in replies:
        reply.cancel()


_abandoned: ServiceThread[Future[Reply]] = ServiceThread("postroom-given-up", _cancel, lambda: None)


def _request(
    queue: Queue[Any] | str, payload: Any, timeout: Duration, urgent: bool, headers: Mapping[str, Header] | None
) -> tuple[str, Message, float]:
    """Returns the name of the queue, the message, and the timeout in seconds."""
    route = registry.find_route(queue)
    seconds = in_seconds(timeout)
    if seconds is None or not 0 < seconds <= MAX_REQUEST_TIMEOUT:
        raise PostroomError(
            f"timeout {timeout!r} for a request of queue {route.name!r}: give {DURATION_FORMS}, more than 0, "
            "up to a day"
        )
    message = message_of(route, route.content(payload), PublishOptions(headers=headers, urgent=urgent))
    message.headers.pop(h.KEY, None)  # a request does not wait for earlier events of its key
    message.headers[h.DEADLINE] = message.published + seconds
    return route.name, message, seconds


def _no_reply(queue: str, message: Message, timeout: float) -> NoReply:
    return NoReply(
        f"no reply within {timeout:g} s to the request {message.id} of queue {queue!r}, which may have run: check"
        " that a worker is running, or give it more time"
    )
