"""Warns about queues that have events but no consumer. Celery's publishers can create these without a declaration."""

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from postroom.base.text.shell import shell_command
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.errors import BrokerError

log = logging.getLogger("postroom")

STARTUP_DELAY: Final = 3.0  # seconds, in which the consumers that start together can subscribe
CHECK_INTERVAL: Final = 60.0


async def look_for_unserved(broker: Broker, prefixes: tuple[str, ...], served_names: Collection[str]) -> None:
    """Warns about queues with one of these prefixes that have ready events and no consumer, except those in
    ``served_names``. Checks once a minute until it is cancelled. RabbitMQ lists its queues only through its
    management API."""
    reported_names: set[str] = set()
    await asyncio.sleep(STARTUP_DELAY)
    while True:
        with suppress(BrokerError):  # the session logs an outage
            unserved_names = await asyncio.to_thread(_find_unserved, broker, prefixes, set(served_names))
            for name in sorted(unserved_names - reported_names):
                prefix = next(prefix for prefix in prefixes if name.startswith(prefix))
                short_name = name.removeprefix(prefix)
                log.warning(
                    "tasks wait in %s, which has no worker. To run them, start %s",
                    name,
                    shell_command(t"postroom worker -Q {short_name}"),
                )
            reported_names = unserved_names
        await asyncio.sleep(CHECK_INTERVAL)


def _find_unserved(broker: Broker, prefixes: tuple[str, ...], served_names: set[str]) -> set[str]:
    other_names = [name for name in broker.queues() if name.startswith(prefixes) and name not in served_names]
    if not other_names:
        return set()
    unserved_names = set()
    for name, figures in broker.all_figures(other_names).items():
        if isinstance(figures, Figures) and figures.ready and not figures.consumers:
            unserved_names.add(name)
    return unserved_names
