"""Wakes waiting flows, and stores their notifications."""

from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.errors import PostroomError
from postroom.extensions.results.results import Results
from postroom.extensions.results.retrying import retry_while_unavailable, retrying_results
from postroom.extensions.results.states import ENDED, FlowState, StepState
from postroom.publish.publish import publish_now
from postroom.wire import headers as h
from postroom.wire.message import Message, new_id

NOTIFIED: Final = "?"
"""The prefix of the step under which notifications are stored."""

MAX_NAME_LENGTH: Final = 128

NOTIFICATION_RETENTION: Final = 365 * 86400.0
"""Seconds for which a notification is kept if its flow has not started."""


class Notification(Struct, tag="notification"):
    """The payload of ``notify_flow``."""

    flow: str
    name: str
    value: Any


class Waiting(Struct):
    """The stored state of a waiting flow: its queue, the event that will resume it, and the step that it waits
    for."""

    queue: str
    event: Message
    step: str = ""


def wake(stored: Results, flow: str, again: bool) -> None:
    """Publishes the event of a waiting flow. With ``again``, it does so even if the flow was woken before, because
    the process that woke it may have died before publishing."""
    runner = new_id()
    woken = stored.wake(flow, runner)
    row = stored.one(flow) if woken or again else None
    if row is None or row.state != FlowState.WAITING:
        return
    waiting = msgspec.json.decode(row.body, type=Waiting)
    event = waiting.event
    event.headers[h.RUNNER] = row.source
    retry_while_unavailable(lambda: publish_now(waiting.queue, [event], 0.0))


def store_notification(queue: str, event: Message, notification: Notification) -> None:
    """Stores a notification after the others of its name, unless it is a redelivery, and wakes the flow."""
    stored, flow, step = retrying_results(queue), notification.flow, notification_step(notification.name)
    own = stored.one(flow)
    if own is not None and own.state in ENDED:
        return
    body = msgspec.json.encode(notification.value)
    while True:
        last, again = stored.last_item(flow, step, event.id)
        if again or stored.add(flow, step, last + 1, StepState.DONE, event.id, body, NOTIFICATION_RETENTION):
            break  # otherwise a concurrent notification has taken this number
    wake(stored, flow, again)


def notification_step(name: str) -> str:
    """Returns the step whose items are the notifications of this name. Raises PostroomError for an invalid name."""
    if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME_LENGTH or not name.isprintable():
        raise PostroomError(
            f"a notification's name has 1 to {MAX_NAME_LENGTH} printable characters, not {name!r:.130}"
        )
    return NOTIFIED + name
