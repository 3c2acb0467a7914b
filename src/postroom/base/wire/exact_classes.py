"""Records the classes in a step's result that its annotation alone would not bring back, and restores them.

Such a class is a subclass of the annotated one, or a member of a union whose JSON also fits another member. Only the
classes that the annotation leads to, and their subclasses, are ever built.
"""

from collections.abc import Sequence
from functools import lru_cache
from pkgutil import resolve_name
from typing import Any, Final, get_args, get_origin

import msgspec

from postroom.base.system.annotations import alternatives, field_types
from postroom.errors import DeclarationError

from .codec import BadBody, Codec, is_pydantic, parse_exactly, to_json
from .faithful import Change, Path

_KEY: Final = "exact"
"""The key that is added to a shape. It lists places with their classes. Release 0.6 ignores it."""

_ERRORS: Final = (LookupError, TypeError, ValueError, AttributeError, ImportError, DeclarationError)
_codec_of: Final = lru_cache(1000)(Codec[Any])


def recorded_in(shape: str) -> list[Any]:
    return msgspec.json.decode(shape).get(_KEY, []) if f'"{_KEY}"' in shape else []


def with_records(shape: str, records: list[Any]) -> str:
    """Returns the shape with these further records. That of a scalar already names its class."""
    parsed = msgspec.json.decode(shape or "{}")
    if not records or not isinstance(parsed, dict):
        return shape
    return msgspec.json.encode(parsed | {_KEY: recorded_in(shape) + records}).decode()


def record(value: Any, body: bytes, shape: str, changes: Sequence[Change]) -> tuple[bytes, str]:
    """Returns a value's JSON and shape with the classes of the changed parts, and with the fields that pydantic
    leaves out for a subclass. Raises BadBody."""
    root = [parse_exactly(body)]
    records = []
    try:
        for change in changes:
            container, key = _find_json([value], root, (0, *change.path))
            if is_pydantic(type(change.sent)):
                container[key] = parse_exactly(_codec_of(change.sent.__class__).round_trip(change.sent)[0])
            records.append((change.path, f"{type(change.sent).__module__}:{type(change.sent).__qualname__}"))
    except _ERRORS as error:
        raise BadBody("its classes cannot be recorded") from error
    return to_json(root[0]), with_records(shape, records)


def restore(value: Any, body: bytes, shape: str, annotation: Any) -> Any:
    """Returns a decoded value with the classes that its shape records. Raises BadBody."""
    records = recorded_in(shape)
    root = [parse_exactly(body)]
    allowed = _classes_behind(annotation)
    for path, name in records:
        try:
            cls = resolve_name(name)
            if allowed.isdisjoint(cls.__mro__):
                raise BadBody(f"it has a {name}, which the annotation does not allow")
            if cls not in allowed:
                allowed |= _classes_behind(cls)
            container, key = _find_json([value], root, (0, *path))
            value = _replace(value, path, _codec_of(cls).decode(to_json(container[key])))
        except _ERRORS as error:
            raise BadBody(f"its class {name} cannot be restored: {error!r}") from error
    return value


def _classes_behind(annotation: Any) -> set[type]:
    classes = set()
    parts = [annotation]
    for part in parts:
        for member in alternatives(part):
            cls = get_origin(member) or member
            inside = list(get_args(member))
            if isinstance(cls, type) and cls is not object:
                classes.add(cls)
                inside += field_types(cls)
            parts += [inner for inner in inside if inner not in parts]
    return classes


def _find_json(value: Any, data: Any, path: Path) -> tuple[Any, Any]:
    """Returns the container in the value's parsed JSON that has the part at ``path``, and its key there."""
    for step in path:
        if not getattr(value, "__pydantic_root_model__", False):
            container, key = data, _json_key(value, data, step)
            data = container[key]
        value = _part(value, step)
    return container, key


def _json_key(value: Any, data: Any, step: str | int) -> Any:
    if isinstance(value, msgspec.Struct):
        return {field.name: field.encode_name for field in msgspec.structs.fields(value)}[str(step)]
    if is_pydantic(type(value)) and step not in data:
        return type(value).model_fields[step].serialization_alias
    return _key(value if isinstance(value, tuple) else data, step)


def _key(container: Any, step: str | int) -> Any:
    if isinstance(step, int):
        return list(container)[step] if isinstance(container, dict) else step
    return container._fields.index(step) if hasattr(container, "_fields") else step


def _part(value: Any, step: str | int) -> Any:
    return value[_key(value, step)] if isinstance(value, dict | list | tuple) else getattr(value, str(step))


def _replace(value: Any, path: Path, new: Any) -> Any:
    if not path:
        return new
    step = path[0]
    part = _replace(_part(value, step), path[1:], new)
    if isinstance(value, tuple):
        items = list(value)
        items[_key(value, step)] = part
        return getattr(value, "_make", tuple)(items)
    if isinstance(value, dict | list):
        value[_key(value, step)] = part
    elif isinstance(value, msgspec.Struct):
        msgspec.structs.force_setattr(value, str(step), part)
    else:
        object.__setattr__(value, str(step), part)
    return value
