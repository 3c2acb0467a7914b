"""Rebuilds the arguments that a call had while some of its objects were plain JSON.

A step without a return annotation can give its flow a dict, which the flow passes to the next step. Once a deploy has
added the annotation, a replay passes an object instead, and that is still the same call.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from typing import Any

from postroom.base.wire.records import is_record
from postroom.errors import PostroomError

from .choices import choices_among
from .functions import as_json


def forms_with_json(arguments: Any) -> Iterator[Any]:
    """Yields the arguments for each choice of the classes that may have been JSON, beginning with all of them."""
    classes: set[type] = set()
    with suppress(RecursionError):
        _convert_objects(arguments, lambda value: classes.add(type(value)))
    for choice in choices_among(sorted(classes, key=repr)):
        with suppress(PostroomError, RecursionError):  # An object without JSON has never been a step's result.
            yield _with_json(arguments, choice)


def _with_json(arguments: Any, classes: tuple[type, ...]) -> Any:
    return _convert_objects(arguments, lambda value: as_json(value) if type(value) in classes else value)


def _convert_objects(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Returns a copy of the value in which ``convert`` has replaced each outermost record or member of an enum."""
    if is_record(value) or isinstance(value, Enum):
        return convert(value)
    if type(value) is dict:
        return {key: _convert_objects(item, convert) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_convert_objects(item, convert) for item in value)
    return value
