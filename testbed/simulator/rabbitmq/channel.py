"""The server's side of a channel. Each AMQP method has a Python method: ``_basic_qos`` handles ``basic.qos``."""

import itertools
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec import structs
from pika import spec

from .message import Message
from .queues import Consumer, Entry, Queue
from .server import ChannelError, Exchange, Server
from .timers import Delay

QUEUE_LATENCY = (0.0005, 0.003)
"""The range of seconds after which a channel learns what a queue has done."""
REPLY_TO = "amq.rabbitmq.reply-to"


class Channel:
    """Requests take effect at once. Their replies and the deliveries follow in order, after ``QUEUE_LATENCY``."""

    def __init__(self, server: Server, connection: object, send: Callable[..., None]) -> None:
        self._server = server
        self._connection = connection  # the owner of its exclusive queues
        self._send_frames = send
        self._delay = Delay(self._server.timers, QUEUE_LATENCY)
        self._is_open = True
        self._prefetch = 0
        self._consumers: list[Consumer] = []  # also those that are cancelled
        self._unsettled: dict[int, tuple[Consumer, Entry]] = {}  # by delivery tag
        self._delivery_tags = itertools.count(1)
        self._confirm_tags: itertools.count[int] | None = None
        self._transaction: list[Callable[[], None]] | None = None
        self._reply_queue = self._server.new_name(f"{REPLY_TO}.")
        self._server.on_deleted.append(self._on_deleted)

    def receive(self, method: Any, *content: Message) -> None:
        if not self._is_open and not isinstance(method, spec.Channel.Close):
            return
        handle = getattr(self, "_" + method.NAME.replace(".", "_").lower())
        try:
            reply = handle(method, *content)
        except ChannelError as error:
            self.end()
            self._reply(spec.Channel.Close(error.code, str(error), *divmod(method.INDEX, 1 << 16)))
            return
        if reply is not None and not getattr(method, "nowait", False):
            self._reply(reply)

    def end(self) -> None:
        """Cancels the consumers, and requeues what they hold."""
        if not self._is_open:
            return
        self._is_open = False
        self._server.on_deleted.remove(self._on_deleted)
        for consumer in self._consumers:
            self._cancel(consumer)
        for consumer in self._consumers:
            consumer.queue.take_back(consumer)

    def _reply(self, method: Any, *content: bytes) -> None:
        self._delay.call(partial(self._send_frames, method, *content))

    def _channel_open(self, _: Any) -> Any:
        return spec.Channel.OpenOk()

    def _channel_close(self, _: Any) -> Any:
        self.end()
        return spec.Channel.CloseOk()

    # Exchanges and queues

    def _exchange_declare(self, method: Any) -> Any:
        if method.passive:
            self._server.exchange(method.exchange)
        else:
            exchange = Exchange(method.type, method.arguments.get("alternate-exchange"))
            self._server.exchanges.setdefault(method.exchange, exchange)
        return spec.Exchange.DeclareOk()

    def _exchange_bind(self, method: Any) -> Any:
        self._server.bind(method.source, method.routing_key, self._server.exchange(method.destination))
        return spec.Exchange.BindOk()

    def _exchange_delete(self, method: Any) -> Any:
        self._server.delete_exchange(method.exchange)
        return spec.Exchange.DeleteOk()

    def _queue_declare(self, method: Any) -> Any:
        name = method.queue or self._server.new_name("amq.gen-")
        if method.passive or name in self._server.queues:
            queue = self._queue(name)
        if not method.passive:
            queue = self._server.declare_queue(name, method.arguments)
            queue.auto_delete = method.auto_delete
            if method.exclusive:
                queue.owner = self._connection
        return spec.Queue.DeclareOk(name, len(queue.ready), queue.consumer_count)

    def _queue_bind(self, method: Any) -> Any:
        self._server.bind(method.exchange, method.routing_key, self._queue(method.queue))
        return spec.Queue.BindOk()

    def _queue_unbind(self, method: Any) -> Any:
        if method.queue in self._server.queues:
            self._server.unbind(method.exchange, method.routing_key, self._queue(method.queue))
        return spec.Queue.UnbindOk()

    def _queue_purge(self, method: Any) -> Any:
        return spec.Queue.PurgeOk(self._queue(method.queue).purge())

    def _queue_delete(self, method: Any) -> Any:
        if method.queue not in self._server.queues:
            return spec.Queue.DeleteOk(0)
        return spec.Queue.DeleteOk(self._server.delete_queue(self._queue(method.queue)))

    def _queue(self, name: str) -> Queue:
        queue = self._server.queue(name)
        if queue.owner not in (None, self._connection):
            text = f"RESOURCE_LOCKED - cannot obtain exclusive access to locked queue '{name}' in vhost '/'"
            raise ChannelError(spec.RESOURCE_LOCKED, text)
        return queue

    # Publishing

    def _confirm_select(self, _: Any) -> Any:
        self._confirm_tags = itertools.count(1)
        return spec.Confirm.SelectOk()

    def _basic_publish(self, method: Any, message: Message) -> None:
        if message.exchange:
            self._server.exchange(message.exchange)
        if message.properties.get("reply_to") == REPLY_TO.encode():
            properties = {**message.properties, "reply_to": self._reply_queue.encode()}
            message = structs.replace(message, properties=properties)
        self._at_commit(partial(self._publish, method, message))

    def _publish(self, method: Any, message: Message) -> None:
        is_routed = self._server.publish(message)
        if method.mandatory and not is_routed:
            returned = spec.Basic.Return(spec.NO_ROUTE, "NO_ROUTE", message.exchange, message.key)
            self._reply(returned, message.encode_properties({}), message.body)
        if self._confirm_tags is not None:
            self._reply(spec.Basic.Ack(next(self._confirm_tags)))

    # Consuming

    def _basic_qos(self, method: Any) -> Any:
        if method.global_qos:
            raise NotImplementedError("quorum queues and streams have no prefetch for a whole channel")
        self._prefetch = method.prefetch_count
        return spec.Basic.QosOk()

    def _basic_consume(self, method: Any) -> None:
        if method.queue == REPLY_TO:
            queue = self._server.declare_queue(self._reply_queue, {})
            queue.auto_delete = True
        else:
            queue = self._queue(method.queue)
        tag = method.consumer_tag or self._server.new_name("amq.ctag-")
        assert all(tag != other.tag for other in self._consumers), f"the consumer tag {tag} is used again"
        consumer = Consumer(tag, queue, self._prefetch, method.no_ack, method.arguments, self._deliver_soon)
        self._consumers.append(consumer)
        if not method.nowait:
            self._reply(spec.Basic.ConsumeOk(tag))  # before the first delivery
        queue.subscribe(consumer)

    def _basic_cancel(self, method: Any) -> Any:
        for consumer in self._consumers:
            if consumer.tag == method.consumer_tag:
                self._cancel(consumer)
        return spec.Basic.CancelOk(method.consumer_tag)

    def _cancel(self, consumer: Consumer) -> None:
        queue = consumer.queue
        queue.cancel(consumer)
        if queue.auto_delete and all(other.is_cancelled for other in queue.consumers):
            self._server.delete_queue(queue)

    def _on_deleted(self, queue: Queue) -> None:
        for consumer in self._consumers:
            if consumer.queue is queue and not consumer.is_cancelled:
                queue.cancel(consumer)
                self._reply(spec.Basic.Cancel(consumer.tag, nowait=True))

    def _deliver_soon(self, consumer: Consumer, entry: Entry) -> None:
        self._delay.call(partial(self._deliver, consumer, entry))

    def _deliver(self, consumer: Consumer, entry: Entry) -> None:
        """A delivery that was in flight when its consumer was cancelled goes back, and that counts as a return."""
        if not self._is_open:
            return
        if consumer.is_cancelled and not consumer.no_ack:
            consumer.queue.requeue(consumer, [entry])
            return
        tag = next(self._delivery_tags)
        if not consumer.no_ack:
            self._unsettled[tag] = consumer, entry
        message = entry.message
        method = spec.Basic.Deliver(consumer.tag, tag, entry.returns > 0, message.exchange, message.key)
        properties = message.encode_properties(consumer.queue.headers_of(entry))
        self._send_frames(method, properties, message.body)

    # Settling

    def _basic_ack(self, method: Any) -> None:
        self._settle(method, "acknowledge")

    def _basic_nack(self, method: Any) -> None:
        self._settle(method, "requeue" if method.requeue else "reject")

    _basic_reject = _basic_nack

    def _settle(self, method: Any, outcome: str) -> None:
        """``outcome`` names a method of ``Queue``."""
        last_tag = method.delivery_tag
        if last_tag not in self._unsettled:
            raise ChannelError(spec.PRECONDITION_FAILED, f"PRECONDITION_FAILED - unknown delivery tag {last_tag}")
        tags = [last_tag]
        if getattr(method, "multiple", False):
            tags = [tag for tag in self._unsettled if tag <= last_tag]
        self._at_commit(partial(self._release, tags, outcome))

    def _release(self, tags: list[int], outcome: str) -> None:
        by_consumer = defaultdict(list)
        for tag in tags:
            if tag in self._unsettled:  # in a transaction, an earlier ``multiple`` may have covered it
                consumer, entry = self._unsettled.pop(tag)
                by_consumer[consumer].append(entry)
        for consumer, entries in by_consumer.items():
            getattr(consumer.queue, outcome)(consumer, entries)

    # Transactions

    def _tx_select(self, _: Any) -> Any:
        self._transaction = self._transaction or []
        return spec.Tx.SelectOk()

    def _tx_commit(self, _: Any) -> Any:
        actions, self._transaction = self._transaction, []
        for action in actions:
            action()
        return spec.Tx.CommitOk()

    def _tx_rollback(self, _: Any) -> Any:
        self._transaction = []
        return spec.Tx.RollbackOk()

    def _at_commit(self, action: Callable[[], None]) -> None:
        if self._transaction is None:
            action()
        else:
            self._transaction.append(action)
