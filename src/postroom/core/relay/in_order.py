"""Publishes and cancels at once, but after what this process has committed to an outbox for the same queue."""

import time
from collections.abc import Callable, Sequence

from postroom.base.wire.message import Message
from postroom.core.publish.publish import publish_now
from postroom.core.runtime.runtime import broker, publish_timeout
from postroom.errors import BrokerError, NotPublished

from . import background_relay


def publish_in_order(
    queue: str, messages: Sequence[Message], delay: float, publish: Callable[..., None] = publish_now
) -> None:
    """Calls ``publish_now``, or ``deliver``. Raises NotPublished if earlier events remain in the outbox."""
    began = time.monotonic()
    if not background_relay.of_process.settle(queue, publish_timeout()):
        raise NotPublished(
            f"the event for queue {queue!r} would overtake others that wait in the outbox, and these could not "
            f"be published within {publish_timeout():g} s; publish in a transaction, and it waits with them",
            [message.id for message in messages],
        )
    publish(queue, messages, delay, time.monotonic() - began)


def cancel_in_order(queue: str, event_id: str, running: bool) -> bool | None:
    """Cancels as ``Broker.cancel`` does. Raises BrokerError if earlier events remain in the outbox."""
    if not background_relay.of_process.settle(queue, publish_timeout()):
        raise BrokerError(
            f"{queue}: {event_id} cannot be cancelled now, because events of this queue still wait in the outbox: "
            "try again, or cancel it in a transaction"
        )
    return broker().cancel(queue, event_id, running)
