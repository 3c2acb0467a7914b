"""``queue_json_publish`` and its variants: they validate an event, and send it to the broker or an outbox."""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any
lazy import asyncio

from postroom.base.system.durations import Duration
from postroom.base.system.threads import is_service_thread, refuse_on_a_loop, start
from postroom.base.wire import headers as h
from postroom.base.wire.message import Content, Header, Headers, Message, check_headers
from postroom.base.wire.reserved_names import CONTROLS
from postroom.base.wire.stored_keys import add_tenant_to_unique_key
from postroom.base.wire.stream import is_stream
from postroom.base.wire.tenants import MARK, tenant_headers, tenant_of
from postroom.brokers.abilities import keeps_lines
from postroom.brokers.interface.publishing import PUBLISH_WINDOW
from postroom.core.queues import registry
from postroom.core.queues.queue import Queue, Route
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.extensions import entered
from postroom.core.runtime.runtime import current, settings
from postroom.errors import BrokerError, PostroomError, PublishUnknown, Unsupported
lazy from postroom.brokers.base import Broker
lazy from postroom.core.outbox.connection import ajoin, is_async, write
lazy from postroom.core.queues.deleted_events import cancel_former_job

from .caller_transaction import joins_at_call
from .chosen_ids import Draft
from .messages import PublishOptions, content_of_json, delay_in_seconds, message_of, messages_of


def queue_json_publish[P](
    queue: Queue[P] | str,
    payload: P,
    processor: Callable[[Any], object] | None = None,
    *,
    delay: Duration = 0,
    at: datetime | None = None,
    expires: Duration | None = None,
    urgent: bool = False,
    priority: int | None = None,
    timeout: Duration | None = None,
    hard_timeout: Duration | None = None,
    event_id: str | None = None,
    name: str | None = None,
    headers: Mapping[str, Header] | None = None,
    outbox: bool = True,
    using: str | None = None,
    connection: Any = None,
) -> str:
    """Enqueues one job with this payload, and returns its id. Outside a transaction, it returns once the broker has
    the job on disk. Inside one, the job runs only if you commit.

    The keyword arguments are those of ``Job.with_options``.

    You can call it from any thread, after a fork, in a signal handler, and under gevent (there, set signal handlers
    with ``gevent.signal_handler``). Workers need real threads: ``postroom worker`` refuses an application that calls
    ``monkey.patch_all()``. eventlet is not supported.

    Args:
        queue: A ``Queue``, or the name of one.
        payload: An object of the queue's type, or, if the queue is given by name, a mapping of its fields. Its type
            is checked at run time, and with a ``Queue`` also by mypy and pyright.
        processor: Accepted for Zulip's callers, and never called. Zulip calls it only when it has no broker.
        event_id: Your own id for the job, which ``with_options`` calls ``job_id``.

    Raises:
        WrongPayload: The payload has the wrong type, or is too large. Nothing was sent.
        UnknownQueue: No queue has this name. Nothing was sent.
        NotPublished: The job was not stored. Raised after about ``publish_timeout`` at most.
        PublishUnknown: The job may have been stored. Raised within the same time.
        OutboxError: The database has no outbox, or refuses to store the job.
        PostroomError: An option is invalid, or the call would block a running event loop and has no ``connection``.
    """
    if processor is not None and not callable(processor):
        raise TypeError(f"queue_json_publish takes its options by name, such as delay={processor!r:.80}")
    refuse_async("queue_json_publish", "aqueue_json_publish", connection)
    route = registry.find_route(queue)
    options = PublishOptions(
        delay=delay,
        at=at,
        expires=expires,
        urgent=urgent,
        priority=priority,
        timeout=timeout,
        hard_timeout=hard_timeout,
        event_id=event_id,
        name=name,
        headers=headers,
        outbox=outbox,
        using=using,
        connection=connection,
    )
    message = message_of(route, route.content(payload), options)
    send(route, [message], options)
    return message.id


@joins_at_call
async def aqueue_json_publish[P](
    queue: Queue[P] | str,
    payload: P,
    *,
    delay: Duration = 0,
    at: datetime | None = None,
    expires: Duration | None = None,
    urgent: bool = False,
    priority: int | None = None,
    timeout: Duration | None = None,
    hard_timeout: Duration | None = None,
    event_id: str | None = None,
    name: str | None = None,
    headers: Mapping[str, Header] | None = None,
    outbox: bool = True,
    connection: Any = None,
) -> str:
    """Works like ``queue_json_publish``, from async code. It takes the connections of ``aenqueue``."""
    route = registry.find_route(queue)
    options = PublishOptions(
        delay=delay,
        at=at,
        expires=expires,
        urgent=urgent,
        priority=priority,
        timeout=timeout,
        hard_timeout=hard_timeout,
        event_id=event_id,
        name=name,
        headers=headers,
        outbox=outbox,
        connection=connection,
    )
    message = message_of(route, route.content(payload), options)
    await asend(route, [message], options)
    return message.id


def queue_json_publish_many[P](
    queue: Queue[P] | str,
    payloads: Iterable[P],
    *,
    delay: Duration = 0,
    at: datetime | None = None,
    expires: Duration | None = None,
    urgent: bool = False,
    priority: int | None = None,
    timeout: Duration | None = None,
    hard_timeout: Duration | None = None,
    name: str | None = None,
    headers: Mapping[str, Header] | None = None,
    outbox: bool = True,
    using: str | None = None,
    connection: Any = None,
) -> list[str]:
    """Enqueues many jobs like ``queue_json_publish``, in order and in windows of 1,000, and returns their ids.

    Args:
        payloads: The payloads. All are validated before the first is sent.

    Raises:
        PublishError: A window has failed, and no further one is sent. The error's ``unpublished`` has the ids of the
            jobs that are not, or may not be, in the queue. ``publish_timeout`` applies to each window.
    """
    refuse_async("queue_json_publish_many", "aqueue_json_publish_many", connection)
    route = registry.find_route(queue)
    options = PublishOptions(
        delay=delay,
        at=at,
        expires=expires,
        urgent=urgent,
        priority=priority,
        timeout=timeout,
        hard_timeout=hard_timeout,
        name=name,
        headers=headers,
        outbox=outbox,
        using=using,
        connection=connection,
    )
    messages = messages_of(route, _contents(route, payloads), options)
    send(route, messages, options)
    return [message.id for message in messages]


@joins_at_call
async def aqueue_json_publish_many[P](
    queue: Queue[P] | str,
    payloads: Iterable[P],
    *,
    delay: Duration = 0,
    at: datetime | None = None,
    expires: Duration | None = None,
    urgent: bool = False,
    priority: int | None = None,
    timeout: Duration | None = None,
    hard_timeout: Duration | None = None,
    name: str | None = None,
    headers: Mapping[str, Header] | None = None,
    outbox: bool = True,
    connection: Any = None,
) -> list[str]:
    """Works like ``queue_json_publish_many``, from async code. It takes the connections of ``aenqueue``."""
    route = registry.find_route(queue)
    options = PublishOptions(
        delay=delay,
        at=at,
        expires=expires,
        urgent=urgent,
        priority=priority,
        timeout=timeout,
        hard_timeout=hard_timeout,
        name=name,
        headers=headers,
        outbox=outbox,
        connection=connection,
    )
    messages = messages_of(route, _contents(route, payloads), options)
    await asend(route, messages, options)
    return [message.id for message in messages]


def _contents(route: Route[Any], payloads: Iterable[Any]) -> Iterable[Content]:
    if not isinstance(payloads, Iterable):
        raise PostroomError(f"payloads {payloads!r:.80} for queue {route.name!r}: give a list of them")
    return map(route.content, payloads)


def refuse_async(name: str, twin: str, connection: Any) -> None:
    """Raises PostroomError if the blocking function ``name`` was called where its async ``twin`` is needed: with an
    async connection, or without a connection on a running event loop. A listener of an async session is exempt,
    because it can wait without blocking the loop.

    Every blocking publish begins here, so this also resolves the lazy imports, which may bind the database."""
    current().lazy_imports.resolve_for_publisher()
    if connection is None:
        database = current().database
        if database is None or not database.can_wait():
            refuse_on_a_loop(name, twin)
        return
    if is_async(connection):
        raise PostroomError(
            f"{name} cannot use this {type(connection).__name__}, which is async: await {twin} instead"
        )


# Sending


def publish_json(route: Route[Any], data: Any, options: PublishOptions) -> str:
    """Publishes JSON that somebody has typed, as ``content_of_json`` reads it, and returns the event's id."""
    message = message_of(route, content_of_json(route, data), options)
    send(route, [message], options)
    return message.id


def send(route: Route[Any], messages: Sequence[Message], options: PublishOptions) -> None:
    """Sends the messages with the delay and in the transaction that the options name. Raises as
    ``queue_json_publish`` does."""
    delay = delay_in_broker(route, messages, options)
    send_messages(
        route.name, messages, delay, outbox=options.outbox, using=options.using, connection=options.connection
    )


async def asend(route: Route[Any], messages: Sequence[Message], options: PublishOptions) -> None:
    """Does what ``send`` does, without blocking the event loop."""
    delay = delay_in_broker(route, messages, options)
    await asend_messages(route.name, messages, delay, outbox=options.outbox, connection=options.connection)


def delay_in_broker(route: Route[Any], messages: Sequence[Message], options: PublishOptions) -> float:
    """Returns the seconds for which the broker delays the messages. A delayed event with a unique key is merged with
    others from now on. So it is stored as ready, and gets a header that makes it wait in its line."""
    delay = delay_in_seconds(route, options.delay, options.at)
    if not delay or route.uniqueness is None:
        return delay
    if not keeps_lines(settings().broker):
        raise Unsupported(
            f"job {route.label!r} has unique_by, and RabbitMQ cannot merge delayed jobs: leave out delay= and at=, "
            "or remove unique_by and enqueue with a job_id and replace=True"
        )
    for message in messages:
        message.headers[h.NOT_BEFORE] = current().clock() + delay
    return 0.0


async def asend_messages(
    queue: str, messages: Sequence[Message], delay: float = 0.0, outbox: bool = True, connection: Any = None
) -> None:
    """Sends the messages like ``send_messages``, in the calling task's transaction, without blocking the event
    loop."""
    if connection is None and outbox and (database := current().database) is not None:
        await database.apublish(queue, messages, delay)
    else:
        send = partial(_send_messages, queue, messages, delay, outbox, None)
        await in_thread(send, connection, outbox=outbox)
    await current().workers.after_enqueue_async()


async def in_thread[T](act: Callable[[Any], T], connection: Any, outbox: bool = True) -> T:
    """Calls the blocking ``act`` on another thread, and returns its result. ``act`` receives what it must pass on as
    ``connection``. It joins that connection's transaction, or else the calling task's unless ``outbox`` is false."""
    if connection is not None:
        return await ajoin(connection, act)
    call = partial(act, None)
    database = current().database
    if outbox and database is not None:
        return await database.call_in_transaction(call)
    return await asyncio.to_thread(call)


def send_messages(
    queue: str,
    messages: Sequence[Message],
    delay: float = 0.0,
    outbox: bool = True,
    using: str | None = None,
    connection: Any = None,
) -> None:
    """Sends the messages through the transaction of ``connection`` or of the application's database, or at once if
    there is none or ``outbox`` is false. Raises PostroomError if ``using``, ``outbox`` and ``connection``
    conflict."""
    current().lazy_imports.resolve_for_publisher()
    _send_messages(queue, messages, delay, outbox=outbox, using=using, connection=connection)
    current().workers.after_enqueue()


def _send_messages(
    queue: str, messages: Sequence[Message], delay: float, outbox: bool, using: str | None, connection: Any
) -> None:
    if is_service_thread() and connection is None:
        # A destructor calls this, and garbage was collected on the thread that publishes: it cannot wait for itself.
        start(
            lambda: send_messages(queue, messages, delay, outbox=outbox, using=using, connection=None),
            "postroom-destructor",
        )
        raise PublishUnknown(
            f"{len(messages)} jobs for queue {queue!r} are on their way, but a destructor on Postroom's own thread "
            "cannot wait until the broker has them: enqueue outside __del__ and weakref callbacks",
            [message.id for message in messages],
        )
    if connection is not None:
        if using is not None or not outbox:
            raise PostroomError("connection= writes to the outbox of that connection: leave out using= and outbox=")
        surrounded(queue, messages, partial(write, connection, queue, messages, delay))
    elif outbox and (database := current().configuration.database) is not None:
        database.publish(queue, messages, delay, using)
    elif using is not None and outbox:
        raise PostroomError("using= names a Django database; without Django, pass the connection: connection=…")
    elif using is not None:
        raise PostroomError("outbox=False enqueues at once, whatever transaction is open: leave out using=")
    elif (database := current().database) is not None:
        database.call_blocking(partial(publish_now, queue, messages, delay))
    else:
        publish_now(queue, messages, delay)


def publish_now(queue: str, messages: Sequence[Message], delay: float, waited: float = 0.0) -> None:
    """Publishes the messages at once with ``deliver``, inside the extensions' ``around_publish``. Raises NotPublished
    or PublishUnknown."""
    surrounded(queue, messages, partial(deliver, queue, messages, delay, waited))


def deliver(
    queue: str, messages: Sequence[Message], delay: float, waited: float = 0.0, is_forwarded: bool = False
) -> None:
    """Publishes the messages and waits for the broker's confirmation. It calls no ``around_publish``, which has
    already seen the events that are forwarded from an outbox.

    ``waited`` is the part of the timeout that is used up. A tenth of the timeout always remains, and all of it if
    there are several windows. Entries of a stream get the current time as ``published``.
    """
    if is_stream(queue):
        now = time.time()
        messages = [Message(entry.id, entry.body, entry.headers, now) for entry in messages]
    runtime = current()
    broker, timeout = runtime.broker_for(messages)
    if len(messages) <= PUBLISH_WINDOW:
        timeout = max(timeout - waited, timeout / 10)
    broker.publish(queue, messages, delay, timeout)
    for message in messages:
        if h.SUPERSEDES in message.headers and MARK in message.id:
            _replace_former_job(broker, queue, message)
    if queue in runtime.extensions.by_queue:
        runtime.extensions.of_queue(queue).on_published(messages, is_forwarded=is_forwarded)


def _replace_former_job(broker: Broker, queue: str, replacement: Message) -> None:
    try:
        cancel_former_job(broker, queue, replacement)
    except BrokerError as error:
        raise PublishUnknown(
            f"the job {replacement.id} is in queue {queue!r}, but the one that it replaces may be too: {error}",
            [replacement.id],
        ) from error


def surrounded(
    queue: str, messages: Sequence[Message], publish: Callable[[], None], fixed_headers: Headers | None = None
) -> None:
    """Calls ``publish`` inside the ``around_publish`` of all extensions, which cannot change ``fixed_headers``. If
    these are given, they alone name the tenant. Raises PostroomError if an extension has added a header that no
    broker would carry, or if a ``Draft`` cannot be completed."""
    extensions = current().extensions.select(Extension.around_publish)
    if not extensions or queue == CONTROLS:
        _complete_drafts(messages)
        publish()
        return
    messages = list(messages)
    callers_headers = [(message, tenant_headers(message.headers)) for message in messages]
    with entered([partial(extension.around_publish, queue, messages) for extension in extensions]):
        for message, headers in callers_headers:
            tenant = tenant_of(headers)
            if tenant.name and not tenant_of(message.headers).name:
                message.headers[h.TENANT] = headers[h.TENANT]  # Middleware that knows no tenant does not remove one.
            if fixed_headers is not None:
                for name in h.TENANCY:
                    message.headers.pop(name, None)
                message.headers.update(fixed_headers)
            check_headers(queue, message.headers)
            add_tenant_to_unique_key(message.headers, former=tenant)
        _complete_drafts(messages)
        publish()


def _complete_drafts(messages: Sequence[Message]) -> None:
    if len(messages) == 1 and type(draft := messages[0]) is Draft:  # A draft is always sent alone.
        draft.complete(draft)
