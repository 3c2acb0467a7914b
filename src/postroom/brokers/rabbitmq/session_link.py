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
        self.republisher = Republisher(lambda: connect(f"{name} retries"), self.warn_once)
        # After a bug in one of these tasks the session may stop receiving, so the consumer ends the process.
        self.background = BackgroundTasks(loop)
        self.absences = absences.Absences(lambda _: None)  # Each connection gets its own.
        self.is_closing = False
        self._loop = loop
        self._counting: Channel | None = None
        self._uncountable: dict[str, float] = {}  # queues that this account may not count, and when to retry
        self._logged: set[str] = set()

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

    def announce(self, name: str) -> None:
        """Tells all workers that this RabbitMQ queue exists."""
        self.background.start(self.tell_workers(absences.InUse([name])))

    async def tell_workers(self, update: absences.Update) -> None:
        with suppress(BrokerError, SettingsError):
            await absences.send(await self.republisher.connection(), update)
