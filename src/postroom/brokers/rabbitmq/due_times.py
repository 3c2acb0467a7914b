"""Tells when a delayed event is due.

The delay queues alone cannot be trusted with that. A policy may shorten their TTL or their length, and one with
``delivery-limit`` makes them pass on an event that has been read a few times. So an event carries its due time, and
waits again if it arrives early.

This relies on synchronised clocks of publishers and consumers.
"""

import time
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message

from . import delays, messages, topology
from .confirms import ConfirmChannel

MAX_CLOCK_SKEW: Final = 0.5
"""Seconds by which an event may seem early because the clocks of its publisher and its consumer differ."""


def due(key: bytes, properties: bytes, message: Message) -> float | None:
    """Returns when an event with this routing key is due, in seconds since the epoch. Returns None if it was not
    delayed, or if it is a retry from release 0.3 or earlier, which did not record the time."""
    if (delay := delays.delay_of(key)) is None:
        return None
    recorded = messages.due(properties)
    if recorded is None and h.GENERATION not in message.headers:
        recorded = message.published + delay
    # The limit keeps a wrong clock from doing more than doubling the delay.
    return None if recorded is None else min(recorded, time.time() + delay)


def if_early(key: bytes, properties: bytes, message: Message) -> float | None:
    """Returns the due time of an event that has left the delay queues too early, and otherwise None. An event that
    ``make_due`` has rejected there is not early."""
    due_time = due(key, properties, message)
    if due_time is None:
        return None
    seconds_early = due_time - time.time()
    if seconds_early <= 0:
        return None
    reasons = set(messages.death_reasons(properties))
    is_clock_skew = reasons <= {"expired"} and seconds_early < MAX_CLOCK_SKEW
    if "rejected" in reasons or is_clock_skew:
        return None
    return due_time


async def put_back(confirms: ConfirmChannel, message: Message, target: str, moment: float | None) -> None:
    """Publishes a copy to the RabbitMQ queue ``target``, through the delay queues if it is not due until ``moment``.
    Raises BrokerError."""
    if moment is None or (delay := moment - time.time()) <= 0:
        await confirms.republish(message, message.headers, topology.EXCHANGE, target)
    else:
        await confirms.republish(message, {**message.headers, messages.DUE: moment}, *delays.route(target, delay))
