"""Moves the tasks that wait in Celery's former broker into Postroom, through kombu."""

from collections.abc import Callable, Iterator
from typing import Any, Final

from amqp import NotFound  # type: ignore[import-untyped]
from celery import Celery
from kombu.exceptions import OperationalError

from postroom.base.formatting import pluralize
from postroom.base.url import masked_url
from postroom.base.wire.reserved_names import celery_queue
from postroom.errors import BrokerError, PostroomError

from . import redis_source
from .publishing import publish_task
from .queues import names

PING_TIMEOUT: Final = 2.0
DELAY_LEVELS: Final = 28  # the queues of Celery's native delayed delivery
OF_THE_DELIVERY: Final = ("application_headers", "body_encoding", "delivery_tag", "content_type", "content_encoding")


def move(app: Celery, url: str, queues: list[str], progress: Callable[[int], None]) -> Iterator[tuple[str, int]]:
    """Moves the tasks of these Celery queues, or of all that the application names, and yields each queue with its
    number. Ids, countdowns and canvas stay. A task is acknowledged after Postroom has confirmed it, so an
    interruption may leave one in both brokers.

    Raises PostroomError if Celery's workers still run, and at the end if anything was left behind."""
    if url.startswith("postroom:"):
        raise PostroomError("--from-celery takes the broker_url that Celery had before, such as redis://localhost")
    total = 0
    left: dict[str, str] = {}  # describes what stays in each queue or key
    with app.connection_for_read(url) as connection:
        try:
            connection.ensure_connection(max_retries=1)
            is_redis = connection.transport.driver_type == "redis"
            selected = queues or names(app)
            _refuse_workers(app, connection, selected)
            if is_redis:
                redis_source.restore_unacknowledged(app, connection.default_channel)
            for queue in selected:
                before = total
                for _ in _move_queue(app, connection, queue, left):
                    total += 1
                    progress(total)
                yield celery_queue(queue), total - before
            if is_redis:
                remaining = redis_source.find_remaining(connection.default_channel, selected, is_all=not queues)
            else:
                remaining = _find_remaining_in_rabbitmq(connection, selected)
            for place, description in remaining:
                left.setdefault(place, description)
        except (OperationalError, *connection.connection_errors, *connection.channel_errors) as error:
            raise PostroomError(f"Celery's broker {masked_url(url)} cannot be used: {error}") from error
    if left:
        advice = "Run this again later, or a worker of Celery"
        if is_redis:
            advice = (
                "Set broker_transport_options as they were before, such as sep and priority_steps, and run this "
                "again. Name a queue as an argument if the application does not name it. Or run a worker of Celery"
            )
        raise PostroomError(f"{masked_url(url)} still has {'; '.join(left.values())}. {advice}")


def _refuse_workers(app: Celery, connection: Any, queues: list[str]) -> None:
    """Raises PostroomError if Celery's workers still run: on RabbitMQ those of these queues, and elsewhere any that
    answer a ping. A running worker holds tasks that would be missed, or on Redis run twice."""
    if connection.transport.driver_type == "amqp":
        running = [
            name for name in queues if (counts := _read_queue_counts(connection, name)) and counts.consumer_count
        ]
    else:
        mailbox = app.control.mailbox(connection)
        mailbox.producer_pool = None  # the application's pool publishes to Postroom
        running = [node for reply in mailbox.multi_call("ping", timeout=PING_TIMEOUT) for node in reply]
    if running:
        raise PostroomError(f"Celery's workers still run ({', '.join(running)}): stop them, then run this again")


def _move_queue(app: Celery, connection: Any, queue: str, left: dict[str, str]) -> Iterator[None]:
    """Moves the tasks of one queue into Postroom, and yields after each. Messages that cannot be moved are requeued,
    and described in ``left``."""
    if connection.transport.driver_type == "amqp" and _read_queue_counts(connection, queue) is None:
        return
    refused: list[tuple[Any, str]] = []
    with connection.channel() as channel:
        while (message := channel.basic_get(queue)) is not None:
            message = channel.message_to_python(message)
            if problem := _publish(app, queue, message):
                refused.append((message, problem))  # held until the end, or it would come again at once
            else:
                message.ack()
                yield
        for message, _ in refused:
            message.requeue()
    if refused:
        left[queue] = f"{pluralize(len(refused), 'message')} in {queue}, the first because {refused[0][1]}"


def _publish(app: Celery, queue: str, message: Any) -> str:
    """Publishes a kombu message to Postroom. Returns an empty string, or the reason why the message cannot be moved.
    Raises BrokerError."""
    headers = {name: value for name, value in message.headers.items() if name != "compression"}  # it is decompressed
    if message.errors or "task" not in headers or "id" not in headers:
        return "it is not a task in Celery's protocol 2"
    properties = {name: value for name, value in message.properties.items() if name not in OF_THE_DELIVERY}
    properties["delivery_info"] = {"exchange": "", "routing_key": queue}
    fields = {
        "body": message.body,
        "content-type": message.content_type,
        "content-encoding": message.content_encoding,
    }
    try:
        publish_task(app, queue, {**fields, "headers": headers, "properties": properties}, outbox=False)
    except BrokerError:
        raise
    except (PostroomError, TypeError, ValueError) as error:
        return str(error)
    return ""


def _find_remaining_in_rabbitmq(connection: Any, queues: list[str]) -> Iterator[tuple[str, str]]:
    """Yields each place that still has tasks, with a description. The queues are counted last, because a delayed task
    may have become due during the move."""
    if connection.transport.driver_type != "amqp":
        return
    if delayed := _count_delayed(connection):
        yield "celery_delayed_*", f"{pluralize(delayed, 'task')} in the queues celery_delayed_*, until they are due"
    for queue in queues:
        counts = _read_queue_counts(connection, queue)
        if counts is not None and counts.message_count:
            yield queue, f"{pluralize(counts.message_count, 'message')} in {queue}, which arrived during the move"


def _count_delayed(connection: Any) -> int:
    if _read_queue_counts(connection, "celery_delayed_0") is None:
        return 0
    levels = (_read_queue_counts(connection, f"celery_delayed_{level}") for level in reversed(range(DELAY_LEVELS)))
    return sum(counts.message_count for counts in levels if counts is not None)


def _read_queue_counts(connection: Any, queue: str) -> Any:
    """Returns RabbitMQ's counts for a queue, or None if it does not exist."""
    with connection.channel() as channel:
        try:
            return channel.queue_declare(queue, passive=True)
        except NotFound:
            return None
