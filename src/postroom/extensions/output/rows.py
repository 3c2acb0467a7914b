"""The rows of an event's output in the table ``results``. They expire, move and are erased with its result.

A *part* is what one job, one step or the function of a flow writes. Each row has a batch of one part's chunks, as a
JSON array, and its ``state`` counts them. Its ``source`` is the part and a token of the attempt. If a part starts
over, a row without chunks announces the new token, and the part's rows with any other token are void.

An item is only inserted after the one before it, so a reader that follows the numbers misses nothing.
"""

from typing import Any, Final

from msgspec import Struct

from postroom.base.databases.results_thread import ResultsThread
from postroom.extend import ResultsTable
from postroom.extensions.results.results import DEFAULT_RETENTION, OUTPUT, Results

PAGE_SIZE: Final = 100

_OF_EVENT: Final = f"FROM results WHERE queue = %s AND event = %s AND step = '{OUTPUT}'"
_LAST: Final = f"SELECT item {_OF_EVENT} ORDER BY item DESC LIMIT 1"
_PAGE: Final = f"SELECT item, source, state, body {_OF_EVENT} AND item >= %s ORDER BY item LIMIT {PAGE_SIZE}"
_RESTARTS: Final = f"SELECT item, source, state, body {_OF_EVENT} AND state = 0 ORDER BY item"
_OF_PART: Final = f"{_OF_EVENT} AND substr(source, 1, %s) = %s"


class Batch(Struct, frozen=True):
    item: int
    source: str
    count: int
    body: bytes

    @property
    def part(self) -> str:
        return self.source.partition(" ")[0]


class OutputRows:
    """Reads and writes the output of one event. Raises BrokerError."""

    def __init__(self, table: ResultsTable, queue: str, event_id: str) -> None:
        self.table = table
        self._key = queue, event_id
        self._results = Results(table, queue)
        self._event_id = event_id

    def page(self, first: int) -> list[Batch]:
        """Returns the next batches, from the item ``first`` on."""
        return _batches(self.table(_PAGE, (*self._key, first), False))

    async def page_async(self, first: int) -> list[Batch]:
        import asyncio

        if isinstance(self.table, ResultsThread):
            return _batches(await self.table.call_async(_PAGE, (*self._key, first), False))
        return await asyncio.to_thread(self.page, first)

    def restarts(self) -> list[Batch]:
        return _batches(self.table(_RESTARTS, self._key, False))

    def next_item(self) -> int:
        found = self.table(_LAST, self._key, False)
        return int(found[0][0]) + 1 if found else 1

    def add(self, batch: Batch) -> bool:
        """Inserts a batch. Returns False if another one has its number. It is idempotent."""
        row = self._event_id, OUTPUT, batch.item
        if self._results.add(*row, batch.count, batch.source, batch.body, DEFAULT_RETENTION):
            return True
        found = self._results.one(*row)
        return found is not None and (found.source, found.body) == (batch.source, batch.body)

    def begin(self, part: str) -> bool:
        """Notes that a part has output. Returns False if an earlier attempt has noted that."""
        return self._results.add(self._event_id, OUTPUT + part, 0, 0, "", b"null", DEFAULT_RETENTION)

    def count(self, part: str) -> int:
        """Returns the number of a part's chunks."""
        ((count,),) = self.table(f"SELECT SUM(state) {_OF_PART}", (*self._key, len(part), part), False)
        return int(count or 0)

    def forget(self, part: str, before: int) -> None:
        """Deletes a part's rows whose items are below ``before``."""
        self.table(f"DELETE {_OF_PART} AND item < %s", (*self._key, len(part), part, before), True)


def _batches(rows: Any) -> list[Batch]:
    return [Batch(int(item), str(source), int(count), bytes(body)) for item, source, count, body in rows]
