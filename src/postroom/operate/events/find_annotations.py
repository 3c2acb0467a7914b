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


def fields_in(annotation: Any) -> dict[str, Any] | None:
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


def annotations_at(what: str, path: str, arguments: Mapping[str, Any]) -> list[Any]:
    """Returns the annotations that a dotted path may have: one for each member of a union on its way. ``arguments``
    has the annotation of its first name. Raises PostroomError if the path leads nowhere."""
    place, *names = path.split(".")
    if place not in arguments:
        raise PostroomError(f"{what}: there is no argument {place!r}{did_you_mean(place, list(arguments))}")
    annotations = [arguments[place]]
    for name in names:
        members = [member for annotation in annotations for member in union_members(annotation)]
        known = []
        annotations = []
        for member in members:
            fields = fields_in(member)
            if fields is None:
                is_dict = get_origin(member) is dict
                annotations.append(get_args(member)[1] if is_dict and get_args(member) else Any)
            elif name in fields:
                annotations.append(fields[name])
            else:
                known += list(fields)
        if not annotations:
            raise PostroomError(f"{what}: {place!r} has no field {name!r}{did_you_mean(name, known)}")
        place += f".{name}"
    return annotations


def as_annotated(what: str, path: str, value: Any, annotations: list[Any]) -> list[Any]:
    """Returns what a job would get for this value under each annotation that it fits. Raises PostroomError if it fits
    none. None fits all, because it may be a default."""
    converted = []
    problem = ""
    for annotation in annotations:
        try:
            declared = ValueType(annotation)
        except (DeclarationError, TypeError):  # Only the class around this field can decode it.
            declared = None
        if declared is None or declared.has_secrets or annotation is Any or value is None:
            converted.append(value)
            continue
        try:
            converted.append(declared.decode(to_json(value), ""))
        except (BadBody, TypeError, ValueError, OverflowError, RecursionError) as error:
            problem = f"does not fit the annotation {name_of(annotation)}: {error}".replace(" - at `$.result`", "")
    if not converted:
        raise PostroomError(f"{what}: the value for {path!r} {problem}. Give it as you would to enqueue")
    return converted
