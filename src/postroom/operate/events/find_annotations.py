"""Checks the paths and values that ``find_jobs`` was given against the annotations, so that a mistake is refused
instead of finding nothing."""

from collections.abc import Mapping
from typing import Any, get_args, get_origin

import msgspec

from postroom.base.system.annotations import field_hints, union_members
from postroom.base.wire.codec import BadBody, name_of, to_json
from postroom.base.wire.records import is_pydantic
from postroom.base.wire.values import ValueType
from postroom.errors import DeclarationError, PostroomError, did_you_mean


def field_annotations(annotation: Any) -> dict[str, Any] | None:
    """Returns the annotations of a type's fields, by their names in Python and in JSON. Returns None if it may have
    any fields."""
    cls = get_origin(annotation) or annotation
    if cls in (Any, object) or not isinstance(cls, type):
        return None
    if is_pydantic(cls):
        return _fields_of_model(cls)
    if issubclass(cls, Mapping) and not hasattr(cls, "__required_keys__"):
        return None
    fields = field_hints(cls)
    if fields is None:
        return None
    if issubclass(cls, msgspec.Struct):
        fields |= {field.encode_name: field.type for field in msgspec.structs.fields(cls)}
        if tag := cls.__struct_config__.tag_field:
            fields[tag] = Any
    return fields


def _fields_of_model(model: Any) -> dict[str, Any] | None:
    if model.model_config.get("extra") == "allow" or "root" in model.model_fields:
        return None
    fields: dict[str, Any] = dict.fromkeys(model.model_computed_fields, Any)
    for name, field in model.model_fields.items():
        fields[name] = field.annotation
        fields[field.serialization_alias or name] = field.annotation
    return fields


def annotations_at(error_prefix: str, path: str, arguments: Mapping[str, Any]) -> list[Any]:
    """Returns the annotations that a dotted path may have: one for each member of a union on its way. ``arguments``
    has the annotation of its first name. Raises PostroomError if the path leads nowhere."""
    parent_path, *names = path.split(".")
    if parent_path not in arguments:
        raise PostroomError(
            f"{error_prefix}: there is no argument {parent_path!r}{did_you_mean(parent_path, list(arguments))}"
        )
    annotations = [arguments[parent_path]]
    for name in names:
        members: list[Any] = []
        for annotation in annotations:
            members.extend(union_members(annotation))
        field_names = []
        annotations = []
        for member in members:
            fields = field_annotations(member)
            if fields is None:
                annotations.append(_value_annotation(member))
            elif name in fields:
                annotations.append(fields[name])
            else:
                field_names += list(fields)
        if not annotations:
            raise PostroomError(
                f"{error_prefix}: {parent_path!r} has no field {name!r}{did_you_mean(name, field_names)}"
            )
        parent_path += f".{name}"
    return annotations


def _value_annotation(annotation: Any) -> Any:
    """Returns ``V`` for ``dict[K, V]``, and ``Any`` for every other annotation."""
    if get_origin(annotation) is dict and get_args(annotation):
        return get_args(annotation)[1]
    return Any


def convert_value(error_prefix: str, path: str, value: Any, annotations: list[Any]) -> list[Any]:
    """Returns what a job would get for this value under each annotation that it fits. Raises PostroomError if it fits
    none. None fits all, because it may be a default."""
    conversions = []
    problem = ""
    for annotation in annotations:
        try:
            value_type = ValueType(annotation)
        except DeclarationError, TypeError:  # Only the class around this field can decode it.
            value_type = None
        if value_type is None or value_type.has_secrets or annotation is Any or value is None:
            conversions.append(value)
            continue
        try:
            conversions.append(value_type.decode(to_json(value), ""))
        except (BadBody, TypeError, ValueError, OverflowError, RecursionError) as error:
            problem = f"does not fit the annotation {name_of(annotation)}: {error}".replace(" - at `$.result`", "")
    if not conversions:
        raise PostroomError(f"{error_prefix}: the value for {path!r} {problem}. Give it as you would to enqueue")
    return conversions
