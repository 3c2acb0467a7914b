"""Checks whether an item of a parallel step must still run, and stores its result. Each takes one round trip.

Items that run side by side send identical reads, of which a broker's ``ResultsThread`` executes only one.
"""

import time
from typing import Final, NamedTuple

from postroom.base.databases.results_thread import ResultsThread
from postroom.base.wire.step_key import StepKey
from postroom.extend import ResultsTable

from .flow_rows import ADD_IF
from .results import IS_OWN, READ, WRITE
from .states import ENDED, StepState

ITEMS_PER_READ: Final = 64
MAX_REMEMBERED_STEPS: Final = 10_000

_STEP: Final = "queue = %s AND event = %s AND step = %s"
_IS_OPEN: Final = f"item = 0 AND state IN ({StepState.RESERVED:d}, {StepState.STARTED:d}) AND source LIKE %s"
_ADD_IF_OPEN: Final = ADD_IF.format(f"step = %s AND {_IS_OPEN}")
_ADD_IF_ALIVE: Final = ADD_IF.format(f"{IS_OWN} AND state NOT IN {tuple(map(int, ENDED))}")
# Selects 0 if the step is open, and the stored items in a range.
_NEIGHBOURS: Final = f"""
SELECT item FROM results WHERE {_STEP} AND {_IS_OPEN}
UNION ALL SELECT item FROM results WHERE {_STEP} AND item > %s AND item <= %s
"""  # noqa: S608
# Finds the lowest item of the unbroken run that ends at a given item, and nothing if that item is missing. With NOT
# EXISTS instead of the scalar subquery, a planner could choose a join that compares every item with every other.
_START_OF_RUN: Final = f"""
SELECT (
    SELECT item FROM results candidate WHERE queue = top.queue AND event = top.event AND step = top.step
    AND item <= top.item AND (
        SELECT item FROM results WHERE queue = candidate.queue AND event = candidate.event AND step = candidate.step
        AND item = candidate.item - 1
    ) IS NULL ORDER BY item DESC LIMIT 1
) FROM results top WHERE {_STEP} AND item = %s
"""  # noqa: S608

_last_missing_items: dict[tuple[str, str, str, str], int] = {}
"""The highest item that was missing at the latest check, for the steps whose last item is stored. The next check
starts there, so items that finish late do not each read all the others. A key is the queue, flow, step and seed."""


class ItemInsertion(NamedTuple):
    """The outcome of storing an item. If its step ``may_be_complete``, the caller must try to wake the flow."""

    is_added: bool
    may_be_complete: bool


def is_complete(table: ResultsTable, queue: str, flow: str, step: str, count: int) -> bool:
    """Returns whether all ``count`` items of a step are stored."""
    return not _find_highest_missing(table(_START_OF_RUN, (queue, flow, step, count), READ), count)


def _find_highest_missing(rows: list[tuple[int]], last_item: int) -> int:
    """Returns the highest missing item up to ``last_item``, given the rows of ``_START_OF_RUN``, or 0 if
    none is missing."""
    if not rows:
        return last_item
    ((start_of_run,),) = rows
    return max(0, start_of_run - 1)


class ItemRows:
    """Reads and writes the rows that concern one item. Its methods raise what the table raises."""

    def __init__(self, key: StepKey) -> None:
        self._key = key
        self._step_values = key.queue, key.flow, key.step
        self._cache_key = *self._step_values, key.seed
        self._last_item_to_check = min(key.count, _last_missing_items.get(self._cache_key, key.count))
        self._check = _START_OF_RUN, (*self._step_values, self._last_item_to_check)

    def is_awaited(self, table: ResultsTable) -> bool:
        """Returns whether ``add`` would insert the item. The key must have a seed."""
        return self._is_awaited(table(_NEIGHBOURS, self._neighbour_values(), READ))

    async def is_awaited_async(self, table: ResultsThread) -> bool:
        return self._is_awaited(await table.call_async(_NEIGHBOURS, self._neighbour_values(), changes=READ))

    def _neighbour_values(self) -> tuple[object, ...]:
        """Returns the values for ``_NEIGHBOURS``, which are the same for a whole block of items."""
        block_start = (self._key.item - 1) // ITEMS_PER_READ * ITEMS_PER_READ
        return (
            *self._step_values,
            f"%{self._key.seed}%",
            *self._step_values,
            block_start,
            block_start + ITEMS_PER_READ,
        )

    def _is_awaited(self, rows: list[tuple[int]]) -> bool:
        is_step_open = (0,) in rows
        is_item_stored = (self._key.item,) in rows
        return is_step_open and not is_item_stored

    def add(self, table: ResultsTable, state: StepState, shape: str, body: bytes) -> ItemInsertion:
        """Inserts the item's result, unless it has one or its step was given up. Then checks for missing items.

        The check follows the commit, or the last two items could each find the other one missing."""
        insert = self._make_insert(state, shape, body)
        if isinstance(table, ResultsThread):
            added_count, rows = table.change_and_check(insert, self._check)
        else:
            added_count = table(*insert, WRITE)
            rows = table(*self._check, READ)
        return self._record_check(added_count, rows)

    async def add_async(self, table: ResultsThread, state: StepState, shape: str, body: bytes) -> ItemInsertion:
        insert = self._make_insert(state, shape, body)
        added_count, rows = await table.change_and_check_async(insert, self._check)
        return self._record_check(added_count, rows)

    def _make_insert(self, state: StepState, shape: str, body: bytes) -> tuple[str, tuple[object, ...]]:
        key = self._key
        values = *self._step_values, key.item, int(state), shape, body, time.time(), key.queue, key.flow
        if key.seed:
            return _ADD_IF_OPEN, (*values, key.step, f"%{key.seed}%")
        return _ADD_IF_ALIVE, values

    def _record_check(self, added_count: int, rows: list[tuple[int]] | None) -> ItemInsertion:
        """Interprets the check after an insert, and remembers where the next check starts."""
        if rows is None:  # Another item of the same commit has the answer, and its event stays until it has acted.
            return ItemInsertion(is_added=bool(added_count), may_be_complete=False)
        missing_item = _find_highest_missing(rows, self._last_item_to_check)
        if not missing_item:
            _last_missing_items.pop(self._cache_key, None)
        elif missing_item < self._last_item_to_check:
            if len(_last_missing_items) >= MAX_REMEMBERED_STEPS:
                _last_missing_items.clear()
            _last_missing_items[self._cache_key] = missing_item
        return ItemInsertion(is_added=bool(added_count), may_be_complete=not missing_item)
