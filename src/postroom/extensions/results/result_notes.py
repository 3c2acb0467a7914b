"""The note in the ``source`` of a kept result: why the result cannot be read, or else the classes that it needs.

The row has no column for a shape. Recorded classes follow ``NOT_KEPT`` as a problem does, so that an older release
never reads the result as a wrong class. Release 0.7 recognizes it by the name of its class and its fingerprint.
"""

from typing import Any, Final

from postroom.base.wire.recorded_classes import records_classes
from postroom.base.wire.round_trip.fingerprint import fingerprint
from postroom.base.wire.values import FINGERPRINT, StoredValue

from .states import NOT_KEPT

_HAS_CLASSES: Final = "a newer release has recorded the classes of this "


def write_note(stored: StoredValue, value: Any) -> str:
    """Returns the ``source`` for a result. It is empty if the annotation alone reads the JSON."""
    if stored.problem:
        return NOT_KEPT + stored.problem
    if not records_classes(stored.shape):
        return ""
    return f"{NOT_KEPT}{_HAS_CLASSES}{type(value).__name__} {FINGERPRINT}{fingerprint(value)})\n{stored.shape}"


def read_note(source: str, body: bytes) -> StoredValue:
    """Returns a result with the shape or the problem that its ``source`` has."""
    if source.startswith(NOT_KEPT + _HAS_CLASSES):
        return StoredValue(body, shape=source.partition("\n")[2])
    if source.startswith(NOT_KEPT):
        return StoredValue(body, problem=source.removeprefix(NOT_KEPT))
    return StoredValue(body)
