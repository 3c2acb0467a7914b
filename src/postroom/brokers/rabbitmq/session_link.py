"""A session's link to RabbitMQ, and the lookups that all parts of the session make through it."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from postroom.base.system.background_tasks import BackgroundTasks
from postroom.errors import BrokerError, SettingsError

from . import absences, topology
from .amqp.connection import AMQPConnection, Channel, NotFound, NotPermitted
from .browse import QueueBrowser
from .connecting import ConnectionFactory, log
from .republish import Republisher

POLL_INTERVAL: Final = 60.0  # a notice can be lost, so all is polled that is not known to be missing
COUNT_TIMEOUT: Final = 60.0  # longer than for other requests: a slow count should not end the others


class SessionLink:
    """The ``connection`` on which a session consumes, which the session replaces after a failure, and the
    ``republisher`` with its second one. The first must never publish, because an alarm would then block it."""

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str, connect: ConnectionFactory) -> None:
        self.name = name
        self.connect = connect
        self.connection: AMQPConnection | None = None
        self.extra_connections: list[AMQPConnection] = []
        self.republisher = Republisher(lambda: connect(f"{name} retries"), self.warn_once)
        # After a bug in one of these tasks the session may stop receiving, so the consumer ends the process.
        self.background = BackgroundTasks(loop)
        self.absences = absences.Absences(lambda _: None)  # Each connection gets its own.
        self.is_closing = False
        self._loop = loop
        self._connecting = asyncio.Lock()
        self._counting: Channel | None = None
        self._uncountable: dict[str, float] = {}  # queues that this account may not count, and when to retry
        self._logged: set[str] = set()

    async def connection_for(self, position: int, first: AMQPConnection) -> AMQPConnection:
        """Returns the connection for the subscription at this position. Subscriptions may use half of a connection's
        ``channel_max``. Those beyond that get extra connections, whose loss also ends the first."""
        index = position // max(1, first.max_channels // 2)
        if index == 0:
            return first
        async with self._connecting:
            while len(self.extra_connections) < index:
                # The session's own connection counts as number 1.
                extra = await self.connect(f"{self.name} {len(self.extra_connections) + 2}")
                extra.isolates_timeouts = True
                extra.lost.add_done_callback(self._on_extra_lost)
                self.extra_connections.append(extra)
        return self.extra_connections[index - 1]

    def _on_extra_lost(self, lost: asyncio.Future[str]) -> None:
        if self.connection is not None:
            self.connection.abort(lost.result())

    def warn_once(self, reason: str) -> None:
        if reason not in self._logged:
            self._logged.add(reason)
            log.warning("%s: %s. Postroom keeps trying again until it succeeds", self.name, reason)

    def forget_warnings(self) -> None:
        self._logged.clear()

    async def count(self, connection: AMQPConnection, queue: str) -> tuple[int, int]:
        """Returns a queue's numbers of ready events and consumers. Both are 0 if the queue is missing, or if this
        account may not ask: see ``Declaration.exists``."""
        if self._loop.time() < self._uncountable.get(queue, 0.0):
            return 0, 0
        if self._counting is None or self._counting.connection is not connection or not self._counting.open:
            self._counting = await connection.channel(COUNT_TIMEOUT)
        try:
            return await self._counting.counts(queue) or (0, 0)
        except NotPermitted:
            self._uncountable[queue] = self._loop.time() + POLL_INTERVAL
            return 0, 0

    async def probe(self, queue: str) -> None:
        """Raises BrokerError if the queue exists and cannot be consumed. It uses a separate connection, because
        subscribing to a queue without a leader makes RabbitMQ close the connection, at once or a minute later."""
        async with await self.connect(f"{self.name} probe") as probe:
            with suppress(NotFound):  # an operator has deleted it, and it will be declared again
                await QueueBrowser.on(probe, queue, 1)  # closing requeues any delivery

    async def may_use(self, connection: AMQPConnection, name: str) -> bool:
        """Returns whether this optional RabbitMQ queue exists and is accessible."""
        find = partial(topology.may_use, connection, name)
        return await self.absences.unless_missing(("queue", name), connection, find)

    def tell_workers(self, update: absences.Update) -> None:
        self.background.start(self._send(update))

    async def _send(self, update: absences.Update) -> None:
        with suppress(BrokerError, SettingsError):
            await absences.send(await self.republisher.connection(), update)
