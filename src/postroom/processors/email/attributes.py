"""Serializes the extra attributes that mail providers' packages set on messages, including types that JSON lacks."""

import base64
import inspect
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from types import NoneType
from typing import Any, Final, NamedTuple
from uuid import UUID

from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.utils.functional import Promise

from postroom.errors import WrongPayload


class _AttributeCodec(NamedTuple):
    """A type that JSON lacks, with the functions that convert its values to JSON data and back."""

    value_type: Any
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]


# The keys are the type tags. The first matching type is used, so datetime must precede its base class, date.
_CODECS: Final[dict[str, _AttributeCodec]] = {
    "datetime": _AttributeCodec(datetime, datetime.isoformat, datetime.fromisoformat),
    "date": _AttributeCodec(date, date.isoformat, date.fromisoformat),
    "time": _AttributeCodec(time, time.isoformat, time.fromisoformat),
    "timedelta": _AttributeCodec(
        timedelta, lambda delta: [delta.days, delta.seconds, delta.microseconds], lambda parts: timedelta(*parts)
    ),
    "decimal": _AttributeCodec(Decimal, str, Decimal),
    "uuid": _AttributeCodec(UUID, str, UUID),
    "bytes": _AttributeCodec(bytes, lambda data: base64.b64encode(data).decode(), base64.b64decode),
    "tuple": _AttributeCodec(
        tuple, lambda items: [pack(item) for item in items], lambda items: tuple(map(unpack, items))
    ),
    "set": _AttributeCodec(
        set | frozenset, lambda items: [pack(item) for item in items], lambda items: set(map(unpack, items))
    ),
    "dict": _AttributeCodec(
        Mapping,
        lambda mapping: [[pack(key), pack(value)] for key, value in mapping.items()],
        lambda pairs: {unpack(key): unpack(value) for key, value in pairs},
    ),
}
_JSON_TYPES: Final = (NoneType, bool, int, float, str, list, dict)
_TAG_PREFIX: Final = "!"  # {"!date": "2027-03-01"}


def extra_attributes(message: EmailMessage) -> dict[str, Any]:
    """Returns the message's public attributes that Django does not define, each encoded by ``pack``.

    An attribute that cannot be encoded raises WrongPayload if a provider may need it, and is left out otherwise."""
    given = {
        name: value for name, value in vars(message).items() if name not in _django_attributes() and name[0] != "_"
    }
    message_class: Any = type(message)
    defaults = _default_attribute_types(message_class)
    packed = {}
    for name in given.keys() | defaults.keys():
        try:
            packed[name] = pack(getattr(message, name))
        except Exception as error:  # noqa: BLE001 - a property may raise anything
            # Only values that a provider may need are required. The others are sentinels for "not set", placeholders
            # for the provider's response, and the class's own working data, such as the request.
            if name in given and defaults.get(name) not in (type(given[name]), *_JSON_TYPES):
                raise WrongPayload(
                    f"the mail {str(message.subject)!r} cannot go into a queue, because its attribute {name!r} has"
                    f" {error}: use text, numbers, times, lists and dictionaries"
                ) from None
    return packed


@cache
def _django_attributes() -> frozenset[str]:
    return frozenset(vars(EmailMultiAlternatives()))


@cache
def _default_attribute_types(kind: type) -> dict[str, type]:
    """Returns the public attributes that a message class adds to Django's, with the types of their default values."""
    types: dict[str, type] = {}
    for base in reversed(kind.__mro__):
        if issubclass(EmailMultiAlternatives, base):
            continue
        types |= {name: type(value) for name, value in vars(base).items() if not inspect.isroutine(value)}
        try:
            types |= {name: type(value) for name, value in vars(base()).items()}
        except Exception:  # noqa: BLE001, S112 - it may need arguments that its bases do not need
            continue
    return {
        name: value_type for name, value_type in types.items() if name not in _django_attributes() and name[0] != "_"
    }


def pack(value: Any) -> Any:
    """Encodes a value as JSON data that ``unpack`` restores, with a type tag for types that JSON lacks. Raises
    TypeError for an unsupported type."""
    match value:
        case None | bool():
            return value
        case int() | float():
            return int(value) if isinstance(value, int) else float(value)
        case str() | Promise():  # exactly str, and no subclass such as Django's SafeString
            return str.__str__(value if isinstance(value, str) else str(value))
        case list():
            return [pack(item) for item in value]
        case dict() if all(isinstance(key, str) and not key.startswith(_TAG_PREFIX) for key in value):
            return {str.__str__(key): pack(item) for key, item in value.items()}
    for name, codec in _CODECS.items():
        if isinstance(value, codec.value_type):
            return {f"{_TAG_PREFIX}{name}": codec.encode(value)}
    raise TypeError(f"an object of the type {type(value).__name__}")


def unpack(packed: Any) -> Any:
    """Decodes a value that ``pack`` has encoded."""
    if isinstance(packed, list):
        return [unpack(item) for item in packed]
    if not isinstance(packed, dict):
        return packed
    name = next(iter(packed), "")
    if name.startswith(_TAG_PREFIX):
        codec = _CODECS[name.removeprefix(_TAG_PREFIX)]
        return codec.decode(packed[name])
    return {key: unpack(item) for key, item in packed.items()}
