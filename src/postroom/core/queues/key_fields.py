"""What a payload's annotations say about the fields of a key: whether they can be keys, and how they are stored."""

from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from enum import Enum
from itertools import cycle
from types import NoneType
from typing import Any, Final, get_args, get_origin

import msgspec

from postroom.base.system.annotations import field_hints, union_members
from postroom.base.wire.codec import BadBody, Codec, name_of, parse, to_json
from postroom.base.wire.key_text import NoKey
from postroom.base.wire.records import is_pydantic
from postroom.base.wire.secret import is_secret_type, mentions_secret, secrets_in
from postroom.base.wire.stored_keys import ENCRYPTED, PARSED_TYPES, WHOLE_PAYLOAD, KeyField, KeyType
from postroom.errors import WrongPayload

MAX_DEPTH: Final = 5
"""How many levels of tuples are inspected. An alias may contain itself."""

_FIELD_ATTRIBUTES: Final = ("__struct_fields__", "__dataclass_fields__", "__attrs_attrs__", "model_fields")
_NO_DEFAULT: Final = object()


def annotation_of(payload: Any, name: str) -> Any:
    """Returns the type of a payload's field, or Any if it is unknown."""
    if name == WHOLE_PAYLOAD:
        return payload
    hints = field_hints(payload) or {}
    return hints.get(name, Any)


def can_be_key(annotation: Any, depth: int = 0) -> bool:
    """Returns whether some value of this type is a key."""
    return any(_class_can_be_key(member, depth) for member in _members(annotation))


def _class_can_be_key(annotation: Any, depth: int) -> bool:
    cls = get_origin(annotation) or annotation
    if not isinstance(cls, type) or issubclass(cls, str | int | Enum) or depth == MAX_DEPTH:
        return True
    if issubclass(cls, float | Mapping | Set):
        return False
    if is_pydantic(cls) and getattr(cls, "__pydantic_root_model__", False):
        return True
    if any(hasattr(cls, attribute) for attribute in _FIELD_ATTRIBUTES):
        return False
    return all(can_be_key(item, depth + 1) for item in _items(annotation))


def key_field(payload: Any, name: str, defaults: Mapping[str, Any]) -> KeyField:
    """Returns how a field is read from a stored payload. ``defaults`` are those of a job's parameters."""
    alias, default = _declaration_of(payload, name)
    default = defaults.get(name, default)
    annotation = annotation_of(payload, name)
    # The result is stored with the queue's lines, where no secret belongs.
    is_secret = mentions_secret(annotation) or any(True for _ in secrets_in(default))
    default_json = ""
    if default is None or not is_secret:
        with suppress(BadBody, TypeError, ValueError):  # The markers for "no default" are no JSON.
            default_json = to_json(default).decode()
    return KeyField(tuple(dict.fromkeys((alias, name))), _key_type(annotation), default_json)


def field_value(annotation: Any, value: Any, *, is_typed: bool) -> Any:
    """Returns a field's value as a handler would get it. With ``is_typed``, it is an operator's text. Raises
    NoKey."""
    codec: Codec[Any] = Codec(annotation)
    candidates: list[Any] = [value]
    if is_typed and isinstance(value, str):
        candidates = _readings(annotation, value)
    for candidate in candidates:
        with suppress(WrongPayload, BadBody):
            return codec.decode(codec.encode("", candidate))
    raise NoKey(f"does not fit its field; give a value of type {name_of(annotation)}")


def typed_items(text: str) -> list[Any] | None:
    """Returns the items of a tuple that an operator has written as JSON, or None if the text is no list."""
    with suppress(BadBody):
        items = parse(text.encode())
        if isinstance(items, list):
            return items
    return None


def _readings(annotation: Any, text: str) -> list[Any]:
    """Returns the values that an operator's text may stand for, the likeliest first."""
    readings: list[Any] = [text]
    for member in _members(annotation):
        if isinstance(member, type) and issubclass(member, Enum):
            readings += [choice for choice in member if str(choice) == text]
        elif types := _items(member):
            items = typed_items(text)
            if not items:
                continue
            pairs = zip(cycle(types), items)
            readings.append(tuple(field_value(item_type, item, is_typed=True) for item_type, item in pairs))
    with suppress(BadBody):
        readings.append(parse(text.encode()))
    return readings


def _declaration_of(payload: Any, name: str) -> tuple[str, Any]:
    """Returns the name that a class gives its field in JSON, and the field's default."""
    if name in getattr(payload, "__struct_fields__", ()):
        field = next(field for field in msgspec.structs.fields(payload) if field.name == name)
        return field.encode_name, field.default
    if is_pydantic(payload) and name in payload.model_fields:
        model_field = payload.model_fields[name]
        return model_field.alias or name, model_field.default
    dataclass_field = getattr(payload, "__dataclass_fields__", {}).get(name)
    return name, getattr(dataclass_field, "default", _NO_DEFAULT)


def _key_type(annotation: Any, depth: int = 0) -> KeyType:
    members = _members(annotation)
    if str in members or depth == MAX_DEPTH:
        return KeyType()
    for member in members:
        if is_secret_type(member):
            return KeyType(ENCRYPTED)
        if member in PARSED_TYPES.values():
            return KeyType(member.__name__)
        if getattr(member, "__module__", "") == "pydantic.types" and name_of(member).endswith("Datetime"):
            return KeyType("datetime")
        if isinstance(member, type) and issubclass(member, Enum):
            # An enum that is also a text or a number has the key that ``str`` gives it, such as "Region.EU".
            texts = {str(choice.value): str(choice) for choice in member if isinstance(choice, str | int)}
            return KeyType(members={value: text for value, text in texts.items() if value != text})
        if items := _items(member):
            return KeyType(items=tuple(_key_type(item, depth + 1) for item in items))
    return KeyType()


def _members(annotation: Any) -> list[Any]:
    """Returns the types that an annotation allows besides None, without their aliases and metadata."""
    return [member for member in union_members(annotation) if member not in (None, NoneType)]


def _items(annotation: Any) -> list[Any]:
    """Returns the types in a tuple or a list, and nothing for other types."""
    if get_origin(annotation) in (tuple, list, Sequence):
        return [item for item in get_args(annotation) if item is not Ellipsis]
    if isinstance(annotation, type) and issubclass(annotation, tuple):
        return [annotation_of(annotation, name) for name in getattr(annotation, "_fields", ())]
    return []
