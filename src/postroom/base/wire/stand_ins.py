"""Detects plain JSON that stands in for an annotated class, such as a dict for a dataclass or a string for a date."""

from collections.abc import Iterable, Mapping
from itertools import repeat
from typing import Any, Final, Literal, get_args, get_origin

from postroom.base.system.annotations import field_hints, union_members

_SCALARS: Final = (str, int, float, bool, type(None))
_PLAIN_TYPES: Final = (*_SCALARS, list, tuple, dict)
_CONTAINER_MODULES: Final = ("builtins", "collections", "collections.abc")


def has_stand_in(value: Any, annotation: Any) -> bool:
    """Returns whether a value has plain JSON, at any depth, where the annotation asks for an instance of a class.
    None is never a stand-in, and neither is a plain value of the wrong type, such as an integer for ``str``."""
    if value is None or type(value) not in _PLAIN_TYPES:
        return False
    members = union_members(annotation)
    fitting_members = [member for member in members if _fits_outer_type(value, member)]
    if not fitting_members:
        return any(map(_is_class, members))
    for member in fitting_members:
        if not any(has_stand_in(item, item_type) for item, item_type in _annotated_items(value, member)):
            return False
    return True


def _is_class(annotation: Any) -> bool:
    """Returns whether the annotation is a class other than JSON's own types and the standard containers."""
    cls = get_origin(annotation) or annotation
    if not isinstance(cls, type) or cls in _SCALARS or hasattr(cls, "__required_keys__"):
        return False
    return cls is bytes or cls.__module__ not in _CONTAINER_MODULES


def _fits_outer_type(value: Any, annotation: Any) -> bool:
    """Returns whether a plain value fits the annotation, whatever it contains."""
    cls = get_origin(annotation) or annotation
    if cls is Literal:
        return value in get_args(annotation)
    if cls is Any or not isinstance(cls, type) or getattr(cls, "_is_protocol", False):
        return True
    if not _is_class(cls) and cls not in _SCALARS and issubclass(cls, Iterable):
        if issubclass(cls, Mapping):
            return isinstance(value, dict)
        return isinstance(value, list | tuple)
    if cls is float:
        return isinstance(value, int | float)
    return isinstance(value, cls)


def _annotated_items(value: Any, annotation: Any) -> Iterable[tuple[Any, Any]]:
    """Returns the items of a container, each with its annotation."""
    type_arguments = get_args(annotation)
    cls = get_origin(annotation) or annotation
    if hasattr(cls, "__required_keys__"):
        hints = field_hints(cls) or {}
        return [(value.get(name), hint) for name, hint in hints.items()]
    if isinstance(value, dict) and len(type_arguments) == 2:
        return zip(value.values(), repeat(type_arguments[1]))
    if isinstance(value, list | tuple) and type_arguments:
        has_positions = cls is tuple and ... not in type_arguments
        if has_positions:
            return zip(value, type_arguments, strict=False)
        return zip(value, repeat(type_arguments[0]))
    return []
