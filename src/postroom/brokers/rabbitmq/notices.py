"""Broadcasts pauses, cancellations and questions to all consumers, through the exchange ``postroom.control``.

A paused queue has a marker: an exchange that exists while the pause lasts. Answers use RabbitMQ's direct reply-to
(https://www.rabbitmq.com/docs/direct-reply-to), so the caller needs no queue and can get any number of answers.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from postroom.base.wire import headers as h
from postroom.brokers.questions import (
    Answer,
    AnswerCallback,
    CancelQuestion,
    Question,
    ReportQuestion,
    event_question,
)
from postroom.errors import BrokerError

from . import absences, messages, topology
from .amqp.connection import BLOCKED_CHECK_INTERVAL, AMQPConnection, Channel, ChannelClosed, NotFound, NotPermitted
from .amqp.frames import Delivered
from .browse import QueueBrowser
from .declaring import exchange, flush
from .topology import REPLIES

WHEN_IT_ARRIVES: Final = ""
"""A value of ``CancelQuestion.how`` that tells consumers to delete the event when it is delivered later."""

Notice = str | Question
"""The name of a queue that may have been paused or resumed, the name of a shard that is offered, or a question."""

_answer_decoder: msgspec.json.Decoder[Answer] = msgspec.json.Decoder(Answer)
_question_decoder: msgspec.json.Decoder[CancelQuestion | list[str]] = msgspec.json.Decoder(CancelQuestion | list[str])


async def is_paused(connection: AMQPConnection, queue: str) -> bool | None:
    """Returns whether the queue's pause marker exists, or None if this account may not check. Uses a temporary
    channel, because RabbitMQ closes it if the marker is missing."""
    marker = exchange(topology.marker(queue), "fanout")
    with suppress(NotPermitted):
        return await marker.exists(connection)
    # See ``Declaration.exists``. Binding a queue to the marker needs only the read permission.
    try:
        async with await connection.channel() as channel:
            temporary = await channel.call("queue_declare", queue="", exclusive=True, arguments={"x-expires": 1000})
            await channel.call("queue_bind", queue=temporary.queue, exchange=marker.name)
    except NotFound:
        return False
    except NotPermitted:
        return None
    return True


async def set_paused(connection: AMQPConnection, queue: str, paused: bool) -> None:
    """Creates or deletes the pause marker, and notifies the consumers. The change is on disk when this returns."""
    await topology.declare_control(connection)
    async with await connection.channel() as channel:
        if paused:
            await exchange(topology.marker(queue), "fanout").declare(channel)
        else:
            await channel.call("exchange_delete", exchange=topology.marker(queue))
        channel.publish(topology.CONTROL, "", queue.encode(), content_type="text/plain", type="pause")
        await flush(channel)


async def ask(
    connection: AMQPConnection, question: Question, worker_count: int | None, seconds: float, take: AnswerCallback
) -> None:
    """Broadcasts a question, and passes each answer to ``take``. Returns when that returns true, after
    ``worker_count`` answers, or after ``seconds``. Raises BrokerError if the consumers cannot be asked."""
    answers = await QueueBrowser.on(connection, REPLIES, 0, no_ack=True)
    _publish(answers.channel, question, reply_to=REPLIES)
    deadline = time.monotonic() + seconds
    answer_count = 0
    try:
        while answer_count != worker_count and time.monotonic() < deadline:
            if connection.blocked:
                raise BrokerError(
                    "RabbitMQ is low on memory or disk and has stopped all publishers, the workers' answers too: "
                    "rabbitmq-diagnostics alarms"
                )
            for _, _, body, *_ in await answers.page(timeout=BLOCKED_CHECK_INTERVAL):
                answer_count += 1
                with suppress(msgspec.MsgspecError):  # another version's answer, which means nothing to us
                    if take(str(answer_count), _answer_decoder.decode(body)):  # each consumer answers once
                        return
    except NotFound:
        return  # no consumer has ever been connected
    except NotPermitted as error:
        raise BrokerError(
            f"this account may not ask the workers, as it may not write to {topology.CONTROL} ({error})"
        ) from error
    except ChannelClosed as error:
        raise BrokerError(f"the workers cannot be asked: {error}") from error


async def publish_cancelled(connection: AMQPConnection, queue: str, event_id: str, requested_at: float) -> None:
    """Tells all consumers to delete this event when it arrives, unless it was published after ``requested_at``."""
    with suppress(NotFound, NotPermitted):  # The exchange is missing until a consumer has connected.
        async with await connection.channel() as channel:
            _publish(channel, CancelQuestion(queue, event_id, WHEN_IT_ARRIVES, requested_at))
            # This waits for a refusal. If both sides closed the channel at once, RabbitMQ might never answer.
            await channel.call("basic_qos", prefetch_count=0)


def _publish(channel: Channel, question: Question, reply_to: str | None = None) -> None:
    if isinstance(question, ReportQuestion):
        kind = "report"
        body = msgspec.json.encode(question.to_words())
    else:
        kind = "cancel"
        body = msgspec.json.encode({**msgspec.structs.asdict(question), "how": question.how})
    channel.publish(topology.CONTROL, "", body, content_type="application/json", type=kind, reply_to=reply_to)


async def listen(
    connection: AMQPConnection, on_notice: Callable[[Notice, str], None], on_absences: Callable[[bytes, str], None]
) -> bool:
    """Subscribes to notices and to the messages of ``absences``. The callbacks also get the reply address, which may
    be empty. Returns False if this account may get only the notices."""
    await topology.declare_control(connection)
    channel = await connection.channel()
    inbox = await channel.call("queue_declare", queue="", exclusive=True, auto_delete=True)
    await channel.call("queue_bind", queue=inbox.queue, exchange=topology.CONTROL)

    def on_messages(delivered: list[Delivered]) -> None:
        for _, properties, body, key, *_ in delivered:
            address = h.text(messages.decode(properties, body).message.headers, h.REPLY_TO)
            if key == absences.ROUTING_KEY.encode():
                on_absences(body, address)
            else:
                on_notice(_decode_notice(body), address)

    channel.on_messages = on_messages
    channel.on_closed = lambda reason: connection.abort(str(reason))
    await channel.call("basic_consume", queue=inbox.queue, no_ack=True, exclusive=True)
    try:
        await connection.call(
            "queue_bind", queue=inbox.queue, exchange=topology.EXCHANGE, routing_key=absences.ROUTING_KEY
        )
    except NotPermitted:
        return False
    return True


def _decode_notice(body: bytes) -> Notice:
    try:
        fields = _question_decoder.decode(body)
    except msgspec.MsgspecError:
        return body.decode("utf-8", "replace")
    if isinstance(fields, list):
        return ReportQuestion.from_words(fields)
    if fields.how == WHEN_IT_ARRIVES or fields.requested_at is not None:
        return fields
    return event_question(fields.queue, fields.event, fields.how)
