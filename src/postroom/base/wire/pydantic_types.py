"""Decides which annotations pydantic must validate instead of msgspec, and prepares them for it."""

from collections.abc import Mapping
from importlib import import_module
from types import NoneType, UnionType
from typing import Any, Final, TypedDict, get_args, get_origin

from postroom.errors import DeclarationError

from .records import is_pydantic
from .secret import Secret, is_secret_type, mentions_secret

BY_NAME_OR_ALIAS: Final = {"by_alias": True, "by_name": True}
"""The options with which pydantic accepts a field under both its name and its alias."""
_BYTES_AS_BASE64: Final = {"val_json_bytes": "base64"}


def decoded_by_pydantic(annotation: Any) -> bool:
    """Returns whether a payload type needs pydantic: it mentions a model or another class of pydantic, also behind a
    ``type`` statement, or it is a TypedDict with a configuration for pydantic."""
    annotation = getattr(annotation, "__value__", annotation)
    is_configured = hasattr(annotation, "__pydantic_config__") and hasattr(annotation, "__required_keys__")
    return is_configured or mentions_pydantic(annotation) or _mentions_class_of_pydantic(annotation)


def mentions_pydantic(annotation: Any) -> bool:
    """Returns whether a type is a pydantic model, or has one among its arguments, as ``list[Model]`` has."""
    return is_pydantic(annotation) or any(map(mentions_pydantic, get_args(annotation)))


def _mentions_class_of_pydantic(annotation: Any) -> bool:
    """Returns whether an annotation has a class such as ``HttpUrl``, also among its arguments. A secret counts only
    in a union with another type, because msgspec can decode it elsewhere."""
    if is_secret_type(annotation):
        return False
    if get_origin(annotation) is UnionType:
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
        return _typed_dict(name, fields)
    typed_dict = typed_dict_for_pydantic(name, fields)
    if mentions_secret(typed_dict) and not any(map(decoded_by_pydantic, fields.values())):
        pydantic = import_module("pydantic")
        try:
            pydantic.TypeAdapter(typed_dict)
        except pydantic.PydanticSchemaGenerationError:  # Only msgspec knows a neighbour of the secret.
            return _typed_dict(name, fields)
    return typed_dict


def typed_dict_for_pydantic(name: str, fields: Mapping[str, Any]) -> Any:
    typed_dict = _typed_dict(name, fields)
    typed_dict.__pydantic_config__ = dict(_BYTES_AS_BASE64)
    return typed_dict


def _typed_dict(name: str, fields: Mapping[str, Any]) -> Any:
    return TypedDict(name, fields)  # type: ignore[operator]


def _needs_pydantic(annotation: Any, enclosing: tuple[Any, ...] = ()) -> bool:
    """Returns whether an annotation contains a model, a type or a constraint that only pydantic can validate. Raises
    DeclarationError for an alias that contains itself, which msgspec cannot read."""
    if any(annotation is outer for outer in enclosing):
        alias = next(outer for outer in reversed(enclosing) if hasattr(outer, "__value__"))
        raise DeclarationError(describe_recursive_alias(alias))
    if hasattr(annotation, "__get_pydantic_core_schema__") and annotation is not Secret:
        return True
    alias_target = getattr(annotation, "__value__", annotation)
    if hasattr(alias_target, "__pydantic_fields__"):
        return True
    if type(annotation).__module__.startswith(("pydantic", "annotated_types")):
        return True
    return any(_needs_pydantic(argument, (*enclosing, annotation)) for argument in get_args(alias_target))


def describe_recursive_alias(alias: Any) -> str:
    return (
        f"the type alias {alias.__name__} contains itself, which cannot be checked: write Any for the inner "
        "occurrence, or use a dataclass"
    )


def adapter_for_json(annotation: Any) -> Any:
    """Returns pydantic's validator for a type, which reads bytes as msgspec writes them. Raises NameError if the
    type names a class that does not exist yet."""
    pydantic = import_module("pydantic")
    try:
        adapter = pydantic.TypeAdapter(annotation, config=_BYTES_AS_BASE64)
    except pydantic.PydanticUserError:  # It has a configuration of its own.
        adapter = pydantic.TypeAdapter(annotation)
    adapter.rebuild()  # It does nothing if the type is complete.
    return adapter
