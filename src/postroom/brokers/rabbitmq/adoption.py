"""Recognises adopted queues, which other programs have declared and may go on declaring.

Postroom uses a durable queue as it is if it has no argument but its type. That type, ``CLASSIC`` or ``QUORUM``, is
the queue's form. The dead letters, delays, shards and urgent events that belong to it are in Postroom's own queues,
as always. Four things need care:

- An adopted queue has no dead-letter exchange, so an event must never be rejected: see ``Republisher.reject``.
- If it is deleted, a process that has used it declares it in the same form, because RabbitMQ would otherwise refuse
  the other program's declarations: see ``topology.declare_queue``.
- A classic queue says that an event is redelivered, but not how often, so an event that kills its consumer would
  loop for ever. Therefore a consumer replaces a redelivered event by a copy with the header ``messages.RETURNED``,
  which counts as one return. If the copy is redelivered too, that makes two. Suspects need no count: see
  ``notes``.
- RabbitMQ 4 may delete an event of a quorum queue that is returned more than 20 times. Therefore a consumer
  replaces an event by such a copy once ``MAX_RETURNS`` returns have been counted.
"""

from typing import Final

from .amqp.connection import AMQPConnection
from .declaring import DeclarationConflict
from .declaring import queue as declared

CLASSIC: Final = "classic"
QUORUM: Final = "quorum"

MAX_RETURNS: Final = 10
"""Half of RabbitMQ's default delivery limit. The other half is for consumers that end before they make a copy."""


def arguments(form: str) -> dict[str, str]:
    """Returns the arguments of an adopted queue. The type is explicit, so that no virtual host's default decides."""
    return {"x-queue-type": form}


async def form_of(connection: AMQPConnection, conflict: DeclarationConflict) -> str:
    """Returns ``CLASSIC`` or ``QUORUM``, the form of the queue that has refused Postroom's own declaration with
    ``conflict``. Raises DeclarationConflict if the queue cannot be adopted, and BrokerError.

    AMQP tells a queue's type only in a refusal. That names the first difference, and RabbitMQ compares the type after
    the durability and after the arguments that make a queue drop or reorder events."""
    try:
        await declared(conflict.name, arguments(QUORUM)).check(connection)
    except DeclarationConflict as foreign:
        if foreign.difference in (("x-queue-type", "none"), ("x-queue-type", "'classic'")):
            return CLASSIC
        # An adopted queue may lack Postroom's arguments, so the error must name one that the queue has.
        lacks_ours = conflict.difference is not None and conflict.difference[1] == "none"
        raise (foreign if lacks_ours else conflict) from None
    return QUORUM


def is_uncounted(properties: bytes) -> bool:
    """Returns whether a redelivered message lacks the counts of a quorum queue. This reveals a classic queue to an
    account that may not declare it."""
    return b"x-delivery-count" not in properties and b"x-acquired-count" not in properties
