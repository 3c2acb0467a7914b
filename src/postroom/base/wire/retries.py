"""Tells events that wait for a retry from those that were published with a delay."""

import msgspec
from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.states import Phase


class _TaskHeaders(Struct):
    retries: int


class _RetriedTask(Struct):
    """The fields that show that the payload of a Celery task is a retry."""

    task: str
    headers: _TaskHeaders


def is_retry(headers: Headers, body: bytes) -> bool:
    """Returns whether an attempt of this event has failed or raised ``Retry``. Celery publishes each retry as a new
    event, and counts the retries in its payload."""
    if h.number(headers, h.ATTEMPTS) or h.number(headers, h.RETRIES):
        return True
    if h.NAME not in headers:
        return False
    try:
        task = msgspec.json.decode(body, type=_RetriedTask)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return False
    return task.headers.retries > 0


def delayed_phase(headers: Headers, body: bytes) -> Phase:
    """Returns why a delayed event waits: it is retrying, sleeping or scheduled."""
    if is_retry(headers, body):
        return Phase.RETRYING
    if h.is_continuation(headers):
        return Phase.SLEEPING
    return Phase.SCHEDULED


def awaits_retry(message: Message) -> bool:
    """Returns whether a delayed event has failed, is a Celery task's retry, or was postponed by a consumer."""
    return h.was_rescheduled(message.headers) or is_retry(message.headers, message.body)
