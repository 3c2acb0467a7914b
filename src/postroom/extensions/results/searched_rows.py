"""Reads the table ``results`` of all queues, to find a value in rows of any kind."""

from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from postroom.base.text.matching import Value
from postroom.extend import ResultsTable

from .kinds import RowKind, classify_row
from .results import OF_NAMESPACE, READ, ResultRow
from .states import NOT_ENDED

PAGE_SIZE: Final = 500

_NEXT_PAGE: Final = f"""
SELECT queue, event, step, item, state, source, body, at FROM results
WHERE (queue, event, step, item) > (%s, %s, %s, %s) {OF_NAMESPACE}
ORDER BY queue, event, step, item LIMIT {PAGE_SIZE}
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
        """Returns whether the event's id, or the JSON in the body, has the value. The name of the step is searched
        only for an email address."""
        if value.in_text(self.event) or value.in_json(self.row.body):
            return True
        return "@" in value.text and value.in_text(self.row.step)


def scan_rows(table: ResultsTable, queue: str = "") -> Iterator[SearchedRow]:
    """Yields the rows of one queue or of all, page by page, but no documents. An event's own row comes before those
    of its steps."""
    last_key: tuple[object, ...] = queue, "", "", -1
    while rows := table(_NEXT_PAGE, last_key, READ):
        for row_queue, event, step, item, state, source, body, at in rows:
            if queue and row_queue != queue:
                return
            last_key = row_queue, event, step, item
            row = SearchedRow(row_queue, event, ResultRow(step, item, state, source, bytes(body), at))
            if row.kind is not RowKind.DOCUMENT:
                yield row
