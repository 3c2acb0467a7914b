"""Decides which annotations pydantic must validate instead of msgspec, and prepares them for it."""

from collections.abc import Mapping
from importlib import import_module
from types import NoneType, UnionType
from typing import Any, Final, Union, get_args, get_origin

from .records import is_pydantic
from .secret import Secret, is_secret_type, mentions_secret

_BASE64: Final = {"val_json_bytes": "base64"}


def decoded_by_pydantic(type: Any) -> bool:
    """Returns whether a payload type needs pydantic: it mentions a model or another class of pydantic, also behind a
    ``type`` statement, or it is a TypedDict with a configuration for pydantic."""
    type = getattr(type, "__value__", type)
    is_configured = hasattr(type, "__pydantic_config__") and hasattr(type, "__required_keys__")
    return is_configured or mentions_pydantic(type) or _mentions_class_of_pydantic(type)


def mentions_pydantic(type: Any) -> bool:
    """Returns whether a type is a pydantic model, or has one among its arguments, as ``list[Model]`` has."""
    return is_pydantic(type) or any(map(mentions_pydantic, get_args(type)))


def _mentions_class_of_pydantic(annotation: Any) -> bool:
    """Returns whether an annotation has a class such as ``HttpUrl``, also among its arguments. A secret counts only
    in a union with another type, because msgspec can decode it elsewhere."""
    if is_secret_type(annotation):
        return False
    if get_origin(annotation) in (Union, UnionType):
        members = [member for member in get_args(annotation) if member is not NoneType]
        if len(members) > 1 and any(is_secret_type(member) and member is not Secret for member in members):
            return True
    if isinstance(annotation, type):
        return annotation.__module__.startswith("pydantic") and hasattr(annotation, "__get_pydantic_core_schema__")
    return any(map(_mentions_class_of_pydantic, get_args(annotation)))


def arguments_type(name: str, fields: Mapping[str, Any]) -> Any:
    """Returns the TypedDict by which a ``Codec`` converts named values. pydantic validates it if one of the fields
    needs that, and otherwise msgspec."""
    if not any(map(_needs_pydantic, fields.values())):
        return import_module("typing").TypedDict(name, fields)
    typed = typed_dict_for_pydantic(name, fields)
    if mentions_secret(typed) and not any(map(decoded_by_pydantic, fields.values())):
        pydantic = import_module("pydantic")
        try:
            pydantic.TypeAdapter(typed)
        except pydantic.PydanticSchemaGenerationError:  # Only msgspec knows a neighbour of the secret.
            return import_module("typing").TypedDict(name, fields)
    return typed


def typed_dict_for_pydantic(name: str, fields: Mapping[str, Any]) -> Any:
    # Before Python 3.12, pydantic refuses the TypedDict of the standard library.
    typed = import_module("typing_extensions").TypedDict(name, fields)
    typed.__pydantic_config__ = dict(_BASE64)
    return typed


def _needs_pydantic(annotation: Any) -> bool:
    """Returns whether an annotation contains a model, a type or a constraint that only pydantic can validate."""
    aliased = getattr(annotation, "__value__", annotation)
    return (
        (hasattr(annotation, "__get_pydantic_core_schema__") and annotation is not Secret)
        or hasattr(aliased, "__pydantic_fields__")
        or type(annotation).__module__.startswith(("pydantic", "annotated_types"))
        or any(map(_needs_pydantic, get_args(aliased)))
    )


def adapter_for_json(annotation: Any) -> Any:
    """Returns pydantic's validator for a type, which reads bytes as msgspec writes them."""
    pydantic = import_module("pydantic")
    try:
        return pydantic.TypeAdapter(annotation, config=_BASE64)
    except pydantic.PydanticUserError:  # It has a configuration of its own.
        return pydantic.TypeAdapter(annotation)
