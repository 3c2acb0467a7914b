"""Tells a validator that converts a value again and again from one that tidies it up, or sets it afresh.

A change compounds if another round trip changes the value further, and if the same JSON always gives the same change.
The first excludes a validator that strips text, and the second a timestamp or a random id.
"""

import math
from collections.abc import Callable, Sized
from typing import Any, Final

from msgspec.structs import replace

from postroom.base.wire.records import is_record

from .changes import ChangeKind, ValidatedOwner, ValueChange
from .comparison import compare

Reread = Callable[[Any, type], Any]
"""Writes a value as JSON, and reads that as the given class."""

REPETITIONS: Final = 20
"""How often a change must repeat before it is an error, so that a random choice between two values is none."""
ROUNDING_ERROR: Final = 1e-6
"""The relative difference that calculations with floats may leave, as when a vector is normalized again."""

_regenerated_fields: set[tuple[type, str]] = set()
"""The fields that are known to get a fresh value. Remembering them saves a round trip for every value."""


def mark_compounding(changes: list[ValueChange], reread: Reread) -> list[ValueChange]:
    """Returns the changes with the first one that compounds marked as such. One change of each field is examined."""
    examined_fields = set()
    for position, change in enumerate(changes):
        if change.kind is not ChangeKind.CONTENT or change.owner is None or change.field in examined_fields:
            continue
        examined_fields.add(change.field)
        if not _converges(change) and _compounds(change, change.owner, reread):
            marked_changes = list(changes)
            marked_changes[position] = replace(change, kind=ChangeKind.COMPOUNDING)
            return marked_changes
    return changes


def _compounds(change: ValueChange, owner: ValidatedOwner, reread: Reread) -> bool:
    """Returns whether another round trip changes the part further, and the first change is reproducible."""
    cls = type(owner.arriving)
    path = change.path[len(owner.path) :]
    if (cls, change.field) in _regenerated_fields:
        return False

    def find_differences(value: Any) -> list[ValueChange]:
        differences = compare(owner.arriving, reread(value, cls), owner.expected, is_validated=True)
        return [difference for difference in differences if difference.path == path]

    try:
        changes_further = not all(map(_converges, find_differences(owner.arriving)))
    except Exception:  # noqa: BLE001 - The validators refuse what they have made of the value.
        changes_further = True
    if not changes_further:
        return False
    # This comes last, so that it also notices a coarse clock that has ticked in between.
    try:
        is_regenerated = any(find_differences(owner.sent) for _ in range(REPETITIONS))
    except Exception:  # noqa: BLE001 - The class cannot be read outside its annotation, so there is no evidence.
        return False
    if is_regenerated and is_record(owner.arriving):
        _regenerated_fields.add((cls, change.field))
    return not is_regenerated


def _converges(change: ValueChange) -> bool:
    """Returns whether repeating this change cannot lead ever further away from the value."""
    if change.kind is not ChangeKind.CONTENT:
        return True
    if isinstance(change.sent, float) and isinstance(change.arriving, float):
        return math.isclose(change.sent, change.arriving, rel_tol=ROUNDING_ERROR)
    if isinstance(change.sent, Sized) and isinstance(change.arriving, Sized):
        return len(change.arriving) < len(change.sent)
    return False
