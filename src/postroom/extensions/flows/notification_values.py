"""Encodes the value of a notification, and decodes it for the type of a wait.

The sender does not know that type. So it sends plain JSON, and a *note* by which the receiver restores the standard
types, or recognises the value's classes.
"""

import sys
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from functools import reduce
from itertools import chain
from operator import or_
from types import GenericAlias
from typing import Any

import msgspec
from msgspec import Struct

from postroom.base.wire.codec import BadBody, name_of
from postroom.base.wire.problem_note import parse_problem
from postroom.base.wire.recorded_classes import recognize
from postroom.base.wire.reply import WrongReply
from postroom.base.wire.round_trip.fingerprint import fingerprint
from postroom.base.wire.values import ANY, Unfaithful, ValueType
from postroom.errors import DeclarationError


class _Note(Struct, omit_defaults=True):
    """``shape`` is that of ``ValueType``. A value that needs a ``type`` also has the ``problem`` that it would meet
    without one, and the name of its class."""

    shape: str = ""
    problem: str = ""
    class_name: str = ""


def note_for(value: Any) -> str:
    """Returns the note for a value, which is empty for plain JSON. Raises WrongReply if it cannot be JSON."""
    try:
        note = _Note(ANY.encode(value, sys.maxsize, "the value")[1])
    except Unfaithful as error:
        note = _Note(problem=str(error), class_name=type(value).__name__)
        with suppress(DeclarationError, WrongReply):  # Its classes may lack types, or be no valid union.
            note.shape = ValueType(_annotation_of([value])).encode(value, sys.maxsize)[1]
    return msgspec.json.encode(note).decode() if note.shape or note.problem else ""


def _annotation_of(values: Iterable[Any]) -> Any:
    """Returns an annotation for all these values, which names the classes inside their lists, tuples and dicts."""
    by_class: defaultdict[type, list[Any]] = defaultdict(list)
    for value in values:
        by_class[type(value)].append(value)
    members: list[Any] = []
    for cls, instances in by_class.items():
        if cls is list:
            members.append(GenericAlias(list, _annotation_of(chain.from_iterable(instances))))
        elif cls is tuple:
            members.append(GenericAlias(tuple, (_annotation_of(chain.from_iterable(instances)), ...)))
        elif cls is dict:
            keys = chain.from_iterable(instances)
            items = chain.from_iterable(map(dict.values, instances))
            members.append(GenericAlias(dict, (_annotation_of(keys), _annotation_of(items))))
        else:
            members.append(cls)
    return reduce(or_, members) if members else Any


class NotificationType:
    """Decodes the values for a wait of the flow that ``flow`` describes. Raises DeclarationError if ``annotation`` is
    no type that JSON can have."""

    def __init__(self, annotation: Any, flow: str) -> None:
        self.annotation = annotation
        self.name = name_of(annotation)
        try:
            self._type = ANY if annotation in (Any, object) else ValueType(annotation)
        except DeclarationError as error:
            raise DeclarationError(f"{flow} cannot wait for a value of the type {self.name}: {error}") from error

    def decode(self, body: bytes, note_text: str) -> Any:
        """Returns the value, whose sets iterate alike in every replay. Raises BadBody if it does not fit the type,
        or would arrive as another class."""
        plain_value = self._type.decode(body, "")
        if not note_text:
            return plain_value
        note = msgspec.json.decode(note_text, type=_Note)
        if note.problem:
            return self._recognize(body, note)
        # The note of a lone datetime is a shape, which only a value without an annotation is given.
        value_type = ANY if isinstance(plain_value, datetime) else self._type
        value = value_type.decode(body, note.shape)
        is_converted = self._type is not ANY and not isinstance(value, type(plain_value))
        return plain_value if is_converted else value

    def _recognize(self, body: bytes, note: _Note) -> Any:
        problem = parse_problem(note.problem)
        with suppress(BadBody):
            value = self._type.decode(body, note.shape)
            if fingerprint(value) == problem.fingerprint:
                return value
        try:
            return recognize(self._type, body, problem)
        except BadBody:
            raise BadBody(
                f"the {note.class_name} that was sent would arrive as something else. Give wait_for a type that "
                "names its classes, or send plain data"
            ) from None
