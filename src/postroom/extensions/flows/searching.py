"""Finds a value in the row of an unfinished flow, which stores the flow's event in an encoding of its own."""

import msgspec

from postroom.base.text.matching import Value
from postroom.base.wire.message import Message
from postroom.base.wire.searched_fields import in_message
from postroom.extensions.results.searched_rows import SearchedRow

from .record import stored_in


def starting_event(kept: SearchedRow) -> Message | None:
    """Returns the event that has started an unfinished flow, if this row stores it."""
    try:
        return stored_in(kept.row).record.event if kept.is_unfinished_flow else None
    except msgspec.DecodeError:
        return None


def in_kept(value: Value, kept: SearchedRow) -> bool:
    """Does what ``SearchedRow.contains`` does, but searches an unfinished flow by its start and its progress."""
    event = starting_event(kept)
    if event is None:
        return kept.contains(value)
    progress = stored_in(kept.row).record.progress
    if progress is not None and value.in_text(progress.text):
        return True
    return value.in_text(kept.event) or in_message(value, event)
