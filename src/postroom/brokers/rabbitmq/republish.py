"""A session's second connection, for retries, dead letters and replies.

During a memory or disk alarm, RabbitMQ stops reading from connections that publish. Publishing on a separate
connection keeps the acknowledgements flowing.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from postroom.base.wire.message import Headers
from postroom.base.wire.reply import Reply
from postroom.brokers.interface.publishing import ValueRefused
from postroom.brokers.session import Delivery
from postroom.errors import BrokerError, SettingsError

from . import absences, delays, messages, topology
from .amqp.connection import AMQPConnection, Channel, ChannelClosed
from .confirms import ConfirmChannel, TooLarge
from .connecting import backoffs, log
from .sender import BLOCKED, channel_limit

GIVE_BACK_DELAY: Final = 30.0  # seconds until an event that cannot be rejected returns to its adopted queue
MAX_REFUSAL_BACKOFF: Final = 1.0  # seconds until a refused copy is published again
FULL_AFTER: Final = 5.0
"""Seconds of refusals after which a queue counts as full. It also refuses while it starts or changes its leader."""


class Republisher:
    """Publishes a consumer's copies and replies. Connects on first use, and again after a lost connection."""

    def __init__(self, connect: Callable[[], Awaitable[AMQPConnection]], warn_once: Callable[[str], None]) -> None:
        self._connect = connect
        self._warn_once = warn_once
        self._lock = asyncio.Lock()
        self._connection: AMQPConnection | None = None
        self._channels: dict[str, ConfirmChannel] = {}  # by queue
        self._declared: set[str] = set()
        self._replies: Channel | None = None
        self._rungs = 0  # the number of delay queues that are declared
        # The times of the first and the latest refusal in a row, by the queue that a copy enters first.
        self._refusals: dict[str, tuple[float, float]] = {}

    async def replace(self, delivery: Delivery, headers: Headers, target: str, delay: float = 0.0) -> bool:
        """Publishes a copy with these headers to the RabbitMQ queue ``target``, retrying until it is confirmed, and
        then acknowledges the delivery. Returns False if the delivery became invalid first.

        Long header texts are truncated, and the delay is rounded up to whole seconds. If the copy is too large, the
        delivery is rejected and so dead-lettered. Raises Unsupported for a delay over ``delays.MAX_DELAY``. Raises
        Refused if the queue is full, because an event that waited here for room would block other deliveries.
        """
        exchange, key = delays.route(target, delay) if delay > 0 else (topology.EXCHANGE, target)
        if delay > 0:
            headers = {**headers, messages.DUE: time.time() + delay}
        first_queue = exchange if delay > 0 else target
        tag = delivery.tag
        subscription = tag.subscription
        backoff = backoffs()
        while subscription.holds(tag):
            sending = asyncio.ensure_future(self._republish(delivery, headers, exchange, key))
            try:
                await asyncio.wait([sending, subscription.void], return_when=asyncio.FIRST_COMPLETED)
            finally:
                if not sending.cancel() and not sending.cancelled():
                    sending.exception()  # If the delivery is lost too, asyncio would log the error as unhandled.
            if not sending.done() or not subscription.holds(tag):
                return False
            try:
                sending.result()
            except TooLarge as error:
                return self.reject(delivery, error)
            except (BrokerError, SettingsError) as error:
                pause = next(backoff)
                if isinstance(error, ValueRefused):
                    if self._record_refusal(first_queue) >= FULL_AFTER:
                        raise
                    pause = min(pause, MAX_REFUSAL_BACKOFF)
                self._warn_once(
                    f"a job of {delivery.queue!r} cannot be put back for a retry or as a dead letter: {error}"
                )
                await asyncio.wait([subscription.void], timeout=pause)
            else:
                self._refusals.pop(first_queue, None)
                subscription.replaced(tag)
                return True
        return False

    def _record_refusal(self, name: str) -> float:
        """Returns for how many seconds this queue has refused every copy. All copies share that time, so that they
        do not each wait for a full queue. It starts again after ``FULL_AFTER`` seconds without a refusal."""
        now = time.monotonic()
        start, latest = self._refusals.get(name, (now, now))
        if now - latest > FULL_AFTER:
            start = now
        self._refusals[name] = start, now
        return now - start

    def reject(self, delivery: Delivery, why: Exception) -> bool:
        """Rejects the delivery, so that RabbitMQ dead-letters it, logs ``why``, and returns True. Returns False if it
        is no longer valid, or if its queue is adopted and would delete it. It is then requeued after
        ``GIVE_BACK_DELAY``, or kept if it is near the delivery limit."""
        subscription = delivery.tag.subscription
        if not subscription.holds(delivery.tag):
            return False
        if subscription.is_near_limit(delivery):
            text = (
                "job %s %s stays with this worker, because RabbitMQ's delivery limit may delete the job if it "
                "returns to its queue again. It cannot be stored for a retry or as a dead letter: %s"
            )
            log.error(text, delivery.queue, delivery.message.id, why)
            return False
        if subscription.form is not None:
            text = (
                "job %s %s returns to its queue in %g s and will run again, because it cannot be stored for a retry "
                "or as a dead letter: %s"
            )
            log.error(text, delivery.queue, delivery.message.id, GIVE_BACK_DELAY, why)
            asyncio.get_running_loop().call_later(GIVE_BACK_DELAY, subscription.give_back, [delivery])
            return False
        text = (
            "job %s %s is now a dead letter, without its latest error, because no updated copy of it can be stored "
            "in RabbitMQ: %s"
        )
        log.error(text, delivery.queue, delivery.message.id, why)
        subscription.reject(delivery.tag)
        return True

    async def _republish(self, delivery: Delivery, headers: Headers, exchange: str, key: str) -> None:
        queue = delivery.queue
        confirms = await self._ready(queue, delays.rungs_needed(exchange))
        try:
            await confirms.republish(delivery.message, headers, exchange, key)
        except BrokerError:
            # The retry uses a new channel (see Sender._refused), and declares anything that was deleted.
            self._rungs = 0
            self._declared.discard(queue)
            if self._channels.get(queue) is confirms:
                del self._channels[queue]
            if confirms.idle and confirms.channel.open:
                await confirms.close()
            raise

    async def _ready(self, queue: str, rungs: int) -> ConfirmChannel:
        """Returns the channel for a queue's copies, after declaring the queue and ``rungs`` delay queues."""
        async with self._lock:
            connection = await self._connected()
            if connection.blocked:
                self._warn_once(f"retries and dead letters wait for RabbitMQ: {BLOCKED}")
            if queue not in self._declared:
                await topology.declare_exchanges(connection)
                await topology.declare_queue(connection, queue)
                self._declared.add(queue)
            confirms = self._channels.get(queue)
            if confirms is None or not confirms.channel.open:
                await self._make_room(connection)
                confirms = self._channels[queue] = await ConfirmChannel.on(connection)
            if rungs > self._rungs:
                await delays.declare_ladder(connection, rungs)
                await absences.announce(connection, map(delays.rung, range(rungs)))
                self._rungs = rungs
            return confirms

    async def _make_room(self, connection: AMQPConnection) -> None:
        """Closes idle channels, oldest first, until another one is within the limit."""
        while len(self._channels) >= channel_limit(connection):
            idle = next((queue for queue, confirms in self._channels.items() if confirms.idle), None)
            if idle is None:
                return
            await self._channels.pop(idle).close()

    async def connection(self) -> AMQPConnection:
        """Returns the connection, for the session's other publishes. Raises BrokerError."""
        async with self._lock:
            return await self._connected()

    async def _connected(self) -> AMQPConnection:
        if self._connection is None or not self._connection.alive:
            self._channels.clear()
            self._declared.clear()
            self._rungs = 0
            self._connection = await self._connect()
        return self._connection

    async def reply(self, address: str, correlation: str, reply: Reply, to: str) -> None:
        """Sends an unconfirmed reply, which RabbitMQ drops if the caller is gone. If it cannot be sent, logs a
        warning in which ``to`` describes the request."""
        try:
            async with self._lock:
                connection = await self._connected()
                if self._replies is None or not self._replies.open:
                    self._replies = await connection.channel()
                    self._replies.on_closed = self._on_replies_closed
                channel = self._replies
            if connection.blocked:  # the reply would stay in the send buffer indefinitely
                raise BrokerError(f"RabbitMQ did not take it: {BLOCKED}")
        except (BrokerError, SettingsError) as error:
            log.warning(
                "the reply to %s cannot be sent, so its caller will time out. The job has ended, and is not "
                "retried for this. Reason: %s",
                to,
                error,
            )
            return
        channel.publish(
            "",
            address,
            reply.body,
            headers=reply.headers or None,
            content_type="application/json",
            correlation_id=correlation,
        )

    def _on_replies_closed(self, reason: ChannelClosed) -> None:
        # Replies are not confirmed, so nothing else notices that they were lost with the channel.
        if reason.code:
            log.error(
                "replies to requests cannot be sent, so their callers will time out. The jobs have ended, and are "
                "not retried for this. RabbitMQ closed the channel: %s",
                reason,
            )

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.close()
