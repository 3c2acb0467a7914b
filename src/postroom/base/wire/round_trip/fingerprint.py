"""Describes a value's classes and content as text. Fingerprints are stored, so the text must never change."""

from collections import deque
from collections.abc import Mapping
from enum import Enum
from typing import Any, Final
lazy from hashlib import sha256

import msgspec

from postroom.base.masking import MASK
from postroom.base.wire.records import field_values, is_record, without_parameters
from postroom.base.wire.secret import is_secret_type

_FINGERPRINT_LENGTH: Final = 12


def fingerprint(value: Any) -> str:
    """Returns a digest by which another process can recognize the value. It says nothing about secrets."""
    return sha256(outline(value).encode()).hexdigest()[:_FINGERPRINT_LENGTH]


def outline(value: Any) -> str:
    """Returns a text that is the same for values with the same classes and content."""
    if is_secret_type(type(value)):
        return MASK
    if is_record(value):
        return outline(field_values(value)) + _class_name(value)
    if isinstance(value, Mapping):
        return "{" + ",".join(sorted(map(outline, value.items()))) + "}"
    if isinstance(value, set | frozenset):
        return "[" + ",".join(sorted(map(outline, value))) + "]"
    if isinstance(value, list | tuple | deque):
        return "[" + ",".join(map(outline, value)) + "]"
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    text = msgspec.json.encode(value, enc_hook=_as_text).decode()
    if isinstance(value, str | int | float) and not isinstance(value, Enum):
        return text
    return text + _class_name(value)


def _as_text(value: Any) -> str:
    return str(value).encode().decode()  # ``str`` alone may return a subclass.


def _class_name(value: Any) -> str:
    return without_parameters(type(value)).__qualname__
