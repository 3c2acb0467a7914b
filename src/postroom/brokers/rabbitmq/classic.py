"""Recognises classic queues, which other programs have declared and may go on declaring.

Postroom uses a durable classic queue without arguments as it is. The dead letters, delays, shards and urgent events
that belong to it are in quorum queues, as always. Two things need care:

- A classic queue says that an event is redelivered, but not how often, so an event that kills its consumer would
  loop for ever. Therefore a consumer replaces a redelivered event by a copy with the header ``messages.RETURNED``,
  which counts as one return. If the copy is redelivered too, that makes two, and the event becomes a suspect.
  Suspects need no count: see ``suspects``.
- It has no dead-letter exchange, so an event must never be rejected: see ``Republisher.reject``.
"""

from .amqp.connection import Connection
from .declaring import DeclarationConflict
from .declaring import queue as declared


async def is_classic(connection: Connection, queue: str) -> bool:
    """Returns whether a queue that exists is such a classic queue. Raises BrokerError.

    AMQP tells a queue's type only in a refusal. That names the first difference, and RabbitMQ compares the type after
    the durability and after the arguments that make a queue drop or reorder events."""
    try:
        await declared(queue, {"x-queue-type": "quorum"}).check(connection)
    except DeclarationConflict as conflict:
        return conflict.difference in (("x-queue-type", "none"), ("x-queue-type", "'classic'"))
    return False


def is_uncounted(properties: bytes) -> bool:
    """Returns whether a redelivered message lacks the counts of a quorum queue. This reveals a classic queue to an
    account that may not declare it."""
    return b"x-delivery-count" not in properties and b"x-acquired-count" not in properties
