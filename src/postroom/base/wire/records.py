"""Reads the fields of records: pydantic models, dataclasses, structs, named tuples and attrs classes."""

from collections.abc import Iterable, Mapping
from enum import Enum
from functools import lru_cache
from typing import Any, Final

from postroom.base.system.annotations import field_hints
from postroom.base.system.libraries import imported

_FIELD_ATTRIBUTES: Final = ("__struct_fields__", "__dataclass_fields__")


def is_record(value: Any) -> bool:
    cls: Any = type(value)
    return field_names(cls) is not None


def field_values(record: Any) -> dict[str, Any]:
    values = {name: getattr(record, name, None) for name in field_names(record.__class__) or ()}
    if is_model(record):
        values.update(record.model_extra or {})
    return values


@lru_cache(1000)
def field_names(cls: Any) -> list[str] | None:
    """Returns the fields that are neither excluded nor private, or None if the class is not a record."""
    if _is_model_class(cls):
        return [name for name, field in cls.model_fields.items() if not field.exclude]
    if issubclass(cls, Enum):
        return None
    if issubclass(cls, tuple):
        names = getattr(cls, "_fields", None)
    elif hasattr(cls, "__attrs_attrs__"):
        names = [attribute.name for attribute in cls.__attrs_attrs__]
    else:
        names = getattr(cls, "__struct_fields__", getattr(cls, "__dataclass_fields__", None))
    if names is None:
        return None
    return [name for name in names if not name.startswith("_")]


@lru_cache(1000)
def field_annotations(cls: Any) -> Mapping[str, Any]:
    """Returns the annotations of a record or a TypedDict. They are empty if they cannot be read."""
    if _is_model_class(cls):
        return {name: field.annotation for name, field in cls.model_fields.items()}
    return field_hints(cls) or {}


def is_model(value: Any) -> bool:
    cls: Any = type(value)
    return _is_model_class(cls)


@lru_cache(1000)
def _is_model_class(cls: Any) -> bool:
    return hasattr(cls, "model_dump_json") and hasattr(cls, "model_fields")


def without_parameters(cls: type) -> type:
    """Returns ``Page`` for the generic model ``Page[Item]``, which pydantic makes a class of its own."""
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls


def type_parameters(cls: type) -> tuple[Any, ...]:
    """Returns ``(Item,)`` for the generic model ``Page[Item]``."""
    return tuple(getattr(cls, "__pydantic_generic_metadata__", {}).get("args", ()))


def attributes_of(value: Any) -> dict[str, Any]:
    """Returns all fields of a model, a dataclass, a struct or an attrs class, and nothing for other values."""
    cls = type(value)
    if hasattr(cls, "model_fields"):
        return dict(vars(value)) | (value.model_extra or {})
    names = next((getattr(cls, name) for name in _FIELD_ATTRIBUTES if hasattr(cls, name)), None)
    names = names or [attribute.name for attribute in getattr(cls, "__attrs_attrs__", ())]
    return {name: getattr(value, name, None) for name in names}


def fields_of(value: Any) -> dict[str, Any]:
    """Returns the fields of a dataclass, a struct, a model or a named tuple, and nothing for other values."""
    kind = type(value)
    names: Iterable[str]
    if is_pydantic(kind):
        names = sorted(value.model_fields_set)  # a default may be the time, or random
    else:
        declared = ("__struct_fields__", "__dataclass_fields__", *(["_fields"] if isinstance(value, tuple) else []))
        names = next((getattr(kind, attribute) for attribute in declared if hasattr(kind, attribute)), ())
        names = names or [attribute.name for attribute in getattr(kind, "__attrs_attrs__", ())]
    return {name: getattr(value, name, None) for name in names}


def is_pydantic(type: Any) -> bool:
    # If pydantic is not imported, the type cannot be one of its models.
    pydantic = imported("pydantic")
    return pydantic is not None and isinstance(type, pydantic.BaseModel.__class__)
