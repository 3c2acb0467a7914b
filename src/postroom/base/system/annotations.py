"""Reads the signatures and annotations of an application's functions and classes, and sets how wrappers appear.

An annotation may name something that is imported only for type checkers. ``inspect.signature`` and
``typing.get_type_hints`` evaluate all annotations of a function, and fail on such a name. The functions here evaluate
only the annotation that is asked for.

While a module is being imported, its annotations may name a class further down, or a lazy import of a module that
imports this one. So a failure to read them may pass, and is never cached.
"""

import inspect
import re
import sys
from annotationlib import Format, get_annotations
from collections.abc import Callable
from functools import lru_cache
from types import FunctionType, LazyImportType, SimpleNamespace, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    ForwardRef,
    Never,
    NoExtraItems,
    ReadOnly,
    TypeAliasType,
    get_args,
    get_origin,
    get_type_hints,
)

from postroom.errors import DeclarationError

UNREADABLE: Final = (NameError, AttributeError, ImportError)
"""What reading an annotation raises if a name, a module's attribute or a lazy import in it cannot be resolved."""

_type_hints: Final = lru_cache(1000)(get_type_hints)


class UnreadableAnnotations(DeclarationError):
    """Annotations name something that does not exist, at least not yet."""


def unreadable_annotations(subject: str, error: Exception) -> UnreadableAnnotations:
    """Returns the error to raise from one of those in ``UNREADABLE``."""
    message = f"the annotations of {subject} cannot be read: {error}"
    if isinstance(error, NameError):
        message += "; define that name before the first enqueue, or import it outside `if TYPE_CHECKING`"
    return UnreadableAnnotations(message)


def signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Returns the function's parameters. Read their types with ``type_hint``."""
    if inspect.isfunction(function) and awaits_lazy_import(function):  # Each format of annotations would run it.
        inner = inspect.unwrap(function, stop=_has_own_signature) if follow_wrapped else function
        if not _has_own_signature(inner):
            function = _without_annotations(inner)
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def _has_own_signature(function: Any) -> bool:
    return hasattr(function, "__signature__") or not inspect.isfunction(function)


def _without_annotations(function: Any) -> FunctionType:
    return FunctionType(
        function.__code__,
        function.__globals__,
        argdefs=function.__defaults__,
        closure=function.__closure__,
        kwdefaults=function.__kwdefaults__,
    )


def awaits_lazy_import(function: Any) -> bool:
    """Returns whether reading a function's annotations may run a lazy import that has not run yet."""
    function = inspect.unwrap(function)
    if not inspect.isfunction(function) or not inspect.isfunction(function.__annotate__):
        return False
    code = function.__annotate__.__code__
    quoted = " ".join(constant for constant in code.co_consts if isinstance(constant, str))
    names = [*code.co_names, *re.findall(r"\w+", quoted)]
    return LazyImportType in map(type, map(function.__globals__.get, names, strict=False), strict=False)


def type_hint(function: Callable[..., Any], name: str, default: Any = Any, *, include_extras: bool = False) -> Any:
    """Returns the type of one parameter, or that of the result if ``name`` is ``return``. Returns ``default`` if it
    has no annotation. ``include_extras`` keeps ``Annotated``. Raises ``UNREADABLE`` for this annotation alone."""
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
    """Returns the types of a class's annotated attributes, and that of a TypedDict's extra items. It leaves out
    what cannot be read."""
    types = list((field_hints(cls) or {}).values())
    extra_items = extra_items_type(cls)
    return types if extra_items is None else [*types, extra_items]


def extra_items_type(cls: Any) -> Any:
    """Returns the ``extra_items`` that a TypedDict declares or inherits. Returns None if it allows none, if they
    cannot be read, and for any other class."""
    if getattr(cls, "__closed__", True):
        return None
    if getattr(cls, "__extra_items__", NoExtraItems) is NoExtraItems:
        inherited = (extra_items_type(get_origin(base) or base) for base in getattr(cls, "__orig_bases__", ()))
        return next((hint for hint in inherited if hint is not None), None)
    try:
        return _own_extra_items_type(cls)
    except UNREADABLE:
        return None


@lru_cache(1000)  # It also returns the same object each time, by which a walk recognizes a type within itself.
def _own_extra_items_type(cls: Any) -> Any:
    holder = SimpleNamespace(__annotations__={"hint": cls.__extra_items__})
    namespace = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    hint = get_type_hints(holder, namespace, include_extras=True)["hint"]
    if get_origin(hint) is ReadOnly:
        (hint,) = get_args(hint)
    return None if hint is Never else hint


def field_hints(cls: type) -> dict[str, Any] | None:
    """Returns the types of a class's annotated attributes by their names, or None if they cannot be read."""
    try:
        return _type_hints(cls)
    except (*UNREADABLE, TypeError):
        return None


def annotated_fields(cls: type) -> dict[str, Any]:
    """Returns the types of a class's attributes with their ``Annotated`` and ``Required``. Raises ``UNREADABLE``."""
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
    """Evaluates an annotation with the names that the function sees. Raises ``UNREADABLE``."""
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
