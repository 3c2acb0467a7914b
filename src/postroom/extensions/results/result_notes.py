"""Writes and reads the note in the column ``source`` of a kept result.

A note has either a *problem*, which says why the result cannot be read, or a *shape*, which records the types that
are needed to read it. Both begin with ``NOT_KEPT``. A parent flow reads either as a problem, and recognizes its
child's result by the name of its class and its fingerprint.
"""

from typing import Any, Final

from postroom.base.wire.problem_note import with_fingerprint
from postroom.base.wire.values import StoredValue

from .states import NOT_KEPT

_HAS_CLASSES: Final = "a newer release has recorded the classes of this "


def write_note(stored_value: StoredValue, value: Any) -> str:
    """Returns the ``source`` for a result. It is empty if the annotation alone reads the JSON."""
    if stored_value.problem:
        return NOT_KEPT + stored_value.problem
    if not stored_value.shape:
        return ""
    description = with_fingerprint(type(value).__name__, value)
    return f"{NOT_KEPT}{_HAS_CLASSES}{description}\n{stored_value.shape}"


def describe_problem(stored_value: StoredValue) -> str:
    """Tells users what has become of a result that has a problem."""
    if stored_value.body == b"null":
        return NOT_KEPT + stored_value.problem
    return f"its result was kept only as JSON: {stored_value.problem}"


def read_note(source: str, body: bytes) -> StoredValue:
    """Returns a result with the shape or the problem that its ``source`` has."""
    if source.startswith(NOT_KEPT + _HAS_CLASSES):
        _, _, shape = source.partition("\n")
        return StoredValue(body, shape=shape)
    if source.startswith(NOT_KEPT):
        return StoredValue(body, problem=source.removeprefix(NOT_KEPT))
    return StoredValue(body)
