"""Finds a value in a recorded attempt, and tells an event from a later one with the same id."""

from hashlib import blake2b
from typing import Final

from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.steps import RecordedStep, base_name
from postroom.core.history.attempt import RecordedAttempt

FINGERPRINT_SIZE: Final = 8


def in_attempt(value: Value, attempt: RecordedAttempt) -> bool:
    """Returns whether the history has the value in an attempt's fields, payload, error, log or steps."""
    return (
        any(value.in_field(path, text) for path, texts in attempt.fields.items() for text in texts)
        or (attempt.payload is not None and value.in_json(attempt.payload))
        or value.in_text(attempt.error)
        or value.in_traceback(attempt.traceback)
        or any(value.in_text(line.text) for line in attempt.log)
        or value.in_text(attempt.step)
        or any(_in_step(value, step) for step in attempt.timeline)
    )


def _in_step(value: Value, step: RecordedStep) -> bool:
    texts = base_name(step.name), step.notification, step.error, *(part.error for part in step.parts)
    return any(map(value.in_text, texts))


def mark(queue: str, message: Message) -> bytes:
    """Returns a fingerprint of an event. It differs after another attempt, and for a later event with the same id."""
    past = h.number(message.headers, h.GENERATION), h.moment(message.headers, h.DIED)
    identity = ascii((queue, message.id, message.published, past)).encode()
    return blake2b(identity, digest_size=FINGERPRINT_SIZE).digest()
