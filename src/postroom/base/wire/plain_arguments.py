"""Checks JSON data against the annotations of a function that gets it unconverted, as Django's tasks do."""

import inspect
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

from postroom.base.system.annotations import UNREADABLE, signature, type_hint
from postroom.errors import DeclarationError

from .codec import BadBody, Codec, to_json
from .decimals import FINITE_NUMBER, has_typed_nan
from .decodable import find_decoding_problem
from .plain_words import in_plain_words


def find_wrong_argument(function: Callable[..., Any], arguments: Mapping[str, Any]) -> str:
    """Returns a sentence about the first argument that does not match its annotation, or an empty string. The
    ``arguments`` are named as in ``inspect.BoundArguments``."""
    parameters = signature(function).parameters
    for name, value in arguments.items():
        codec = _codec_of_parameter(function, name)
        if codec is None or value is parameters[name].default:  # A default of None is often not annotated.
            continue
        try:
            body = to_json(value)
            codec.decode(body)
        except BadBody as error:
            return in_plain_words(str(error), name)
        if has_typed_nan(value, codec, body):
            return f"{name} must be {FINITE_NUMBER}"
    return ""


@lru_cache(1000)
def _codec_of_parameter(function: Callable[..., Any], name: str) -> Codec[Any] | None:
    """Returns None if the annotation cannot be read or does not describe JSON. Nothing requires that of a task."""
    kind = signature(function).parameters[name].kind
    try:
        annotation = type_hint(function, name)
        if kind is inspect.Parameter.VAR_POSITIONAL:
            annotation = list[annotation]  # type: ignore[valid-type]
        elif kind is inspect.Parameter.VAR_KEYWORD:
            annotation = dict[str, annotation]  # type: ignore[valid-type]
        if find_decoding_problem(annotation):
            return None
        return Codec(annotation)
    except (*UNREADABLE, TypeError, DeclarationError):
        return None
