"""Flows that wait: what is remembered of them, what wakes them, and notifications."""

from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.errors import PostroomError
from postroom.extensions.results.patience import patient_results, patiently
from postroom.extensions.results.results import Results
from postroom.extensions.results.states import ENDED, FlowState, StepState
from postroom.publish.publish import publish_now
from postroom.wire import headers as h
from postroom.wire.message import Message, new_id

NOTIFIED: Final = "?"
"""Before the name of a notification."""

LONGEST_NAME: Final = 128
"""Characters of a notification's name."""

KEPT_EARLY: Final = 365 * 86400.0
"""Seconds that a notification waits for a flow that has not begun."""


class Notification(Struct, tag="notification"):
    """For a flow that waits, or will wait, for ``name``."""

    flow: str
    name: str
    value: Any


class Waiting(Struct):
    """What is remembered of a flow that waits: its event, the queue of that, and the step whose results are
    missing."""

    queue: str
    event: Message
    step: str = ""


def wake(stored: Results, flow: str, again: bool) -> None:
    """Publishes the event of a flow that waits. ``again``: somebody may have died while doing that."""
    runner = new_id()
    woken = stored.wake(flow, runner)
    row = stored.one(flow) if woken or again else None
    if row is None or row.state != FlowState.WAITING:
        return
    waiting = msgspec.json.decode(row.body, type=Waiting)
    event = waiting.event
    event.headers[h.RUNNER] = row.source
    patiently(lambda: publish_now(waiting.queue, [event], 0.0))


def store_notification(queue: str, event: Message, notification: Notification) -> None:
    """The flow gets the notifications of a name in the order of their arrival."""
    stored, flow, step = patient_results(queue), notification.flow, notification_step(notification.name)
    own = stored.one(flow)
    if own is not None and own.state in ENDED:
        return
    body = msgspec.json.encode(notification.value)
    while True:
        last, again = stored.last_item(flow, step, event.id)
        if again or stored.add(flow, step, last + 1, StepState.DONE, event.id, body, KEPT_EARLY):
            break  # otherwise another notification has this place
    wake(stored, flow, again)


def notification_step(name: str) -> str:
    """The step under which the notifications of this name are stored, as its items. Raises PostroomError for what
    cannot be a name."""
    if not isinstance(name, str) or not 0 < len(name) <= LONGEST_NAME or not name.isprintable():
        raise PostroomError(f"a notification's name has 1 to {LONGEST_NAME} printable characters, not {name!r:.130}")
    return NOTIFIED + name
