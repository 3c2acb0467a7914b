"""Events and dead letters as the pages show them. Users who may not see payloads do not see errors and tracebacks
either, because these may contain parts of them."""

from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec
from msgspec import structs

from postroom.base.formatting import first_line, format_payload, truncate
from postroom.base.policy.error_groups import extract_exception, prefix_with_step
from postroom.base.text.printable import safe, safe_json, safe_lines
from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Message
from postroom.extend import role_of
from postroom.operate.events.dead import dead_letter_details, is_editable
from postroom.operate.events.hits import SearchHit
from postroom.operate.events.words import hit_phase

from .calls import call_of

PREVIEW_LENGTH: Final = 300
"""Characters of an error or of searched fields in a list."""
MAX_PAYLOAD_LENGTH: Final = 20_000
"""Characters of a payload."""


def hit_rows(hits: Iterable[SearchHit], readable: Callable[[str], bool]) -> list[dict[str, Any]]:
    """Describes hits for the template ``hits``. ``readable`` says whether the user may see a queue's payloads."""
    return [_row(hit, readable(hit.queue)) for hit in hits]


def _row(hit: SearchHit, payloads: bool) -> dict[str, Any]:
    row = {
        name: getattr(hit, name) for name in ("queue", "id", "state", "at", "attempt", "seconds", "host", "timer_of")
    }
    is_step = role_of(hit.queue) is QueueRole.STEPS
    row["traceback"] = ""
    row["word"] = hit_phase(hit)
    row["time_label"] = "failed" if hit.state == "dead" else hit.time_label
    row["call"] = call_of(hit.queue, hit.name or (hit.step if is_step else ""), hit.body, payloads)
    row["flow"] = hit.id if hit.state == "flow" else hit.timer_of
    row["step"] = "" if is_step or hit.error else safe(hit.step)
    row["step_of"] = safe(h.text(hit.headers, h.STEP).split(" ", 4)[-1])
    error = error_text(extract_exception(hit.error, hit.step), payloads)
    row["error"] = truncate(
        prefix_with_step(safe(hit.step), error) if hit.error and not is_step else error, PREVIEW_LENGTH
    )
    if payloads:
        if hit.body is None and hit.fields:  # the history has only the fields of ``search_by``
            fields = ", ".join(f"{path}={text}" for path, text in hit.fields.items())
            row["call"] = structs.replace(row["call"], arguments=truncate(safe(f"{fields}, …"), PREVIEW_LENGTH))
        row["traceback"] = safe_lines(h.text(hit.headers, h.TRACEBACK).rstrip())
    return row


def error_text(error: str, payloads: bool) -> str:
    """Returns an error's first line, or at most its type if the user may not see payloads."""
    if payloads:
        return first_line(extract_exception(error))
    info = ErrorInfo.from_stored(extract_exception(error))
    return info.type if info.message and info.type.rpartition(".")[2][:1].isupper() else ""


def whole_payload(body: bytes) -> str:
    text = format_payload(body, indent=2)
    more = len(text) - MAX_PAYLOAD_LENGTH
    return text if more <= 0 else f"{text[:MAX_PAYLOAD_LENGTH]}\n… {more:,} more characters"


def whole_letter(queue: str, message: Message, payloads: bool) -> dict[str, Any]:
    """Returns the template context of a dead letter. Only with the permission ``payloads`` does it have the payload,
    the traceback and ``editable``: the payload for the form, or empty if it is too long, binary or part of a flow."""
    its: dict[str, Any] = {"letter": dead_letter_details(message)}
    if payloads:
        its["payload"] = whole_payload(message.body)
        may_edit = len(its["payload"]) <= MAX_PAYLOAD_LENGTH and is_editable(queue, message)
        its["editable"] = _editable(message.body) if may_edit else ""
        its["traceback"] = safe_lines(h.text(message.headers, h.TRACEBACK).rstrip())
    return its


def _editable(body: bytes) -> str:
    """Returns the payload as it was published, indented if it is JSON. Empty if it is binary."""
    try:
        return safe_json(msgspec.json.format(body, indent=2).decode())
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return body.decode(errors="ignore") if body.isascii() else ""
