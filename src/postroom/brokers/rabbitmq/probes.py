"""Finds delay queues that pass nothing on, by sending a probe through each.

A delay queue moves 32 due events at a time, and keeps each until its queue accepts it. So one full queue stops the
events of all queues. AMQP does not count the events that are stuck like this, and only a probe reveals them.
"""

import time
from typing import Final

from postroom.errors import BrokerError

from . import delays, topology
from .amqp.connection import AMQPConnection
from .browse import QueueBrowser
from .declaring import probably_exists, queue

TIMEOUT: Final = 5.0
"""Seconds after which a probe counts as stuck."""

SHORT_RUNGS: Final = 2
"""A probe waits behind the events in a delay queue. So only this many are probed even if they hold events."""


async def blocked(connection: AMQPConnection) -> list[str]:
    """Returns the names of the delay queues that do not pass on a probe in time. Raises BrokerError, also if this
    account may not probe, or if the virtual host has no room to spare for ``delays.PROBES``."""
    levels = await _worth_probing(connection)
    if not levels:
        return []
    needed = 1 + delays.SPARE_QUEUES
    exists = await probably_exists(queue(delays.PROBES, {}), connection)
    if not exists and await delays.room(connection, needed) < needed:
        raise BrokerError(f"the limit max-queues leaves no room for the queue {delays.PROBES}")
    await topology.declare_probes(connection)
    channel = await connection.channel()
    inbox = (await channel.call("queue_declare", queue="", exclusive=True)).queue
    await channel.call("queue_bind", queue=inbox, exchange=delays.DUE, routing_key=delays.due_binding(delays.PROBES))
    arrivals = await QueueBrowser.on(connection, inbox, 0, no_ack=True)
    pending_levels = {}
    for level in levels:
        exchange, key = delays.route(delays.PROBES, 2**level)
        pending_levels[key.encode()] = level
        channel.publish(exchange, key, b"null", expiration="0")
    await channel.close()  # which waits until RabbitMQ has taken the probes
    deadline = time.monotonic() + TIMEOUT
    while pending_levels and (remaining := deadline - time.monotonic()) > 0:
        for _, _, _, arrived_key, *_ in await arrivals.page(timeout=remaining):
            pending_levels.pop(arrived_key, None)
    # An event may have entered an empty delay queue just before the probe, which then waits behind it.
    conclusive = await _worth_probing(connection) if pending_levels else []
    return [delays.rung(level) for level in pending_levels.values() if level in conclusive]


async def _worth_probing(connection: AMQPConnection) -> list[int]:
    """Returns the levels of the delay queues that a probe should leave within ``TIMEOUT``."""
    levels = []
    for level in range(delays.RUNGS):
        if (counts := await connection.counts(delays.rung(level))) is None:
            break
        ready, readers = counts
        if not readers and (not ready or level < SHORT_RUNGS):
            levels.append(level)
    return levels
