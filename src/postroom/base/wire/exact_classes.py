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
from .records import is_pydantic
from .round_trip.changes import Path, ValueChange
from .round_trip.expected import JSON_TYPES, ExpectedType
from .round_trip.restoring import container_key, json_key, with_parts

_KEY: Final = "exact"
"""The key that is added to a shape. It lists places with their classes."""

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


def record(value: Any, body: bytes, shape: str, changes: Sequence[ValueChange]) -> tuple[bytes, str]:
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
            records.append((change.path, stored_name(cls)))
    return to_json(root[0]), with_records(shape, records)


def restore(value: Any, body: bytes, shape: str, expected: ExpectedType) -> Any:
    """Returns a decoded value with the classes that its shape records. Raises BadBody."""
    root = [parse_exactly(body)]  # The list gives the whole value a container, like any of its parts.
    allowed_classes = set(expected.reachable_classes)
    classes: dict[str, Any] = {}
    for path, name in read_records(shape):
        try:
            if name not in classes:
                classes[name] = find_class(name, allowed_classes)
                allowed_classes |= _expected_of_class(classes[name]).reachable_classes
            if classes[name] is None:
                if expected.reachable_classes <= JSON_TYPES:
                    continue
                raise BadBody(
                    f"its class {name} cannot be imported, or the annotation does not allow it. Restore the class, "
                    "or annotate the result as a dict or a list to read its JSON"
                )
            container, key = _find_json([value], root, (0, *path))
            part = codec_of_class(classes[name]).decode(to_json(container[key]))
            value = _replace(value, path, part)
        except _ERRORS as error:
            raise BadBody(f"its class {name} cannot be restored: {error!r}") from error
    return value


def _find_json(value: Any, data: Any, path: Path) -> tuple[Any, Any]:
    """Returns the container in the value's parsed JSON that has the part at ``path``, and its key there."""
    for step in path:
        if not getattr(value, "__pydantic_root_model__", False):
            container = data
            key = json_key(value, data, step)
            data = container[key]
        value = _get_part(value, step)
    return container, key


def _get_part(value: Any, step: str | int) -> Any:
    if isinstance(value, dict | list | tuple):
        return value[container_key(value, step)]
    return getattr(value, str(step))


def _replace(value: Any, path: Path, replacement: Any) -> Any:
    """Returns the value with the part at ``path`` replaced. Tuples are copied, and all else is changed in place."""
    if not path:
        return replacement
    step = path[0]
    return with_parts(value, {step: _replace(_get_part(value, step), path[1:], replacement)})
