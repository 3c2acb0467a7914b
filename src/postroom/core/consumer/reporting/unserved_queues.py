"""Warns about queues in which events wait for no consumer, among those that a publisher may create undeclared."""

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.errors import BrokerError

log = logging.getLogger("postroom")

FIRST_LOOK: Final = 3.0  # seconds, in which the consumers that start together can subscribe
INTERVAL: Final = 60.0


async def look_for_unserved(broker: Broker, prefixes: tuple[str, ...], served: Collection[str]) -> None:
    """Warns about queues with one of these prefixes that have ready events and no consumer, except those in
    ``served``. Checks once a minute until it is cancelled. RabbitMQ lists its queues only through its management
    API."""
    warned: set[str] = set()
    await asyncio.sleep(FIRST_LOOK)
    while True:
        with suppress(BrokerError):  # the session logs an outage
            waiting = await asyncio.to_thread(_unserved, broker, prefixes, set(served))
            for name in sorted(waiting - warned):
                prefix = next(prefix for prefix in prefixes if name.startswith(prefix))
                short_name = name.removeprefix(prefix)
                log.warning("tasks wait in %s, which has no worker: start postroom worker -Q %s", name, short_name)
            warned = waiting
        await asyncio.sleep(INTERVAL)


def _unserved(broker: Broker, prefixes: tuple[str, ...], served: set[str]) -> set[str]:
    others = [name for name in broker.queues() if name.startswith(prefixes) and name not in served]
    figures = broker.all_figures(others) if others else {}
    return {name for name, its in figures.items() if isinstance(its, Figures) and its.ready and not its.consumers}
