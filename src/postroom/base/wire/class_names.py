"""Gives a class a name that can be stored, and finds the class again in another process."""

from collections.abc import Set
from contextlib import suppress
from pkgutil import resolve_name
from typing import Any

from .records import is_pydantic, type_parameters, without_parameters
from .round_trip.expected import JSON_SCALARS


def stored_name(cls: type) -> str:
    """Returns a name such as ``shop:Declined``, or ``shop:Page[shop:Item]`` for a generic model. Type parameters are
    left out unless they are scalars or models that can be imported."""
    name = import_path(without_parameters(cls))
    parameters = type_parameters(cls)
    if parameters and all(map(_is_importable_parameter, parameters)):
        return f"{name}[{','.join(map(import_path, parameters))}]"
    return name


def find_class(name: str, allowed_classes: Set[type]) -> Any:
    """Returns the class with a stored name, or None unless that is one of the allowed classes or a subclass."""
    path, _, parameter_paths = name.removesuffix("]").partition("[")
    cls = import_or_none(path) or _find_subclass(path, allowed_classes)
    if not isinstance(cls, type) or allowed_classes.isdisjoint(cls.__mro__):
        return None
    if not parameter_paths:
        return cls
    parameters = tuple(map(import_or_none, parameter_paths.split(",")))
    if not all(map(_is_parameter, parameters)):
        return None
    generic_class: Any = cls
    return generic_class[parameters]


def import_path(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"


def import_or_none(path: str) -> Any:
    with suppress(ImportError, AttributeError, ValueError):
        return resolve_name(path)
    return None


def _is_parameter(annotation: Any) -> bool:
    return isinstance(annotation, type) and (annotation in JSON_SCALARS or is_pydantic(annotation))


def _is_importable_parameter(annotation: Any) -> bool:
    return _is_parameter(annotation) and import_or_none(import_path(annotation)) is annotation


def _find_subclass(path: str, allowed_classes: Set[type]) -> type | None:
    """Finds a class that is defined in a function, or that has moved to another module."""
    module, _, qualified_name = path.partition(":")
    classes = list(allowed_classes)
    for cls in classes:
        if cls.__module__ != "builtins":
            classes += type.__subclasses__(cls)
    namesakes = [cls for cls in classes if cls.__qualname__ == qualified_name]
    for cls in reversed(namesakes):  # A function defines its classes again in each call.
        if cls.__module__ == module:
            return cls
    if len(set(namesakes)) == 1:
        return namesakes[0]
    return None
