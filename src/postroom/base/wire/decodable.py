"""Detects payload types that no JSON can be decoded into. Their declaration succeeds, but every event would fail."""

import inspect
from collections.abc import Iterator
from enum import EnumType
from importlib import import_module
from typing import Any, get_args

from msgspec import inspect as schema

from postroom.base.system.annotations import UNREADABLE, unreadable_annotations

from .codec import is_built_by_hook, name_of
from .pydantic_types import decoded_by_pydantic, mentions_pydantic
from .records import is_pydantic

_JSON_SAMPLES: tuple[Any, ...] = (None, True, 1, 1.5, "", [], {})
_INVALID_KEY_TYPES = (
    schema.BoolType,
    schema.NoneType,
    schema.CollectionType,
    schema.TupleType,
    schema.DictType,
    schema.StructType,
    schema.DataclassType,
    schema.TypedDictType,
    schema.NamedTupleType,
)


def find_decoding_problem(annotation: Any) -> str:
    """Returns a sentence that names the part of a payload type that cannot be decoded from JSON, or an empty string.

    It inspects the type instead of trying sample values, which a validator might rightly refuse. Raises
    UnreadableAnnotations.
    """
    if is_pydantic(annotation):
        return _find_model_problem(annotation)
    if decoded_by_pydantic(annotation):  # pydantic decodes all of it, so only its models can have a problem.
        for argument in filter(mentions_pydantic, get_args(annotation)):
            problem = find_decoding_problem(argument)
            if problem:
                return problem
        return ""
    path = name_of(annotation) if inspect.isclass(annotation) else "the payload"
    try:
        type_info = schema.type_info(annotation)
    except UNREADABLE as error:
        raise unreadable_annotations(path, error) from error
    return next(_find_problems(type_info, path, set()), "")


def _find_problems(type_info: schema.Type, path: str, seen_ids: set[int]) -> Iterator[str]:
    if id(type_info) in seen_ids:  # it contains itself
        return
    seen_ids.add(id(type_info))
    if isinstance(type_info, schema.CustomType) and not _comes_from_json(type_info.cls):
        advice = "use a JSON type, such as str, and build the object where it is used"
        yield f"{path} is a {name_of(type_info.cls)}, which cannot be decoded from JSON; {advice}"
    if isinstance(type_info, schema.DictType) and _is_invalid_key(type_info.key_type):
        yield f"{path} has keys that are not text or numbers, which JSON cannot have"
    if isinstance(type_info, schema.SetType | schema.FrozenSetType) and _is_unhashable(type_info.item_type):
        yield f"{path} is a set of lists, of dicts or of other things that no set can hold"
    for nested_path, nested_type in _nested_types(type_info, path):
        yield from _find_problems(nested_type, nested_path, seen_ids)


def _nested_types(type_info: Any, path: str) -> Iterator[tuple[str, schema.Type]]:
    """Yields the types that are nested in this one, each with its path."""
    for member in getattr(type_info, "types", ()):
        yield path, member
    for attribute in ("value_type", "item_type"):
        if hasattr(type_info, attribute):
            yield f"{path}[…]", getattr(type_info, attribute)
    for item_type in getattr(type_info, "item_types", ()):
        yield f"{path}[…]", item_type
    for field in getattr(type_info, "fields", ()):
        yield f"{name_of(type_info.cls)}.{field.name}", field.type


def _comes_from_json(cls: Any) -> bool:
    if isinstance(cls, EnumType):  # msgspec decodes Django's choices, but its inspection misses their metaclass.
        return True
    try:
        return is_built_by_hook(cls) or any(isinstance(value, cls) for value in _JSON_SAMPLES)
    except TypeError:  # a protocol that does not support isinstance
        return False


def _is_invalid_key(type_info: schema.Type) -> bool:
    if isinstance(type_info, schema.UnionType):
        return all(map(_is_invalid_key, type_info.types))
    return isinstance(type_info, _INVALID_KEY_TYPES)


def _is_unhashable(type_info: schema.Type) -> bool:
    if isinstance(type_info, schema.StructType | schema.DataclassType):
        return getattr(type_info.cls, "__hash__", None) is None
    return isinstance(type_info, schema.ListType | schema.SetType | schema.DictType | schema.TypedDictType)


def _find_model_problem(model: Any) -> str:
    errors = import_module("pydantic.errors")
    name = name_of(model)
    try:
        model.model_rebuild()
        model.model_json_schema(mode="validation")
    except (errors.PydanticUndefinedAnnotation, NameError) as error:
        first_line, _, _ = str(error).partition("\n")
        return f"{name} is not complete: {first_line}"
    except errors.PydanticInvalidForJsonSchema as error:
        first_line, _, _ = str(error).partition("\n")
        if "IsInstanceSchema" in first_line or "CallableSchema" in first_line:
            _, _, detail = first_line.partition("core_schema.")
            return f"{name} holds a type that cannot be decoded from JSON: {detail}"
        # Other types have no JSON schema, but may still be decodable.
    return ""
