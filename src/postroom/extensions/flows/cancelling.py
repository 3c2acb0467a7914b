"""Cancels flows, and tells their parallel steps that they are no longer needed."""

import threading
import time

import msgspec
from msgspec import Struct

from postroom.extensions.results.results import DEFAULT_RETENTION, Results
from postroom.extensions.results.retrying import retrying_results
from postroom.extensions.results.states import ENDED, FlowState
from postroom.wire import headers as h
from postroom.wire.message import Message, new_id

from .failure import Failure
from .step_key import step_key_in
from .steps import store_failure
from .waiting import Waiting


class Cancellation(Struct, tag="cancellation"):
    """The payload of an event that cancels a waiting flow."""

    flow: str


def cancellation_of(flow: str) -> Message:
    """Returns the event that cancels a flow. It is built by hand, because this process may not have declared the
    queue of the flow's steps."""
    return Message(new_id(), msgspec.json.encode(Cancellation(flow)), {h.URGENT: True}, time.time())


def cancel(stored: Results, flow: str) -> bool:
    """Cancels a waiting flow, and returns False if it is not waiting. A child flow also fails its parent's step."""
    row = stored.one(flow)
    if row is None or not stored.change_own(flow, FlowState.WAITING, FlowState.CANCELLED, b"null", DEFAULT_RETENTION):
        return False
    stored.forget_steps(flow)
    headers = msgspec.json.decode(row.body, type=Waiting).event.headers
    if h.STEP in headers:
        store_failure(step_key_in(headers), Failure("EventCancelled", "the flow was cancelled"))
    return True


def also_cancel(stored: Results, flow: str, cancelled: bool | None) -> bool | None:
    """Cancels the flow of an event, if it has one. ``cancelled`` is the result of ``Broker.cancel`` for the event,
    and the return value is the result for both."""
    if stored.one(flow) is None:
        return cancelled
    if cancelled:
        stored.set_own(flow, FlowState.CANCELLED, "", b"null", DEFAULT_RETENTION)
        return True
    return cancel(stored, flow) or cancelled


def alive(queue: str, flow: str) -> bool:
    """Returns whether the flow has not ended. A positive answer is cached for a second."""
    now = time.monotonic()
    if (queue, flow) == getattr(_last_alive, "flow", None) and now - _last_alive.at <= 1.0:
        return True
    row = retrying_results(queue).one(flow)
    if row is None or row.state in ENDED:
        return False  # read again each time, because a new flow may have its id
    _last_alive.flow, _last_alive.at = (queue, flow), now
    return True


_last_alive = threading.local()
