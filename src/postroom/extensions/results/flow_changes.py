"""Compares and swaps a flow's own row, together with the statements that belong to that change of its state.

Each change takes one commit. On a broker's own table it also takes one round trip, and concurrent flows share both.
"""

import time
from collections.abc import Sequence
from typing import Any, Final

from postroom.base.databases.results_thread import ResultsThread, Statement
from postroom.extend import ResultsTable

from .application_table import ApplicationTable
from .argument_hashes import ARGUMENTS
from .results import (
    ADD,
    COLUMNS,
    DELETE_WHERE,
    HAS_VERSION,
    MAX_RETENTION,
    NO_OUTPUT,
    OWN,
    READ,
    ROWS_WITHOUT_OUTPUT,
    SET_OWN,
    WRITE,
    ResultRow,
    decode_row,
)
from .states import FlowState

_SWAP_OWN: Final = f"{SET_OWN} AND {HAS_VERSION} AND source = %s"
_SET_ARGUMENTS: Final = f"""
INSERT INTO results (queue, event, expires, {COLUMNS}) VALUES (%s, %s, %s, '{ARGUMENTS}', 0, 0, %s, %s, %s)
ON CONFLICT (queue, event, step, item) DO UPDATE SET
source = excluded.source, body = excluded.body, at = excluded.at, expires = excluded.expires
"""  # noqa: S608
# MySQL does not delete from a table that it selects from, unless another SELECT is around that.
_FORGET_STEPS_IF_DONE: Final = f"""
{DELETE_WHERE} step > '' AND {NO_OUTPUT}
AND EXISTS (SELECT 1 FROM (SELECT state FROM results WHERE {OWN} LIMIT 1) AS flow WHERE state = {FlowState.DONE:d})
"""  # noqa: S608


class FlowChange:
    """The replacement of a flow's own row by ``row``, which expires after ``retention`` seconds. ``expected_version``
    has the time and the source of the stored row, or is None if there must be none.

    Call one of the methods to store it. They are idempotent, and raise what the table raises."""

    def __init__(
        self,
        table: ResultsTable,
        queue: str,
        flow: str,
        expected_version: tuple[float, str] | None,
        row: ResultRow,
        retention: float,
    ) -> None:
        self._table = table
        self._key = queue, flow
        self._state = row.state
        expires = time.time() + retention
        values = int(row.state), row.source, row.body, row.at
        self._swap: Statement
        if expected_version is None:
            self._swap = ADD, (queue, flow, expires, "", 0, *values)
        else:
            self._swap = _SWAP_OWN, (*values, expires, queue, flow, *expected_version)

    def store(self) -> bool:
        """Returns whether the row was written."""
        (changed_count,) = self._run_in_order([self._swap])
        return bool(changed_count)

    def store_and_read(self) -> tuple[bool, list[ResultRow]]:
        """Returns whether the row was written, and the flow's rows after the commit, without its output."""
        changed_count, rows = self._run_in_order([self._swap], (ROWS_WITHOUT_OUTPUT, self._key))
        return bool(changed_count), [decode_row(columns) for columns in rows]

    def store_end(self, hashes: str, tenant: bytes) -> bool:
        """Returns whether the row was written. Before it, this stores the hashes of the flow's arguments and what
        ``encode_tenant`` returns. After it, a flow that is done loses the rows of its steps."""
        now = time.time()
        changes = [(_SET_ARGUMENTS, (*self._key, now + MAX_RETENTION, hashes, tenant, now)), self._swap]
        if self._state == FlowState.DONE:
            changes.append((_FORGET_STEPS_IF_DONE, (*self._key, *self._key)))
        _, changed_count, *_ = self._run_in_order(changes)
        return bool(changed_count)

    def _run_in_order(self, changes: Sequence[Statement], read: Statement | None = None) -> list[Any]:
        """Does what ``ResultsThread.run_in_order`` does, on any table."""
        table = self._table
        if isinstance(table, ResultsThread):
            return table.run_in_order(changes, read)
        if isinstance(table, ApplicationTable) and len(changes) > 1:
            outcomes = table.change_together(changes)
        else:
            outcomes = [table(statement, values, WRITE) for statement, values in changes]
        if read is not None:
            outcomes.append(table(*read, READ))
        return outcomes
