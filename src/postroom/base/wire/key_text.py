"""Turns a value into the text of a key, as headers, lines and the dashboard have it.

Equal values have the same text. A key that depends on a secret is an HMAC, which nobody can reverse or test without
the setting ``encryption_keys``.
"""

from contextlib import suppress
from datetime import UTC, datetime
from decimal import MAX_PREC, Context, Decimal
from enum import Enum
from typing import Any, Final

from . import encryption
from .codec import BadBody, parse, to_json
from .message import bounded_key
from .secret import SET_A_KEY, is_only_mask, is_secret_type, secrets_in

KEY_TYPES: Final = "a text, a whole number, a bool, a UUID, an enum, a date or time, a Decimal, a secret or a tuple"

_PREFIX_DIGITS: Final = 8
_KEY_DIGITS: Final = 32
"""A secret's key has so many hexadecimal digits of its HMAC."""
_EXACT_CONTEXT: Final = Context(prec=MAX_PREC, traps=[])
_PRINTED_MODULES: Final = ("pydantic.networks", "pydantic_core", "ipaddress")
"""The modules of URLs and addresses, whose JSON is what ``str`` returns."""


class NoKey(Exception):
    """A value cannot be a key. The message completes the sentence "it …", and does not show the value."""


def key_of(value: Any, *, is_secret: bool = False) -> str:
    """Returns the key for a value. ``is_secret`` says that it was computed from a secret. Raises NoKey."""
    if type(value) in (str, int) and not is_secret:
        return bounded_key(str(value))
    if is_secret or any(True for _ in secrets_in(value)):
        return _secret_key(value)
    return bounded_key(text_of(value))


def secret_prefix() -> str:
    """Returns how the keys of secrets begin. It changes with the encryption key from which they are derived, and is
    empty if there is none."""
    if not encryption.has_key():
        return ""
    return f"secret:{encryption.digest(b'')[:_PREFIX_DIGITS]}:"


@encryption.clears_frames
def _secret_key(value: Any) -> str:
    if not encryption.has_key():
        raise NoKey(f"depends on a secret, which cannot be stored in the clear: {SET_A_KEY}")
    return secret_prefix() + encryption.digest(b"key " + text_of(value).encode())[:_KEY_DIGITS]


def text_of(value: Any) -> str:
    """Returns the text of a value, in which secrets are readable. Raises NoKey."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str | int):
        return str(value)
    if isinstance(value, Enum):
        return text_of(value.value)
    if isinstance(value, list | tuple):
        return to_json([None if item is None else text_of(item) for item in value]).decode()
    if is_secret_type(type(value)):
        if is_only_mask(value):
            raise NoKey(f"is a secret that has lost its value: {SET_A_KEY}, and pass the secret itself")
        return to_json(value.get_secret_value()).decode()
    if type(value).__module__.startswith(_PRINTED_MODULES):
        return str(value)
    with suppress(BadBody, TypeError, ValueError, OverflowError):
        data = parse(to_json(_normalize(value)))
        if isinstance(data, str | int):
            return text_of(data)
    description = "None" if value is None else f"of type {type(value).__name__}"
    raise NoKey(f"is {description}, and a key is {KEY_TYPES}")


def _normalize(value: Any) -> Any:
    """Returns the one form of a value that can be written in several."""
    if isinstance(value, datetime) and value.utcoffset() is not None:
        return value.astimezone(UTC)
    if isinstance(value, Decimal):
        return _EXACT_CONTEXT.plus(value).normalize(_EXACT_CONTEXT)
    return value
