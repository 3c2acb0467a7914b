"""Further connections of a session whose subscriptions need more channels than one connection allows."""

import asyncio
from collections.abc import Callable

from .amqp.connection import AMQPConnection
from .connecting import ConnectionFactory


class ExtraConnections:
    """Subscriptions may use half of a connection's ``channel_max``. Those beyond that get extra connections.
    ``on_lost`` is called with the reason when one of these ends."""

    def __init__(self, name: str, connect: ConnectionFactory, on_lost: Callable[[str], None]) -> None:
        self.opened: list[AMQPConnection] = []
        self._name = name
        self._connect = connect
        self._on_lost = on_lost
        self._connecting = asyncio.Lock()

    async def for_subscription(self, position: int, first: AMQPConnection) -> AMQPConnection:
        """Returns the connection for the channel of the session's subscription at this position."""
        index = position // max(1, first.max_channels // 2)
        if index == 0:
            return first
        async with self._connecting:
            while len(self.opened) < index:
                # The session's own connection counts as number 1.
                extra = await self._connect(f"{self._name} {len(self.opened) + 2}")
                extra.isolates_timeouts = True
                extra.lost.add_done_callback(lambda lost: self._on_lost(lost.result()))
                self.opened.append(extra)
        return self.opened[index - 1]

    def abort(self, why: str) -> None:
        for extra in self.opened:
            extra.abort(why)
        self.opened.clear()
