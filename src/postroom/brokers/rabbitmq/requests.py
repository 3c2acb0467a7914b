"""Requests: events whose publisher waits for a reply.

Replies use RabbitMQ's direct reply-to (https://www.rabbitmq.com/docs/direct-reply-to): they need no queue, and reach
only the channel that published the request. If that channel is lost, its requests fail at once. They are not
published again, because they may already have run.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.reply import Reply
from postroom.brokers.pending_requests import PendingRequests, too_many_requests
from postroom.errors import NoReply, NotPublished, PublishUnknown

from . import messages
from .amqp.connection import AMQPConnection, ChannelClosed
from .amqp.frames import Delivered
from .confirms import ConfirmChannel
from .publisher import RabbitMQPublisher
from .sender import UNSENT, BatchMessage, BatchSlice, PublishBatch, Sender
from .topology import REPLIES


class RabbitMQRequests(RabbitMQPublisher):
    """Publishes requests, on a connection of their own."""

    def __init__(self, connect: Callable[[], Awaitable[AMQPConnection]]) -> None:
        self._asking: dict[str, Future[Reply]] = {}  # by the ids of requests that are being published
        super().__init__("postroom-requests", lambda loop: _RequestSender(loop, connect, self._asking))

    def request(self, queue: str, message: Message, timeout: float, reply: Future[Reply]) -> None:
        message.headers[h.REPLY_TO] = REPLIES
        self._asking[message.id] = reply
        try:
            self.publish(queue, [message], 0, timeout)
        except PublishUnknown:
            return  # the reply may still arrive; if the channel is lost, ``reply`` already has that error
        finally:
            self._asking.pop(message.id, None)


class _RequestSender(Sender):
    """A sender that also receives replies. ``asking`` maps request ids to the futures that wait for them."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connect: Callable[[], Awaitable[AMQPConnection]],
        asking: dict[str, Future[Reply]],
    ) -> None:
        super().__init__(loop, connect)
        self._asking = asking
        self._pending = PendingRequests()
        self._items: dict[str, BatchMessage] = {}  # requests that wait for a reply, by id

    def submit(self, calls: Sequence[PublishBatch]) -> None:
        accepted = []
        for call in calls:
            (item,) = call.items
            reply = self._asking.pop(item.id, None)
            try:
                if reply is not None:  # else its publisher has been interrupted
                    self._pending.add(call.queue, item.id, reply)
                    self._items[item.id] = item
                    reply.add_done_callback(lambda _, event_id=item.id: self._items.pop(event_id, None))  # type: ignore[misc]
                    accepted.append(call)
            except NotPublished:
                BatchSlice(call, call.items).fail(too_many_requests())
        super().submit(accepted)

    def _is_idle(self, channel: ConfirmChannel) -> bool:
        return super()._is_idle(channel) and not self._requests_on(channel)

    def _requests_on(self, channel: ConfirmChannel) -> list[BatchMessage]:
        return [item for item in self._items.copy().values() if item.channel is channel and item.state != UNSENT]

    async def _new_channel(self, connection: AMQPConnection) -> ConfirmChannel:
        confirms = await super()._new_channel(connection)
        channel = confirms.channel
        settle = channel.on_closed

        def closed(reason: ChannelClosed) -> None:
            for item in self._requests_on(confirms):
                explanation = (
                    f"no reply can come to the request {item.id} of queue {item.call.queue!r}, which may have run: "
                    f"the channel to RabbitMQ is gone ({reason}); retry only if running it twice is harmless"
                )
                self._pending.fail(item.id, NoReply(explanation))
            settle(reason)

        channel.on_closed = closed
        channel.on_messages = self._answer
        await channel.call("basic_consume", queue=REPLIES, no_ack=True)
        return confirms

    def _answer(self, replies: Sequence[Delivered]) -> None:
        for _, properties, body, *_ in replies:
            self._pending.answer(*messages.decode_reply(properties, body))

    async def close(self) -> None:
        """Disconnects. Requests that still wait for a reply get NoReply."""
        self._pending.close()
        await super().close()
