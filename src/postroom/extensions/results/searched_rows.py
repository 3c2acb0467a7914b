"""Reads the table ``results`` of all queues, to find a value in rows of any kind."""

from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from postroom.base.text.matching import Value
from postroom.extend import ResultsTable

from .kinds import RowKind, classify_row
from .results import ResultRow
from .states import NOT_ENDED

PAGE_SIZE: Final = 500

_NEXT: Final = f"""
SELECT queue, event, step, item, state, source, body, at FROM results
WHERE (queue, event, step, item) > (%s, %s, %s, %s) ORDER BY queue, event, step, item LIMIT {PAGE_SIZE}
"""  # noqa: S608


class SearchedRow(Struct, frozen=True):
    """A row of ``results`` with the queue and the id of its event."""

    queue: str
    event: str
    row: ResultRow

    @property
    def kind(self) -> RowKind:
        return classify_row(self.queue, self.row)

    @property
    def is_unfinished_flow(self) -> bool:
        return self.row.state in NOT_ENDED and self.kind is RowKind.FLOW

    def contains(self, value: Value) -> bool:
        """Returns whether the event's id, the JSON in the body or the name of the step has the value."""
        if value.in_text(self.event) or value.in_json(self.row.body):
            return True
        return "@" in value.text and value.in_text(self.row.step)


def scan_rows(table: ResultsTable, queue: str = "") -> Iterator[SearchedRow]:
    """Yields the rows of one queue or of all, page by page, but no documents. An event's own row comes before those
    of its steps."""
    after: tuple[object, ...] = queue, "", "", -1
    while rows := table(_NEXT, after, False):
        after = tuple(rows[-1][:4])
        for name, event, step, item, state, source, body, at in rows:
            if queue and name != queue:
                return
            kept = SearchedRow(name, event, ResultRow(step, item, state, source, bytes(body), at))
            if kept.kind is not RowKind.DOCUMENT:
                yield kept
