"""Reads the table ``results`` of all queues, to find a value in results, checkpoints and the states of flows."""

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.text.matching import Value
from postroom.base.wire.message import Message
from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.base.wire.searched_fields import in_message
from postroom.base.wire.stream import STREAM_SUFFIX
from postroom.extend import ResultsTable
from postroom.extensions.results.results import Row
from postroom.extensions.results.states import NOT_ENDED

from .record import stored_in

PAGE_SIZE: Final = 500

_NEXT: Final = f"""
SELECT queue, event, step, item, state, source, body, at FROM results
WHERE (queue, event, step, item) > (%s, %s, %s, %s) ORDER BY queue, event, step, item LIMIT {PAGE_SIZE}
"""  # noqa: S608


class Kept(Struct, frozen=True):
    """A row of ``results`` with the queue and the id of its event."""

    queue: str
    event: str
    row: Row

    @property
    def is_unfinished_flow(self) -> bool:
        return not self.row.step and self.row.state in NOT_ENDED and self.queue != CELERY_RESULTS

    @property
    def message(self) -> Message | None:
        """The event that has started an unfinished flow, if it is stored."""
        try:
            return stored_in(self.row).record.event if self.is_unfinished_flow else None
        except msgspec.DecodeError:
            return None


def kept_rows(table: ResultsTable, queue: str = "") -> Iterator[Kept]:
    """Yields the rows of one queue or of all, page by page. An event's own row comes before those of its steps."""
    after: tuple[object, ...] = queue, "", "", -1
    while rows := table(_NEXT, after, False):
        after = tuple(rows[-1][:4])
        for name, event, step, item, state, source, body, at in rows:
            if queue and name != queue:
                return
            if not name.endswith(STREAM_SUFFIX):  # the audit log
                yield Kept(name, event, Row(step, item, state, source, bytes(body), at))


def in_kept(value: Value, kept: Kept) -> bool:
    """Returns whether a result, a checkpoint or the state of a flow has the value."""
    if value.in_text(kept.event):
        return True
    if not kept.is_unfinished_flow:
        return value.in_json(kept.row.body) or ("@" in value.text and value.in_text(kept.row.step))
    message = kept.message
    return in_message(value, message) if message else value.in_json(kept.row.body)
