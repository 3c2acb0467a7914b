"""Finds a value in a recorded attempt, and tells an event from a later one with the same id."""

import re
from hashlib import blake2b
from typing import Final

from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.searched_fields import in_headers, in_tenant
from postroom.base.wire.steps import RecordedStep, base_name
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.recorder import MAX_PAYLOAD_BYTES

FINGERPRINT_SIZE: Final = 8

_JSON_TOKEN: Final = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*(?P<closing_quote>")?|[][{},]')
"""Matches a bracket, a comma or a string. ``closing_quote`` is missing if the string was cut off."""
_SPLIT_ESCAPE: Final = re.compile(r"(\\\\)|(?:\\u[dD][89abAB]\w\w)?\\(?:u\w{0,4})?\Z")
"""Matches an escape at the end of a text, which may be incomplete. Group 1 skips over escaped backslashes."""


def in_attempt(value: Value, attempt: RecordedAttempt) -> bool:
    """Returns whether the history has the value in an attempt's tenant, fields, call, error, log or steps."""
    for path, texts in attempt.fields.items():
        if any(value.in_field(path, text) for text in texts):
            return True
    return (
        (attempt.payload is not None and _in_payload(value, attempt.payload))
        or in_headers(value, attempt.headers or {})
        or in_tenant(value, attempt.tenant)
        or value.in_text(attempt.error)
        or value.in_traceback(attempt.traceback)
        or any(value.in_text(line.text) for line in attempt.log)
        or value.in_text(attempt.step)
        or any(_in_step(value, step) for step in attempt.timeline)
    )


def _in_payload(value: Value, payload: bytes) -> bool:
    if value.in_json(payload):
        return True
    # The recorder truncates a long payload, and fields can only be found in valid JSON.
    if not value.path or len(payload) < MAX_PAYLOAD_BYTES or value.clue.encode() not in payload.lower():
        return False
    return value.in_json(_complete_json(payload.decode(errors="ignore")).encode())


def _complete_json(text: str) -> str:
    """Turns truncated JSON into valid JSON. A value that was cut must not match as a whole, so such a number is
    dropped, and such a string gets a trailing underscore."""
    closing_brackets: list[str] = []
    end = 0  # The text is kept up to this position.
    previous_kind = ""
    cut_string = ""
    for token in _JSON_TOKEN.finditer(text):
        kind = text[token.start()]
        if kind in "[{":
            closing_brackets.append("]" if kind == "[" else "}")
        elif kind in "]}":
            del closing_brackets[-1:]
        is_key = kind == '"' and previous_kind != '"' and closing_brackets[-1:] == ["}"]
        if kind == ",":
            end = token.start()
        elif kind == '"' and not is_key and not token["closing_quote"]:
            end = token.start()
            cut_string = _SPLIT_ESCAPE.sub(r"\1", text[token.start() :]) + '_"'
        elif not is_key:
            end = token.end()
        previous_kind = kind
    return text[:end] + cut_string + "".join(reversed(closing_brackets))


def _in_step(value: Value, step: RecordedStep) -> bool:
    texts = base_name(step.name), step.notification, step.error, *(part.error for part in step.parts)
    return any(map(value.in_text, texts))


def tenant_names(value: Value) -> tuple[str, ...]:
    """Returns the names under which the history may have the value as a tenant."""
    return value.spellings if value.path in ((), (h.TENANT,)) else ()


def event_fingerprint(queue: str, message: Message) -> bytes:
    """Returns a fingerprint of an event. It differs after another attempt, and for a later event with the same id."""
    generation = h.number(message.headers, h.GENERATION)
    died_at = h.moment(message.headers, h.DIED)
    identity = ascii((queue, message.id, message.published, (generation, died_at))).encode()
    return blake2b(identity, digest_size=FINGERPRINT_SIZE).digest()
