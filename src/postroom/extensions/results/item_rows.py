"""The statements that each item of a parallel step needs: one before it runs, and one round trip after it.

Items that run side by side send identical reads, of which a broker's ``ResultsThread`` executes only one.
"""

import time
from typing import Final

from postroom.base.databases.results_thread import ResultsThread
from postroom.base.wire.step_key import StepKey
from postroom.extend import ResultsTable

from .flow_rows import ADD_IF
from .results import IS_OWN
from .states import ENDED, StepState

ITEMS_PER_READ: Final = 64
MAX_REMEMBERED_STEPS: Final = 10_000

_STEP: Final = "queue = %s AND event = %s AND step = %s"
_IS_OPEN: Final = f"item = 0 AND state IN ({StepState.RESERVED:d}, {StepState.STARTED:d}) AND source LIKE %s"
_ADD_IF_OPEN: Final = ADD_IF.format(f"step = %s AND {_IS_OPEN}")
_ADD_IF_ALIVE: Final = ADD_IF.format(f"{IS_OWN} AND state NOT IN {tuple(map(int, ENDED))}")
_NEIGHBOURS: Final = f"""
SELECT item FROM results WHERE {_STEP} AND {_IS_OPEN}
UNION ALL SELECT item FROM results WHERE {_STEP} AND item > %s AND item <= %s
"""  # noqa: S608
# Finds the lowest item of the unbroken run that ends at a given item, and nothing if that item is missing. With NOT
# EXISTS instead of the scalar subquery, a planner could choose a join that compares every item with every other.
_START_OF_RUN: Final = f"""
SELECT (
    SELECT item FROM results its WHERE queue = top.queue AND event = top.event AND step = top.step
    AND item <= top.item AND (
        SELECT item FROM results WHERE queue = its.queue AND event = its.event AND step = its.step
        AND item = its.item - 1
    ) IS NULL ORDER BY item DESC LIMIT 1
) FROM results top WHERE {_STEP} AND item = %s
"""  # noqa: S608

_last_missing: dict[tuple[str, str, str, str], int] = {}
"""The highest item that was missing at the latest check, for the steps whose last item is stored. The next check
starts there, so items that finish late do not each read all the others."""


def is_complete(table: ResultsTable, queue: str, flow: str, step: str, count: int) -> bool:
    """Returns whether all ``count`` items of a step are stored."""
    return not _highest_missing(table(_START_OF_RUN, (queue, flow, step, count), False), count)


def _highest_missing(found: list[tuple[int]], top: int) -> int:
    return max(0, found[0][0] - 1) if found else top


class ItemRows:
    """Reads and writes the rows that concern one item. Its methods raise what the table raises."""

    def __init__(self, key: StepKey) -> None:
        self._key = key
        self._step = key.queue, key.flow, key.step
        self._instance = *self._step, key.seed
        self._top = min(key.count, _last_missing.get(self._instance, key.count))
        self._check = _START_OF_RUN, (*self._step, self._top)

    def is_awaited(self, table: ResultsTable) -> bool:
        """Returns whether ``add`` would insert the item. The key must have a seed."""
        return self._is_awaited(table(_NEIGHBOURS, self._neighbours(), False))

    async def is_awaited_async(self, table: ResultsThread) -> bool:
        return self._is_awaited(await table.call_async(_NEIGHBOURS, self._neighbours(), False))

    def _neighbours(self) -> tuple[object, ...]:
        below = (self._key.item - 1) // ITEMS_PER_READ * ITEMS_PER_READ
        return (*self._step, f"%{self._key.seed}%", *self._step, below, below + ITEMS_PER_READ)

    def _is_awaited(self, found: list[tuple[int]]) -> bool:
        return (0,) in found and (self._key.item,) not in found

    def add(self, table: ResultsTable, state: StepState, shape: str, body: bytes) -> tuple[bool, bool]:
        """Inserts the item's result, unless it has one or its step was given up. Returns whether it did, and whether
        the caller must try to wake the flow, because the step may be complete.

        The check follows the commit, or the last two items could each find the other one missing."""
        insert = self._insert(state, shape, body)
        if isinstance(table, ResultsThread):
            return self._outcome(*table.change_and_check(insert, self._check))
        return self._outcome(table(*insert, True), table(*self._check, False))

    async def add_async(self, table: ResultsThread, state: StepState, shape: str, body: bytes) -> tuple[bool, bool]:
        return self._outcome(*await table.change_and_check_async(self._insert(state, shape, body), self._check))

    def _insert(self, state: StepState, shape: str, body: bytes) -> tuple[str, tuple[object, ...]]:
        key = self._key
        values = *self._step, key.item, int(state), shape, body, time.time(), key.queue, key.flow
        return (_ADD_IF_OPEN, (*values, key.step, f"%{key.seed}%")) if key.seed else (_ADD_IF_ALIVE, values)

    def _outcome(self, added: int, found: list[tuple[int]] | None) -> tuple[bool, bool]:
        if found is None:  # another item of the same commit has the answer, and its event stays until it has acted
            return bool(added), False
        missing = _highest_missing(found, self._top)
        if not missing:
            _last_missing.pop(self._instance, None)
        elif missing < self._top:
            if len(_last_missing) >= MAX_REMEMBERED_STEPS:
                _last_missing.clear()
            _last_missing[self._instance] = missing
        return bool(added), not missing
