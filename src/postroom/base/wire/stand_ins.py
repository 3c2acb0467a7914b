"""Detects plain JSON that stands in for an annotated class, such as a dict for a dataclass or a string for a date."""

from collections.abc import Iterable, Mapping
from itertools import repeat
from typing import Any, Final, Literal, get_args, get_origin

from postroom.base.system.annotations import field_hints, union_members

_SCALARS: Final = (str, int, float, bool, type(None))
_CONTAINER_MODULES: Final = ("builtins", "collections", "collections.abc")


def has_stand_in(value: Any, annotation: Any) -> bool:
    """Returns whether a value has plain JSON, at any depth, where the annotation asks for an instance of a class.
    None is never a stand-in, and neither is a plain value of the wrong type, such as an integer for ``str``."""
    if value is None or not (type(value) in _SCALARS or type(value) in (list, tuple, dict)):
        return False
    members = union_members(annotation)
    fitting = [member for member in members if _has_kind_of(value, member)]
    if not fitting:
        return any(map(_is_class, members))
    return all(any(has_stand_in(*part) for part in _parts(value, member)) for member in fitting)


def _is_class(annotation: Any) -> bool:
    """Returns whether the annotation is a class other than JSON's own types and the standard containers."""
    cls = get_origin(annotation) or annotation
    if not isinstance(cls, type) or cls in _SCALARS or hasattr(cls, "__required_keys__"):
        return False
    return cls is bytes or cls.__module__ not in _CONTAINER_MODULES


def _has_kind_of(value: Any, annotation: Any) -> bool:
    """Returns whether a plain value fits the annotation, whatever it contains."""
    cls = get_origin(annotation) or annotation
    if cls is Literal:
        return value in get_args(annotation)
    if cls is Any or not isinstance(cls, type) or getattr(cls, "_is_protocol", False):
        return True
    if not _is_class(cls) and cls not in _SCALARS and issubclass(cls, Iterable):
        return isinstance(value, dict if issubclass(cls, Mapping) else list | tuple)
    return isinstance(value, int | float if cls is float else cls)


def _parts(value: Any, annotation: Any) -> Iterable[tuple[Any, Any]]:
    """Returns the items of a container, each with its annotation."""
    inside = get_args(annotation)
    cls = get_origin(annotation) or annotation
    if hasattr(cls, "__required_keys__"):
        hints = field_hints(cls) or {}
        return [(value.get(name), hint) for name, hint in hints.items()]
    if isinstance(value, dict) and len(inside) == 2:
        return zip(value.values(), repeat(inside[1]))
    if isinstance(value, list | tuple) and inside:
        has_positions = cls is tuple and ... not in inside
        return zip(value, inside if has_positions else repeat(inside[0]), strict=False)
    return []
