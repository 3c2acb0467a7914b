"""Reads the fields of records: pydantic models, dataclasses, structs, named tuples and attrs classes.

There are three views of a record. Stored fingerprints depend on the last two, so their results must not change.

* ``attributes_of`` has everything that it holds, which matters when secrets are searched.
* ``field_values`` has its public fields, which must survive a round trip through JSON.
* ``fields_of`` leaves out a model's defaults, so that it is the same in each replay of a flow.
"""

from collections.abc import Iterable, Mapping
from enum import Enum
from functools import lru_cache
from typing import Any, Final

from postroom.base.system.annotations import field_hints
from postroom.base.system.libraries import imported

_FIELD_ATTRIBUTES: Final = ("__struct_fields__", "__dataclass_fields__")
"""The attributes of a class that list the names of its fields."""
_TUPLE_FIELD_ATTRIBUTES: Final = (*_FIELD_ATTRIBUTES, "_fields")


def is_record(value: Any) -> bool:
    cls: Any = type(value)
    return field_names(cls) is not None


def field_values(record: Any) -> dict[str, Any]:
    """Returns the fields that ``field_names`` lists, and the extra fields of a model."""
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
        names = _attrs_field_names(cls)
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
    """Returns whether a value is an instance of a pydantic model."""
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
    return _read_declared_fields(value, _FIELD_ATTRIBUTES)


def fields_of(value: Any) -> dict[str, Any]:
    """Returns the fields of a record, and nothing for other values. A model's defaults are left out, because they may
    be random or the current time."""
    if is_pydantic(type(value)):
        return {name: getattr(value, name, None) for name in sorted(value.model_fields_set)}
    if isinstance(value, tuple):
        return _read_declared_fields(value, _TUPLE_FIELD_ATTRIBUTES)
    return _read_declared_fields(value, _FIELD_ATTRIBUTES)


def _read_declared_fields(value: Any, class_attributes: tuple[str, ...]) -> dict[str, Any]:
    """Returns the fields that one of these attributes of the value's class lists, or else those of attrs."""
    cls = type(value)
    names: Iterable[str] = ()
    for attribute in class_attributes:
        if hasattr(cls, attribute):
            names = getattr(cls, attribute)
            break
    return {name: getattr(value, name, None) for name in names or _attrs_field_names(cls)}


def _attrs_field_names(cls: type) -> list[str]:
    return [attribute.name for attribute in getattr(cls, "__attrs_attrs__", ())]


def is_pydantic(annotation: Any) -> bool:
    """Returns whether an annotation is the class of a pydantic model. It does not import pydantic."""
    pydantic = imported("pydantic")
    return pydantic is not None and isinstance(annotation, pydantic.BaseModel.__class__)
