"""Records the classes in a result that its annotation alone would not bring back, and restores them.

Such a class is a subclass of the annotated one, or a member of a union whose JSON also fits another member. Only the
classes that the annotation leads to, and their subclasses, are ever built. The records are kept in the
*shape*, which is the JSON that ``values`` stores beside a result.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import msgspec

from postroom.errors import DeclarationError

from .class_names import find_class, stored_name
from .codec import BadBody, codec_of_class, parse_exactly, to_json
from .records import field_names, is_pydantic, is_record, without_parameters
from .round_trip.changes import Path, ValueChange, warn_once
from .round_trip.expected import ANYTHING, ExpectedType, expected_fields

_KEY: Final = "exact"
"""The key that is added to a shape. It lists places with their classes. Release 0.6 ignores it."""

_ERRORS: Final = (LookupError, TypeError, ValueError, AttributeError, ImportError, DeclarationError)
_expected_of_class: Final = lru_cache(1000)(ExpectedType)


def read_records(shape: str) -> list[Any]:
    """Returns the records in a shape. Each is a pair of a path within the value and the stored name of a class."""
    if f'"{_KEY}"' not in shape:
        return []
    records: list[Any] = msgspec.json.decode(shape).get(_KEY, [])
    return records


def with_records(shape: str, records: list[Any]) -> str:
    """Returns the shape with these records added. A scalar's shape already names its class, and stays unchanged."""
    shape_data = msgspec.json.decode(shape or "{}")
    if not records or not isinstance(shape_data, dict):
        return shape
    return msgspec.json.encode(shape_data | {_KEY: read_records(shape) + records}).decode()


def record(
    value: Any, body: bytes, shape: str, expected: ExpectedType, changes: Sequence[ValueChange]
) -> tuple[bytes, str]:
    """Returns a value's JSON and shape with the classes of the changed parts, and with the fields that pydantic
    leaves out for a subclass. It skips a part that its own class cannot read, or that has no place, as in a set."""
    root = [parse_exactly(body)]  # The list gives the whole value a container, like any of its parts.
    records = []
    for change in changes:
        with suppress(BadBody, *_ERRORS):
            container, key = _find_json([value], root, (0, *change.path))
            cls = type(change.sent)
            part = to_json(change.sent if is_pydantic(cls) else container[key])
            codec_of_class(cls).decode(part)
            container[key] = parse_exactly(part)
            place = _find_place(value, change.path, expected)
            member = place.expected.member_for(change.sent)
            if place.is_union_of_records and member is not None and member is not without_parameters(cls):
                records.append((change.path, stored_name(member)))  # It arrives if the subclass cannot be imported.
            records.append((change.path, stored_name(cls)))
    return to_json(root[0]), with_records(shape, records)


def restore(value: Any, body: bytes, shape: str, expected: ExpectedType, subject: str) -> Any:
    """Returns a decoded value with the classes that its shape records. Raises BadBody. If a subclass no longer
    exists, the annotated class stays, and a warning calls the value ``subject``."""
    root = [parse_exactly(body)]  # The list gives the whole value a container, like any of its parts.
    allowed_classes = set(expected.reachable_classes)
    classes: dict[str, Any] = {}
    missing_paths: set[Path] = set()
    restored_path = None
    for path, name in read_records(shape):
        try:
            if name not in classes:
                classes[name] = find_class(name, allowed_classes)
                allowed_classes |= _expected_of_class(classes[name]).reachable_classes
            if classes[name] is None:
                place = _find_place(value, path, expected)
                _report_missing_class(subject, name, place, is_member_known=path == restored_path)
                missing_paths.add(tuple(path))
                continue
            container, key = _find_json([value], root, (0, *path))
            part = codec_of_class(classes[name]).decode(to_json(container[key]))
            value = _replace(value, path, part)
            restored_path = path
        except _ERRORS as error:
            is_field_of_missing_class = any(tuple(path[:depth]) in missing_paths for depth in range(len(path)))
            if not is_field_of_missing_class:
                raise BadBody(f"its class {name} cannot be restored: {error!r}") from error
    return value


class _AnnotatedPart(msgspec.Struct):
    """A part of a value, with its annotation. ``field`` is its path for messages, such as ``$.rows[*]``."""

    field: str
    part: Any
    expected: ExpectedType

    @property
    def is_union_of_records(self) -> bool:
        record_classes = [cls for cls in self.expected.classes if field_names(cls) is not None]
        return len(record_classes) > 1


def _find_place(value: Any, path: Path, expected: ExpectedType) -> _AnnotatedPart:
    field = "$"
    for step in path:
        if is_record(value):
            expected = expected_fields(value.__class__).get(str(step), ANYTHING)
            field += f".{step}"
        else:
            expected = expected.child(step)
            field += "[*]"
        value = _get_part(value, step)
    return _AnnotatedPart(field, value, expected)


def _report_missing_class(subject: str, name: str, place: _AnnotatedPart, *, is_member_known: bool) -> None:
    """Warns that the annotated class arrives. Raises BadBody if that might be the wrong record of a union."""
    problem = f"has a {name} at `{place.field}`, which cannot be imported, or which the annotation does not allow"
    if place.is_union_of_records and not is_member_known:
        raise BadBody(f"it {problem}")
    warn_once(subject, f"{problem}. It arrives as a {type(place.part).__name__}")


def _find_json(value: Any, data: Any, path: Path) -> tuple[Any, Any]:
    """Returns the container in the value's parsed JSON that has the part at ``path``, and its key there."""
    for step in path:
        if not getattr(value, "__pydantic_root_model__", False):
            container = data
            key = _json_key(value, data, step)
            data = container[key]
        value = _get_part(value, step)
    return container, key


def _json_key(value: Any, data: Any, step: str | int) -> Any:
    """Returns the key or index in ``data``, the value's parsed JSON, for one step of a path."""
    if isinstance(value, msgspec.Struct):
        return {field.name: field.encode_name for field in msgspec.structs.fields(value)}[str(step)]
    if is_pydantic(type(value)) and step not in data:
        return type(value).model_fields[step].serialization_alias
    if isinstance(value, tuple):
        return _container_key(value, step)
    return _container_key(data, step)


def _container_key(container: Any, step: str | int) -> Any:
    """Returns the key or index for a step, which may be a position in a dict or a field of a named tuple."""
    if isinstance(step, int) and isinstance(container, dict):
        return list(container)[step]
    if isinstance(step, str) and hasattr(container, "_fields"):
        return container._fields.index(step)
    return step


def _get_part(value: Any, step: str | int) -> Any:
    if isinstance(value, dict | list | tuple):
        return value[_container_key(value, step)]
    return getattr(value, str(step))


def _replace(value: Any, path: Path, replacement: Any) -> Any:
    """Returns the value with the part at ``path`` replaced. Tuples are copied, and all else is changed in place."""
    if not path:
        return replacement
    step = path[0]
    part = _replace(_get_part(value, step), path[1:], replacement)
    if isinstance(value, tuple):
        items = list(value)
        items[_container_key(value, step)] = part
        return getattr(value, "_make", tuple)(items)
    if isinstance(value, dict | list):
        value[_container_key(value, step)] = part
    elif isinstance(value, msgspec.Struct):
        msgspec.structs.force_setattr(value, str(step), part)
    else:
        object.__setattr__(value, str(step), part)
    return value
