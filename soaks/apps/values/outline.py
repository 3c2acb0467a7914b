"""Describes a value's classes and content, so that processes can compare it. It uses nothing of Postroom."""

import dataclasses
from collections import deque
from collections.abc import Mapping
from typing import Any

import attrs
import pydantic


def outline(value: Any, path: str = "$") -> dict[str, str]:
    """Returns the class of each part by its path, with the content of those that have no parts."""
    class_name = type(value).__qualname__
    if path.endswith(".touched_at"):
        return {path: class_name}
    parts = _parts(value)
    if parts is None:
        return {path: f"{class_name} {str(value)!r}"}
    lines = {path: class_name}
    for step, part in parts.items():
        lines |= outline(part, path + step)
    return lines


def _parts(value: Any) -> dict[str, Any] | None:
    if isinstance(value, Mapping):
        return {f"[{key!r}]": item for key, item in value.items()}
    if isinstance(value, set | frozenset):
        return _parts(sorted(value, key=str))
    if isinstance(value, list | tuple | deque):
        return {f"[{position}]": item for position, item in enumerate(value)}
    if isinstance(value, pydantic.SecretStr):
        return {".get_secret_value()": value.get_secret_value()}
    if isinstance(value, pydantic.BaseModel):
        names = [*type(value).model_fields, *(value.model_extra or ())]
    elif dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    elif attrs.has(type(value)):
        names = list(attrs.fields_dict(type(value)))
    else:
        return None
    return {f".{name}": getattr(value, name, "<missing>") for name in names}
