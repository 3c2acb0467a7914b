"""Detects payload types that no JSON can be decoded into. Their declaration succeeds, but every event would fail."""

import inspect
from collections.abc import Iterator
from enum import EnumType
from importlib import import_module
from typing import Any, get_args

import msgspec.inspect as kinds

from .codec import is_built_by_hook, name_of
from .pydantic_types import decoded_by_pydantic, mentions_pydantic
from .records import is_pydantic

_JSON_SAMPLES: tuple[Any, ...] = (None, True, 1, 1.5, "", [], {})
_INVALID_KEY_TYPES = (
    kinds.BoolType,
    kinds.NoneType,
    kinds.CollectionType,
    kinds.TupleType,
    kinds.DictType,
    kinds.StructType,
    kinds.DataclassType,
    kinds.TypedDictType,
    kinds.NamedTupleType,
)


def find_decoding_problem(type: Any) -> str:
    """Returns a sentence that names the part of a payload type that cannot be decoded from JSON, or an empty string.

    It inspects the type instead of trying sample values, which a validator might rightly refuse.
    """
    if is_pydantic(type):
        return _find_model_problem(type)
    if decoded_by_pydantic(type):  # pydantic decodes all of it
        return next(
            filter(None, (find_decoding_problem(each) for each in get_args(type) if mentions_pydantic(each))), ""
        )
    where = name_of(type) if inspect.isclass(type) else "the payload"
    try:
        kind = kinds.type_info(type)
    except NameError as error:
        return f"the annotations in {where} cannot be read: {error}; import that name outside `if TYPE_CHECKING`"
    return next(_find_problems(kind, where, set()), "")


def _find_problems(kind: kinds.Type, where: str, seen: set[int]) -> Iterator[str]:
    if id(kind) in seen:  # it contains itself
        return
    seen.add(id(kind))
    if isinstance(kind, kinds.CustomType) and not _comes_from_json(kind.cls):
        advice = "use a JSON type, such as str, and build the object where it is used"
        yield f"{where} is a {name_of(kind.cls)}, which cannot be decoded from JSON; {advice}"
    if isinstance(kind, kinds.DictType) and _is_invalid_key(kind.key_type):
        yield f"{where} has keys that are not text or numbers, which JSON cannot have"
    if isinstance(kind, kinds.SetType | kinds.FrozenSetType) and _is_unhashable(kind.item_type):
        yield f"{where} is a set of lists, of dicts or of other things that no set can hold"
    for place, part in _parts(kind, where):
        yield from _find_problems(part, place, seen)


def _parts(kind: Any, where: str) -> Iterator[tuple[str, kinds.Type]]:
    """Yields the types that are nested in this one, each with its path."""
    yield from ((where, each) for each in getattr(kind, "types", ()))
    inside = [getattr(kind, "value_type", None), getattr(kind, "item_type", None), *getattr(kind, "item_types", ())]
    yield from ((f"{where}[…]", each) for each in inside if each is not None)
    yield from ((f"{name_of(kind.cls)}.{field.name}", field.type) for field in getattr(kind, "fields", ()))


def _comes_from_json(cls: Any) -> bool:
    if isinstance(cls, EnumType):  # msgspec decodes Django's choices, but its inspection misses their metaclass.
        return True
    try:
        return is_built_by_hook(cls) or any(isinstance(value, cls) for value in _JSON_SAMPLES)
    except TypeError:  # a protocol that does not support isinstance
        return False


def _is_invalid_key(kind: kinds.Type) -> bool:
    if isinstance(kind, kinds.UnionType):
        return all(map(_is_invalid_key, kind.types))
    return isinstance(kind, _INVALID_KEY_TYPES)


def _is_unhashable(kind: kinds.Type) -> bool:
    if isinstance(kind, kinds.StructType | kinds.DataclassType):
        return getattr(kind.cls, "__hash__", None) is None
    return isinstance(kind, kinds.ListType | kinds.SetType | kinds.DictType | kinds.TypedDictType)


def _find_model_problem(model: Any) -> str:
    errors = import_module("pydantic.errors")
    name = name_of(model)
    try:
        model.model_rebuild()
        model.model_json_schema(mode="validation")
    except (errors.PydanticUndefinedAnnotation, NameError) as error:
        return f"{name} is not complete: {str(error).partition(chr(10))[0]}"
    except errors.PydanticInvalidForJsonSchema as error:
        text = str(error).partition("\n")[0]
        if "IsInstanceSchema" in text or "CallableSchema" in text:
            return f"{name} holds a type that cannot be decoded from JSON: {text.partition('core_schema.')[2]}"
        # Other types have no JSON schema, but may still be decodable.
    return ""
