"""``queue_json_publish`` and its variants: they validate an event, and send it to the broker or an outbox."""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any, TypeVar

from postroom.base.system.threads import refuse_on_a_loop, serving, start
from postroom.base.wire import headers as h
from postroom.base.wire.message import (
    MAX_DELAY,
    Header,
    Headers,
    Message,
    PayloadWithHeaders,
    bounded_key,
    check_headers,
    check_id,
    id_for_job,
    new_id,
    new_ids,
)
from postroom.base.wire.stream import is_stream
from postroom.brokers.interface.publishing import PUBLISH_WINDOW
from postroom.core.queues import registry
from postroom.core.queues.queue import Queue
from postroom.core.runtime.attempt import running
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.extensions import entered
from postroom.core.runtime.runtime import current
from postroom.errors import PostroomError, PublishUnknown

from .at_call import joins_at_call

P = TypeVar("P")
T = TypeVar("T")


def queue_json_publish(
    queue: Queue[P] | str,
    payload: P,
    processor: Callable[[Any], object] | None = None,
    *,
    delay: float | timedelta = 0,
    at: datetime | None = None,
    expires: float | timedelta | None = None,
    urgent: bool = False,
    priority: int | None = None,
    timeout: float | timedelta | None = None,
    hard_timeout: float | timedelta | None = None,
    event_id: str | None = None,
    name: str | None = None,
    headers: Mapping[str, Header] | None = None,
    outbox: bool = True,
    using: str | None = None,
    connection: Any = None,
) -> str:
    """Publishes one event and returns its id. Outside a transaction, it returns once the broker has the event on
    disk.

    Inside Django's ``transaction.atomic()``, or with a connection, the event is written to the outbox table as part
    of the transaction. It is published after the commit, and never if the transaction or its savepoint is rolled
    back. If the broker is the same PostgreSQL database, the transaction writes it directly into its queue.

    You can call it from any thread, after a fork, in a signal handler, and under gevent (there, set signal handlers
    with ``gevent.signal_handler``). Workers need real threads: ``process_queue`` refuses an application that calls
    ``monkey.patch_all()``. eventlet is not supported.

    Args:
        queue: A ``Queue``, or the name of one.
        payload: An object of the queue's type, or, if the queue is given by name, a mapping of its fields. Its type
            is checked at run time, and with a ``Queue`` also by mypy and pyright.
        processor: Accepted for Zulip's callers, and never called. Zulip calls it only when it has no broker.
        delay: Seconds or a ``timedelta`` until the event is due, up to a year. Not for a queue with ``order_by``.
        at: The time at which the event is due, with a time zone, instead of a delay.
        expires: Seconds or a ``timedelta`` after which the event is discarded instead of started or retried. A flow
            that has begun does not expire.
        urgent: The event overtakes the queue's waiting events that are not urgent. Not for a queue with ``order_by``.
        priority: -2 to 2. Higher ones start first, but each fifth start goes to lower ones. The default is 0, and
            ``urgent`` is 1. The others need a queue with a key, a limit or ``priorities=True``.
        timeout: Seconds or a ``timedelta`` that replace the worker's time limit for this event.
        hard_timeout: The run time after which the worker's process is killed, within a second unless Celery's tasks
            run there too. If ``timeout`` is not given, it is the same.
        event_id: 1 to 128 printable characters, by default a new ULID. Pass your own to publish the same event again
            after PublishUnknown. If jobs share the queue, ``@`` and the job's name are appended. They count towards
            the length. The id is an idempotency key for ``once=True`` workers and flows; other workers run duplicates
            too.
        name: The kind of event, if the queue has several. Log lines, commands, dead letters, alerts, the dashboard
            and metrics show it. Use a few fixed names of up to 200 characters, without ids or personal data.
        headers: Metadata that travels with the event.
        outbox: False publishes at once, even in a transaction.
        using: In Django, the database whose transaction to join if several are open. The default is the one named
            "default", or else the first.
        connection: Outside Django, the DB-API connection, or SQLAlchemy's Connection or Session, whose transaction to
            join. After ``postroom.sqlalchemy.bind``, the default is the session that is open here.

    Raises:
        WrongPayload: The payload has the wrong type, or is too large. Nothing was sent.
        UnknownQueue: No queue has this name. Nothing was sent.
        NotPublished: The event is certainly not in the queue. Raised after about ``publish_timeout`` at most.
        PublishUnknown: The event may be in the queue. Raised within the same time.
        OutboxError: The database has no outbox, or refuses to store the event.
        PostroomError: An option is invalid, or the call would block a running event loop and has no ``connection``.
    """
    if processor is not None and not callable(processor):
        raise TypeError(f"queue_json_publish takes its options by name, such as delay={processor!r:.80}")
    refuse_async("queue_json_publish", "aqueue_json_publish", connection)
    declared = registry.find_queue(queue)
    all_headers = headers_of(declared, headers, expires, urgent, timeout, hard_timeout, name, priority)
    message = message_of(declared, payload, event_id, all_headers)
    send_messages(declared.name, [message], delay_in_seconds(declared, delay, at), outbox, using, connection)
    return message.id


@joins_at_call
async def aqueue_json_publish(
    queue: Queue[P] | str,
    payload: P,
    *,
    delay: float | timedelta = 0,
    at: datetime | None = None,
    expires: float | timedelta | None = None,
    urgent: bool = False,
    priority: int | None = None,
    timeout: float | timedelta | None = None,
    hard_timeout: float | timedelta | None = None,
    event_id: str | None = None,
    name: str | None = None,
    headers: Mapping[str, Header] | None = None,
    outbox: bool = True,
    connection: Any = None,
) -> str:
    """Publishes like ``queue_json_publish``, without blocking the event loop.

    ``connection`` may also be SQLAlchemy's AsyncSession, async_scoped_session or AsyncConnection, or a connection of
    asyncpg or of async psycopg. In Django it joins the transaction that the ORM's ``acreate`` would join, such as
    that of a caller of ``async_to_sync``.
    """
    declared = registry.find_queue(queue)
    all_headers = headers_of(declared, headers, expires, urgent, timeout, hard_timeout, name, priority)
    message = message_of(declared, payload, event_id, all_headers)
    await asend_messages(declared.name, [message], delay_in_seconds(declared, delay, at), outbox, connection)
    return message.id


def queue_json_publish_many(
    queue: Queue[P] | str,
    payloads: Iterable[P],
    *,
    delay: float | timedelta = 0,
    at: datetime | None = None,
    expires: float | timedelta | None = None,
    urgent: bool = False,
    priority: int | None = None,
    timeout: float | timedelta | None = None,
    hard_timeout: float | timedelta | None = None,
    name: str | None = None,
    headers: Mapping[str, Header] | None = None,
    outbox: bool = True,
    using: str | None = None,
    connection: Any = None,
) -> list[str]:
    """Publishes many events like ``queue_json_publish``, in order and in windows of 1,000, and returns their ids.

    Args:
        payloads: The payloads. All are validated before the first is sent.

    Raises:
        PublishError: A window has failed, and no further one is sent. The error's ``unpublished`` has the ids of the
            events that are not, or may not be, in the queue. ``publish_timeout`` applies to each window.
    """
    refuse_async("queue_json_publish_many", "aqueue_json_publish_many", connection)
    declared = registry.find_queue(queue)
    common = headers_of(declared, headers, expires, urgent, timeout, hard_timeout, name, priority)
    seconds = delay_in_seconds(declared, delay, at)
    messages = _messages_of(declared, payloads, common)
    send_messages(declared.name, messages, seconds, outbox, using, connection)
    return [message.id for message in messages]


@joins_at_call
async def aqueue_json_publish_many(
    queue: Queue[P] | str,
    payloads: Iterable[P],
    *,
    delay: float | timedelta = 0,
    at: datetime | None = None,
    expires: float | timedelta | None = None,
    urgent: bool = False,
    priority: int | None = None,
    timeout: float | timedelta | None = None,
    hard_timeout: float | timedelta | None = None,
    name: str | None = None,
    headers: Mapping[str, Header] | None = None,
    outbox: bool = True,
    connection: Any = None,
) -> list[str]:
    """Publishes like ``queue_json_publish_many``, with the connections of ``aqueue_json_publish``."""
    declared = registry.find_queue(queue)
    common = headers_of(declared, headers, expires, urgent, timeout, hard_timeout, name, priority)
    seconds = delay_in_seconds(declared, delay, at)
    messages = _messages_of(declared, payloads, common)
    await asend_messages(declared.name, messages, seconds, outbox, connection)
    return [message.id for message in messages]


# Validation


def new_message(
    queue: Queue[Any],
    payload: Any,
    event_id: str,
    *,
    priority: int = 0,
    name: str | None = None,
    headers: Headers | None = None,
) -> Message:
    """Returns the message that ``queue_json_publish`` would send with these options, and raises as that does.
    ``headers`` are not validated, so they may be Postroom's own. A priority that the queue lacks becomes the
    nearest that it has."""
    nearest = next(level for level in (priority, int(priority > 0), 0) if _takes_priority(queue, level))
    own = headers_of(queue, None, event_name=name, priority=nearest)
    return message_of(queue, payload, event_id, headers | own if headers else own)


def message_of(queue: Queue[Any], payload: Any, event_id: str | None, headers: Headers) -> Message:
    """Returns the message for a new event. Raises WrongPayload, and PostroomError for an invalid id."""
    body = queue.encode(payload)
    if type(payload) is PayloadWithHeaders:
        headers = headers | payload.headers
    if event_id is None:
        event_id = new_id()
    else:
        check_id(queue.name, event_id)
    if job := _job_of(queue, headers):
        check_id(queue.name, event_id := id_for_job(job, event_id))
    return Message(event_id, body, with_key(queue, body, _with_parent(queue, event_id, headers)), time.time())


def _messages_of(queue: Queue[Any], payloads: Iterable[Any], common: Headers) -> list[Message]:
    if not isinstance(payloads, Iterable):
        raise PostroomError(f"payloads {payloads!r:.80} for queue {queue.name!r}: give a list of them")
    common = _with_parent(queue, None, common)
    bodies, all_headers = [], []
    for payload in payloads:
        bodies.append(queue.encode(payload))
        all_headers.append(common | payload.headers if type(payload) is PayloadWithHeaders else common.copy())
    now = time.time()
    ids = new_ids(len(bodies))
    if job := _job_of(queue, common):
        ids = [id_for_job(job, each) for each in ids]
    return [
        Message(event_id, body, with_key(queue, body, headers), now)
        for event_id, body, headers in zip(ids, bodies, all_headers, strict=True)
    ]


def _job_of(queue: Queue[Any], headers: Headers) -> str:
    """Returns the job of a new event if jobs share the queue, or else an empty string."""
    return queue.job or (h.name_of(headers) if queue.is_shared else "")


def _with_parent(queue: Queue[Any], event_id: str | None, headers: Headers) -> Headers:
    """Adds the running event, if any, to the headers as the new event's parent, and returns them. An event that is
    published again with its own id, as by a worker that retries it itself, keeps its parent."""
    if (attempt := running.get()) is None:
        return headers
    parent = attempt.events[0].id if len(attempt.events) == 1 else ""
    if (attempt.queue, parent) != (queue.name, event_id):
        headers[h.PARENT] = f"{attempt.queue} {parent}"
    elif h.PARENT in attempt.messages[0].headers:
        headers[h.PARENT] = attempt.messages[0].headers[h.PARENT]
    return headers


def with_key(queue: Queue[Any], body: bytes, headers: Headers) -> Headers:
    """Adds the event's keys to the headers if the queue has any, and returns them."""
    if not queue.has_keys:
        return headers
    # The keys are read from the decoded body, so that they match the payload that the worker will see.
    payload = queue.codec.decode(body) if queue.keys else None
    if queue.order is not None:
        headers[h.KEY] = queue.order.key(payload)
    if queue.throttle is not None:
        headers[h.LIMIT_KEY] = "" if queue.counted_by is None else queue.counted_by.key(payload)
    if queue.fair_by is not None:
        headers[h.FAIR_KEY] = queue.fair_by.key(payload)
    if queue.unique_by is None:
        return headers
    if queue.unique_by is queue.counted_by:
        headers[h.UNIQUE_BY] = queue.unique_by.name
    else:  # with ``UNIQUE_BY``, release 0.4 would keep one event of each limit key
        key = f"{queue.job} {queue.unique_by.name}={queue.unique_by.key(payload)}"
        headers[h.UNIQUE_KEY] = bounded_key(key.lstrip())
    return headers


def headers_of(
    queue: Queue[Any],
    headers: Mapping[str, Header] | None,
    expires: float | timedelta | None = None,
    urgent: bool = False,
    timeout: float | timedelta | None = None,
    hard_timeout: float | timedelta | None = None,
    event_name: str | None = None,
    priority: int | None = None,
) -> Headers:
    """Returns a new event's headers: the publisher's own, and its version, deadline, urgency, time limits and name.
    Raises PostroomError."""
    fresh: Headers = {h.VERSION: queue.version} if queue.version > 1 else {}
    if queue.marks_calls:
        fresh[h.CALL] = True
    if urgent or priority is not None:
        fresh |= _priority(queue, urgent, priority)
    if expires is not None:
        if queue.uniqueness is not None and (queue.uniqueness.debounce or queue.uniqueness.keep == "first"):
            raise PostroomError(
                f'{queue.job or queue.name!r} has debounce or keep="first", which would not hold for a job that '
                "expires: leave out expires=, and raise Drop if it is too late"
            )
        fresh[h.DEADLINE] = time.time() + _seconds("expires", expires, queue)
    if timeout is not None or hard_timeout is not None:
        fresh |= _time_limits(queue, timeout, hard_timeout)
    if event_name is not None or queue.job or queue.is_shared:
        fresh[h.NAME] = _name(queue, event_name)
    if not headers:
        return fresh
    if not isinstance(headers, Mapping):
        raise PostroomError(
            f'headers {headers!r:.80} for queue {queue.name!r}: give a dict such as {{"tenant": "ada"}}'
        )
    for name, value in headers.items():
        if str(name).lower().startswith((h.PREFIX, "x-")):
            raise PostroomError(
                f"header {name!r} for queue {queue.name!r}: names that start with {h.PREFIX!r} or 'x-' are taken"
            )
        fresh[name] = value
    check_headers(queue.name, fresh)
    return fresh


def _takes_priority(queue: Queue[Any], priority: int) -> bool:
    """Returns whether the queue's events may have this priority."""
    if queue.order is not None:
        return priority == 0
    return priority in (0, 1) or queue.has_keys or queue.priorities


def _priority(queue: Queue[Any], urgent: bool, priority: int | None) -> Headers:
    if priority is None:
        priority = int(urgent)
    elif type(priority) is not int or abs(priority) > h.MAX_PRIORITY:
        raise PostroomError(f"priority {priority!r:.80} for queue {queue.name!r}: give a whole number from -2 to 2")
    elif urgent and priority != 1:
        raise PostroomError(f"queue {queue.name!r}: urgent=True means priority=1; give only one of the two")
    if not _takes_priority(queue, priority):
        raise PostroomError(
            f"queue {queue.name!r} has only the priorities 0 and 1: declare it with priorities=True"
            if queue.order is None
            else f"queue {queue.name!r} has order_by, and an urgent job would overtake earlier ones of its key: "
            "leave out urgent=True and priority=, or use another queue"
        )
    headers: Headers = {h.URGENT: True} if priority > 0 else {}
    return headers if priority in (0, 1) else headers | {h.PRIORITY: priority}


def _name(queue: Queue[Any], name: str | None) -> str:
    if queue.job:
        if name not in (None, queue.job):
            raise PostroomError(f"job {queue.job!r} shares its queue, and the name selects the job: leave out name=")
        return queue.job
    if name is None:
        raise PostroomError(f"jobs share the queue {queue.name!r}: enqueue one of them, or give its name instead")
    if not (isinstance(name, str) and 0 < len(name) <= h.MAX_NAME_LENGTH and name.isprintable()):
        raise PostroomError(
            f"name {name!r:.80} for queue {queue.name!r}: give 1 to {h.MAX_NAME_LENGTH} printable characters"
        )
    return name


def _time_limits(
    queue: Queue[Any], soft: float | timedelta | None, hard: float | timedelta | None
) -> dict[str, float]:
    limits = {}
    for name, header, value in (("timeout", h.TIMEOUT, soft), ("hard_timeout", h.HARD_TIMEOUT, hard)):
        if value is not None:
            limits[header] = _seconds(name, value, queue)
            if not limits[header] or value is True:
                raise PostroomError(f"{name} {value!r} for queue {queue.name!r}: give more than 0 seconds")
    if len(limits) == 2 and limits[h.HARD_TIMEOUT] < limits[h.TIMEOUT]:
        raise PostroomError(
            f"hard_timeout {hard!r} for queue {queue.name!r} is shorter than timeout {soft!r}: give at least as much"
        )
    return limits


def delay_in_seconds(queue: Queue[Any], delay: float | timedelta, at: datetime | None = None) -> float:
    """Returns the seconds until an event is due. Raises PostroomError if ``delay`` or ``at`` is not allowed."""
    if at is None and delay == 0:
        return 0.0
    if at is not None:
        if delay:
            raise PostroomError(f"queue {queue.name!r}: give delay= or at=, not both")
        if getattr(at, "tzinfo", None) is None:
            raise PostroomError(
                f"at={at!r} for queue {queue.name!r} has no time zone: write datetime.now(UTC) or, in Django,"
                " timezone.now(), plus what is to pass"
            )
        delay = max(0.0, at.timestamp() - time.time())
        if delay > MAX_DELAY:
            raise PostroomError(f"at={at} for queue {queue.name!r} is more than a year away: give an earlier time")
    seconds = _seconds("delay", delay, queue)
    if seconds and queue.order is not None:
        raise PostroomError(
            f"queue {queue.name!r} has order_by, and a delayed job has no place in an order: "
            "enqueue it when it is due"
        )
    return seconds


def _seconds(name: str, value: float | timedelta, queue: Queue[Any]) -> float:
    seconds = value if isinstance(value, int | float) else getattr(value, "total_seconds", lambda: -1)()
    if not 0 <= seconds <= MAX_DELAY:
        raise PostroomError(
            f"{name} {value!r} for queue {queue.name!r}: give seconds or a timedelta, from 0 to a year"
        )
    return float(seconds)


def refuse_async(name: str, twin: str, connection: Any) -> None:
    """Raises PostroomError if the blocking function ``name`` was called where its async ``twin`` is needed: with an
    async connection, or without a connection on a running event loop. A listener of an async session is exempt,
    because it can wait without blocking the loop."""
    if connection is None:
        if (database := current().database) is None or not database.can_wait():
            refuse_on_a_loop(name, twin)
        return
    from postroom.core.outbox.connection import is_async  # only programs with an outbox need this

    if is_async(connection):
        raise PostroomError(
            f"{name} cannot use this {type(connection).__name__}, which is async: await {twin} instead"
        )


# Sending


async def asend_messages(
    queue: str, messages: Sequence[Message], delay: float = 0.0, outbox: bool = True, connection: Any = None
) -> None:
    """Sends the messages like ``send_messages``, in the calling task's transaction, without blocking the event
    loop."""
    if connection is None and outbox and (database := current().database) is not None:
        await database.apublish(queue, messages, delay)
    else:
        await in_thread(partial(send_messages, queue, messages, delay, outbox, None), connection, outbox)


async def in_thread(act: Callable[[Any], T], connection: Any, outbox: bool = True) -> T:
    """Calls the blocking ``act`` on another thread, and returns its result. ``act`` receives what it must pass on as
    ``connection``. It joins that connection's transaction, or else the calling task's unless ``outbox`` is false."""
    if connection is not None:
        from postroom.core.outbox.connection import ajoin

        return await ajoin(connection, act)
    import asyncio

    call, database = partial(act, None), current().database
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
    if serving() and connection is None:
        # A destructor calls this, and garbage was collected on the thread that publishes: it cannot wait for itself.
        start(lambda: send_messages(queue, messages, delay, outbox, using, None), "postroom-destructor")
        raise PublishUnknown(
            f"{len(messages)} jobs for queue {queue!r} are on their way, but a destructor on Postroom's own thread "
            "cannot wait until the broker has them: enqueue outside __del__ and weakref callbacks",
            [message.id for message in messages],
        )
    if connection is not None:
        if using is not None or not outbox:
            raise PostroomError("connection= writes to the outbox of that connection: leave out using= and outbox=")
        from postroom.core.outbox.connection import write  # only programs with an outbox need this

        surrounded(queue, messages, partial(write, connection, queue, messages, delay))
    elif outbox and (database := current().configuration.database) is not None:
        database.publish(queue, messages, delay, using)
    elif using is not None:
        raise PostroomError(
            "using= names a database of Django's; elsewhere hand over the connection: connection=…"
            if outbox
            else "outbox=False enqueues at once, whatever transaction is open: leave out using="
        )
    elif (database := current().database) is not None:
        database.call_blocking(partial(publish_now, queue, messages, delay))
    else:
        publish_now(queue, messages, delay)


def publish_now(queue: str, messages: Sequence[Message], delay: float, waited: float = 0.0) -> None:
    """Publishes the messages at once with ``deliver``, inside the extensions' ``around_publish``. Raises NotPublished
    or PublishUnknown."""
    surrounded(queue, messages, partial(deliver, queue, messages, delay, waited))


def deliver(queue: str, messages: Sequence[Message], delay: float, waited: float = 0.0) -> None:
    """Publishes the messages and waits for the broker's confirmation. It calls no extension, because they have
    already seen the events that come from an outbox.

    ``waited`` is the part of the timeout that is used up. A tenth of the timeout always remains, and all of it if
    there are several windows. Entries of a stream get the current time as ``published``.
    """
    if is_stream(queue):
        now = time.time()
        messages = [Message(each.id, each.body, each.headers, now) for each in messages]
    target, whole = current().broker_for(messages)
    seconds = whole if len(messages) > PUBLISH_WINDOW else max(whole - waited, whole / 10)
    target.publish(queue, messages, delay, seconds)


def surrounded(queue: str, messages: Sequence[Message], send: Callable[[], None]) -> None:
    """Calls ``send`` inside the ``around_publish`` of all extensions. Raises PostroomError if one of them has added a
    header that no broker would carry."""
    extensions = current().extensions.select(Extension.around_publish)
    if not extensions:
        send()
        return
    messages = list(messages)
    with entered([partial(each.around_publish, queue, messages) for each in extensions]):
        for message in messages:
            check_headers(queue, message.headers)
        send()
