"""Reads the signatures and annotations of an application's functions and classes, and sets how wrappers appear.

An annotation may name something that is imported only for type checkers. ``inspect.signature`` and
``typing.get_type_hints`` evaluate all annotations of a function, and fail on such a name. The functions here evaluate
only the annotation that is asked for.
"""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from types import SimpleNamespace, UnionType
from typing import Annotated, Any, ForwardRef, TypeAliasType, get_args, get_origin, get_type_hints

from postroom.errors import DeclarationError


def signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Returns the function's parameters. Read their types with ``type_hint``."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def type_hint(function: Callable[..., Any], name: str, default: Any = Any, *, include_extras: bool = False) -> Any:
    """Returns the type of one parameter, or that of the result if ``name`` is ``return``. Returns ``default`` if it
    has no annotation. ``include_extras`` keeps ``Annotated``. Raises NameError if this annotation cannot be read."""
    if isinstance(function, type):
        if name == "return":
            return default
        return get_type_hints(function, include_extras=include_extras).get(name, default)
    annotations = get_annotations(function, format=Format.FORWARDREF)
    if name not in annotations or getattr(function, "__no_type_check__", False):
        return default
    hint = _evaluate(annotations[name], function)
    return hint if include_extras else without_metadata(hint)


def field_types(cls: type) -> list[Any]:
    """Returns the types of a class's annotated attributes, or an empty list if they cannot be read."""
    return list((field_hints(cls) or {}).values())


def field_hints(cls: type) -> dict[str, Any] | None:
    """Returns the types of a class's annotated attributes by their names, or None if they cannot be read."""
    try:
        return get_type_hints(cls)
    except NameError, TypeError:
        return None


def annotated_fields(cls: type) -> dict[str, Any]:
    """Returns the types of a class's attributes with their ``Annotated`` and ``Required``. Raises NameError."""
    return get_type_hints(cls, include_extras=True)


def without_metadata(hint: Any) -> Any:
    """Returns a type without its ``Annotated``, at any depth."""
    return get_type_hints(SimpleNamespace(__annotations__={"hint": hint}))["hint"]


def name_after(handler: Any, function: Callable[..., Any]) -> None:
    """Copies the module, name and docstring of the application's function to a generated handler. Unlike
    ``functools.wraps``, it leaves the handler's own signature, from which its payload is read."""
    for attribute in ("__module__", "__name__", "__qualname__", "__doc__"):
        setattr(handler, attribute, getattr(function, attribute))


def _evaluate(annotation: Any, function: Callable[..., Any]) -> Any:
    """Evaluates an annotation with the names that the function sees. Raises NameError."""
    type_params = getattr(function, "__type_params__", ())
    holder = SimpleNamespace(__annotations__={"hint": annotation}, __wrapped__=function, __type_params__=type_params)
    hint = get_type_hints(holder, include_extras=True)["hint"]
    # Python leaves an unknown name in the metadata of ``Annotated``, where a constraint would be ignored.
    pending = [hint]
    aliases = set()
    while pending:
        part = pending.pop()
        pending += get_args(part)
        alias = get_origin(part) or part
        if isinstance(alias, TypeAliasType) and alias not in aliases:
            aliases.add(alias)
            pending.append(alias.__value__)  # Python evaluates an alias only when it is asked.
        for metadata in getattr(part, "__metadata__", ()):
            if isinstance(metadata, ForwardRef):
                _evaluate(metadata, function)
    return hint


def union_members(annotation: Any) -> list[Any]:
    """Returns the members of a union, or else the annotation alone. Aliases and ``Annotated`` are resolved."""
    for attribute in ("__value__", "__supertype__"):
        if hasattr(annotation, attribute):
            return union_members(getattr(annotation, attribute))
    if get_origin(annotation) is Annotated:
        return union_members(get_args(annotation)[0])
    if isinstance(annotation, UnionType):
        members = []
        for argument in get_args(annotation):
            members += union_members(argument)
        return members
    return [annotation]


def unreadable_annotations(subject: str, error: NameError) -> DeclarationError:
    """Returns the error for annotations that name something that does not exist at run time."""
    return DeclarationError(
        f"the annotations of {subject} cannot be read: {error}; they are read when it is declared, so import what "
        "they name outside `if TYPE_CHECKING`"
    )
