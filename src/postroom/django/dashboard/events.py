"""Events and dead letters as the pages show them. Users who may not see payloads do not see errors and tracebacks
either, because these may contain parts of them."""

from typing import Any, Final

import msgspec

from postroom.operate.formatting import clipped, first_line, moment, payload
from postroom.printable import safe_lines
from postroom.queues.dead_letter import letter
from postroom.wire import headers as h
from postroom.wire.message import Message

from .dead_letters import PREVIEW_LENGTH

MAX_PAYLOAD_LENGTH: Final = 20_000
"""Characters of a payload."""


def waiting_event(message: Message, payloads: bool) -> dict[str, Any]:
    """Describes a ready or delayed event. ``error`` and ``traceback`` are those of its latest attempt."""
    event = {
        "id": message.id,
        "name": h.name_of(message.headers),
        "published": moment(message.published),
        "attempt": h.number(message.headers, h.ATTEMPTS) + 1,
    }
    if payloads:
        event["payload"] = clipped(payload(message.body), PREVIEW_LENGTH)
        event["error"] = clipped(first_line(h.text(message.headers, h.LAST_ERROR)), PREVIEW_LENGTH)
        event["traceback"] = _traceback(message)
    return event


def whole_letter(message: Message, payloads: bool) -> dict[str, Any]:
    """Describes a dead letter. ``editable`` is the payload as text, unless it is too long."""
    its = letter(message, message.headers)
    shown: dict[str, Any] = {
        "letter": its,
        "published": moment(its.published),
        "first_failed": moment(its.first_failed),
        "died": moment(its.died),
    }
    if payloads:
        body = payload(message.body, indent=2)
        more = len(body) - MAX_PAYLOAD_LENGTH
        shown["payload"] = body if more <= 0 else f"{body[:MAX_PAYLOAD_LENGTH]}\n… {more:,} more characters"
        shown["editable"] = _editable(message.body) if more <= 0 else ""
        shown["traceback"] = _traceback(message)
    return shown


def _traceback(message: Message) -> str:
    return safe_lines(h.text(message.headers, h.TRACEBACK).rstrip())


def _editable(body: bytes) -> str:
    """Returns the payload as it was published, indented if it is JSON. Empty if it is binary."""
    try:
        return msgspec.json.format(body, indent=2).decode()
    except (msgspec.DecodeError, UnicodeDecodeError):
        return body.decode(errors="ignore") if body.isascii() else ""
