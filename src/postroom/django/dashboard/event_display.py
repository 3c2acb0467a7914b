"""Events and dead letters as the pages show them. Users who may not see payloads do not see errors and tracebacks
either, because these may contain parts of them. Nor do they see headers, such as the tenant."""

from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from postroom.base.formatting import first_line, format_payload, truncate
from postroom.base.policy.error_groups import extract_exception, prefix_with_step, public_bury_reason
from postroom.base.text.printable import safe, safe_json, safe_lines
from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.mail import RECIPIENT
from postroom.base.wire.message import Message
from postroom.extend import role_of
from postroom.operate.events.calls import describe_call
from postroom.operate.events.dead import dead_letter_details, is_editable
from postroom.operate.events.hits import SearchHit
from postroom.operate.events.words import hit_phase

PREVIEW_LENGTH: Final = 300
"""Characters of an error in a list."""
MAX_PAYLOAD_LENGTH: Final = 20_000
"""Characters of a payload."""


def build_hit_rows(
    hits: Iterable[SearchHit],
    is_readable: Callable[[str], bool],
    shows_recipients: Callable[[str], bool] = lambda queue: False,
) -> list[dict[str, Any]]:
    """Returns rows for ``hits.html``. The functions say what the user may see of a queue, as in ``SearchQuery``."""
    return [
        _build_hit_row(hit, with_payload=is_readable(hit.queue), with_recipients=shows_recipients(hit.queue))
        for hit in hits
    ]


def _build_hit_row(hit: SearchHit, *, with_payload: bool, with_recipients: bool) -> dict[str, Any]:
    name = hit.name
    error = format_error(extract_exception(hit.error, hit.step), with_payload=with_payload)
    step = ""
    # A row names its step only once: as the job's name, in the error, or else on its own.
    if role_of(hit.queue) is QueueRole.STEPS:
        name = hit.name or hit.step
    elif hit.error:
        error = prefix_with_step(safe(hit.step), error)
    else:
        step = safe(hit.step)

    fields = None if with_recipients else hit.fields  # These have their own line.
    call = describe_call(hit.queue, name, hit.body, with_payload=with_payload, fields=fields)
    traceback = ""
    if with_payload:
        traceback = safe_lines(h.text(hit.headers, h.TRACEBACK).rstrip())

    # The header of a step has four other words before the id of its flow, which may contain spaces.
    *_, parent_flow_id = h.text(hit.headers, h.STEP).split(" ", maxsplit=4)
    return {
        "hit": hit,
        "phase": hit_phase(hit),
        "time_label": "failed" if hit.state == "dead" else hit.time_label,
        "call": call,
        "flow": hit.id if hit.state == "flow" else hit.timer_of,
        "step": step,
        "tenant": safe(hit.tenant) if with_payload else "",
        "parent_flow": safe(parent_flow_id),
        "error": truncate(error, PREVIEW_LENGTH),
        "traceback": traceback,
        "recipients": truncate(safe(hit.fields.get(RECIPIENT, "")), PREVIEW_LENGTH) if with_recipients else "",
        "reply": safe(hit.reply) if with_recipients else "",
    }


def format_error(error: str, *, with_payload: bool) -> str:
    """Returns an error's first line, or only what cannot quote a payload if the user may not see those."""
    exception = extract_exception(error)
    if with_payload:
        return first_line(exception)
    if reason := public_bury_reason(exception):
        return reason
    info = ErrorInfo.from_stored(exception)
    class_name = info.type.rpartition(".")[2]
    if info.message and class_name[:1].isupper():
        return info.type
    return ""  # The text does not begin with an exception's type, so any part of it may quote the payload.


def format_full_payload(body: bytes) -> str:
    """Returns the indented payload, up to ``MAX_PAYLOAD_LENGTH`` characters."""
    text = format_payload(body, indent=2)
    excess_length = len(text) - MAX_PAYLOAD_LENGTH
    if excess_length <= 0:
        return text
    return f"{text[:MAX_PAYLOAD_LENGTH]}\n… {excess_length:,} more characters"


def build_letter_context(queue: str, message: Message, *, with_payload: bool) -> dict[str, Any]:
    """Returns the template context of a dead letter. ``with_payload`` adds its payload and its traceback.

    The payload can be edited unless it is too long, binary or part of a flow.
    """
    letter = dead_letter_details(message)
    if not with_payload:
        return {"letter": letter, "tenant": ""}
    payload = format_full_payload(message.body)
    may_edit = len(payload) <= MAX_PAYLOAD_LENGTH and is_editable(queue, message)
    return {
        "letter": letter,
        "tenant": letter.tenant,
        "payload": payload,
        "editable_payload": _format_for_editing(message.body) if may_edit else "",
        "traceback": safe_lines(h.text(message.headers, h.TRACEBACK).rstrip()),
    }


def _format_for_editing(body: bytes) -> str:
    """Returns the payload as it was published, indented if it is JSON. Empty if it is binary."""
    try:
        return safe_json(msgspec.json.format(body, indent=2).decode())
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return body.decode(errors="ignore") if body.isascii() else ""
