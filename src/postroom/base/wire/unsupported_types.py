"""Says why an annotation that is good Python cannot be decoded from JSON, and what to write instead."""

from collections.abc import Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import EnumType
from types import UnionType
from typing import Any, Final, Literal, LiteralString, ReadOnly, TypeAliasType, get_args, get_origin
from uuid import UUID

from postroom.base.system.annotations import UNREADABLE, annotated_fields, union_members

from .pydantic_types import decoded_by_pydantic, describe_recursive_alias
from .records import field_names, is_pydantic

_WRITTEN_AS_TEXT: Final = (str, bytes, bytearray, UUID, Decimal, datetime, date, time, timedelta)


def describe_unsupported(annotation: Any) -> str:
    """Returns a sentence about the first such part of an annotation that has been refused, or an empty string."""
    by_pydantic = decoded_by_pydantic(annotation)
    for part, is_recursive in _parts_of(annotation, ()):
        if isinstance(part, sentinel):
            return f"JSON has no value for the sentinel {part}: use None or a Literal instead"
        if part is LiteralString:
            return "LiteralString cannot be checked at run time: write str"
        if not by_pydantic and (problem := _describe_limit_of_msgspec(part, is_recursive=is_recursive)):
            return problem
    return ""


def _describe_limit_of_msgspec(part: Any, *, is_recursive: bool) -> str:
    if is_recursive:
        return describe_recursive_alias(part)
    if get_origin(part) is ReadOnly:
        return f"msgspec, which decodes it, does not support {part}: leave out ReadOnly"
    if isinstance(part, UnionType):
        names = list(dict.fromkeys(filter(None, map(_name_as_text, union_members(part)))))
        if len(names) > 1:
            return (
                f"{' and '.join(names)} are each written as text, so a union cannot tell them apart: annotate only "
                "one of them, or write Any, with which a standard type arrives as it was sent"
            )
    return ""


def _name_as_text(member: Any) -> str:
    """Returns the name of a type whose JSON is a string, and otherwise an empty string."""
    if get_origin(member) is Literal:
        return "str" if str in map(type, get_args(member)) else ""
    is_text_enum = isinstance(member, EnumType) and any(isinstance(choice.value, str) for choice in member)  # type: ignore[var-annotated]
    return member.__name__ if is_text_enum or member in _WRITTEN_AS_TEXT else ""


def _parts_of(annotation: Any, enclosing: tuple[Any, ...]) -> Iterator[tuple[Any, bool]]:
    """Yields an annotation and all that it contains, each with whether it is an alias inside itself."""
    origin = get_origin(annotation) or annotation
    if any(origin is outer for outer in enclosing):
        if isinstance(enclosing[-1], TypeAliasType):  # A class may contain itself.
            yield origin, isinstance(origin, TypeAliasType)
        return
    yield annotation, False
    for argument in get_args(annotation):
        yield from _parts_of(argument, enclosing)
    for part in _defined_parts(origin):
        yield from _parts_of(part, (*enclosing, origin))


def _defined_parts(origin: Any) -> list[Any]:
    """Returns the value of an alias, or the types of a class's fields. A model checks its fields itself."""
    try:
        if isinstance(origin, TypeAliasType):
            return [origin.__value__]
        if not isinstance(origin, type) or is_pydantic(origin):
            return []
        has_fields = hasattr(origin, "__required_keys__") or field_names(origin) is not None
        return list(annotated_fields(origin).values()) if has_fields else []
    except UNREADABLE:
        return []
