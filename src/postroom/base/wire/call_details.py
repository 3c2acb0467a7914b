"""What the JSON of a job's arguments does not say about its call. It travels in a header, so that the payload keeps
its released form."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.errors import WrongPayload

from . import headers as h
from .codec import parse
from .message import MAX_HEADER_TEXT_BYTES, Headers, Message
from .records import is_pydantic

SHAPES: Final = "postroom-shapes"
"""The field for the types of a job's arguments, if they are too many for a header. A flow of release 0.11 or earlier
has its shapes there instead. It is no argument itself."""

MAX_MODEL_DEPTH: Final = 5
"""How many levels of nested models are searched for unset fields."""


class CallDetails(Struct, frozen=True, omit_defaults=True):
    positional: int = 0
    """How many arguments the job's decorators get by position. For a flow, 1 says that the payload is its only
    argument, although it looks like a call by name."""
    unset: dict[str, list[str]] = {}
    """The fields that a pydantic model was not given, by the model's dotted path."""
    types: Any = None
    """The note of ``restoring`` for the payload, if it needs one, or ``SHAPES`` if that field has it."""

    def unset_fields(self, arguments: Mapping[str, Any]) -> None:
        """Makes the decoded models forget these fields, as ``model_dump(exclude_unset=True)`` expects."""
        for path, model in _models_in(arguments.items()):
            model.model_fields_set.difference_update(self.unset.get(path, ()))


_decode: Final = msgspec.json.Decoder(CallDetails).decode


def details_header(queue: str, arguments: Mapping[str, Any], positional: int, types: Any) -> Headers:
    """Returns the header for these arguments, or none if the call needs none. Raises WrongPayload."""
    unset = {}
    for path, model in _models_in(arguments.items()):
        if names := sorted(type(model).model_fields.keys() - model.model_fields_set):
            unset[path] = names
    if not (positional or unset or types):
        return {}
    header = msgspec.json.encode(CallDetails(positional, unset, types))
    if len(header) > MAX_HEADER_TEXT_BYTES:  # Hundreds of fields are unset. They arrive as set.
        header = msgspec.json.encode(CallDetails(positional, types=types))
    if len(header) > MAX_HEADER_TEXT_BYTES:
        raise WrongPayload(
            f"the payload for queue {queue!r} mixes hundreds of types or time zones that JSON cannot carry: "
            "convert the values to one type and zone, or pass a reference to the data"
        )
    return {h.CALL_DETAILS: header.decode()}


def details_in(headers: Headers) -> CallDetails:
    return _decode(h.text(headers, h.CALL_DETAILS) or "{}")


def types_of(event: Message) -> Any:
    """Returns the note of the types in an event's payload, if any."""
    note = details_in(event.headers).types
    return parse(event.body).get(SHAPES, {}) if note == SHAPES else note


def _models_in(values: Iterable[tuple[str, Any]], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the models among these named values and in their fields, each after its path."""
    for name, value in values:
        if is_pydantic(type(value)) and prefix.count(".") < MAX_MODEL_DEPTH:
            yield prefix + name, value
            yield from _models_in(vars(value).items(), f"{prefix}{name}.")
