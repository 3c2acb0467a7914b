"""Validates and publishes the events that browsers send."""

import logging
import re
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.errors import BrokerError, PostroomError, WrongPayload
from postroom.extend import QueueLike, aqueue_json_publish, asend_messages, find_route, new_message

from .token import Claims

log = logging.getLogger("postroom.live")

PUBLISHER: Final = "live-user"
"""The header with the user whose browser published the event. Browsers cannot set headers."""

MAX_BYTES: Final = 65_536
"""The maximum size of an event, including its queue's name and its id."""
EVENTS_EACH_SECOND: Final = 10
"""The sustained rate limit of each user."""
EVENTS_AT_ONCE: Final = 50
"""The burst limit of each user."""

_ID: Final = re.compile(r"[A-Za-z0-9_-]{1,36}")


class RequestRefused(Exception):
    """A request, or an event, is answered with this HTTP status. A WebSocket is closed with 4000 + the status."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


class BrowserEvent(Struct):
    """What a browser sends. ``id`` is ``USER:ANYTHING``, so no user can take the id of another's event.
    ``cancel``: the event with this id was published before, and is not to run any more."""

    queue: str
    id: str
    payload: msgspec.Raw
    cancel: bool = False


async def publish(claims: Claims, data: str | bytes) -> None:
    """Publishes the ``BrowserEvent`` in ``data``, or its cancellation, if ``claims`` allow its queue and id. Returns
    when the broker has it. Raises RequestRefused: with status 503 the same event can be sent again, with others it
    will never be accepted."""
    try:
        text = data if isinstance(data, str) else data.decode()
        event = msgspec.json.decode(text, type=BrowserEvent)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise RequestRefused(400, f"this is not an event: {error}") from None
    if event.queue not in claims.queues:
        raise RequestRefused(403, f"you may not publish to queue {event.queue[:100]!r}")
    user, _, suffix = event.id.rpartition(":")
    if user != claims.user or not _ID.fullmatch(suffix):
        raise RequestRefused(
            403, "you may not use this id: write your user, a colon, and 1 to 36 letters, digits, _ or -"
        )
    try:
        if event.cancel:
            await apublish_cancellation(event.queue, event.payload, event.id)
        else:
            await aqueue_json_publish(event.queue, event.payload, event_id=event.id, headers={PUBLISHER: user})
    except WrongPayload as error:
        raise RequestRefused(400, str(error)) from None
    except BrokerError as error:
        log.warning(
            "a job from the browser of user %s for queue %s is not accepted yet, because the broker is unavailable. "
            "The browser is told to send it again. Reason: %s",
            user,
            event.queue,
            error,
        )
        raise RequestRefused(503, "the broker does not answer: send it again") from None
    except PostroomError as error:
        log.error(
            "a job from the browser of user %s for queue %s is refused, and will not run: %s",
            user,
            event.queue,
            error,
        )
        raise RequestRefused(500, "this event cannot be published") from None


async def apublish_cancellation(queue: QueueLike, payload: Any, event_id: str) -> None:
    """Publishes an event that cancels the one with this id and payload, even if that is a dead letter which somebody
    requeues later. The queue's handler must be ``once=True``. Raises as ``aqueue_json_publish``."""
    route = find_route(queue)
    await asend_messages(route.name, [new_message(route, payload, event_id, headers={h.CANCELS: True})])
