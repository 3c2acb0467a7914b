"""The rows of flows: their states, their checkpoints and their notifications."""

import time
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

from msgspec import Struct, structs

from postroom.base.databases.results_thread import ResultsThread
from postroom.extend import Broker, ResultsTable

from .results import (
    COLUMNS,
    DELETE_WHERE,
    HAS_VERSION,
    IS_OWN,
    MAX_IDS_PER_STATEMENT,
    NO_OUTPUT,
    OF_EVENT,
    VERSION_TOLERANCE,
    ResultRow,
    Results,
    decode_row,
    find_results,
    plain_values,
    require_results,
)
from .states import NOT_ENDED, FlowState, StepState

_NOT_ENDED: Final = tuple(map(int, NOT_ENDED))
ADD_IF: Final = f"""
INSERT INTO results (queue, event, {COLUMNS}) SELECT %s, %s, %s, %s, %s, %s, %s, %s
WHERE EXISTS (SELECT 1 FROM results WHERE {OF_EVENT} AND {{}}) ON CONFLICT DO NOTHING
"""  # noqa: S608
_ADD_IF_VERSION: Final = ADD_IF.format(f"{IS_OWN} AND {HAS_VERSION}")
_CHANGE_STEP: Final = f"""
UPDATE results SET state = %s, body = %s WHERE {OF_EVENT} AND step = %s AND item = 0 AND state = %s
"""  # noqa: S608
_CHANGE_SOURCE: Final = f"""
UPDATE results SET source = %s WHERE {OF_EVENT} AND step = %s AND item = 0 AND state = %s AND source = %s
"""  # noqa: S608
_ITEMS: Final = f"SELECT item FROM results WHERE {OF_EVENT} AND step = %s AND item >= %s ORDER BY item LIMIT %s"  # noqa: S608
_LAST_ITEM: Final = f"""
SELECT MAX(item), MAX(CASE WHEN source = %s THEN 1 ELSE 0 END) FROM results WHERE {OF_EVENT} AND step = %s
"""  # noqa: S608
_LAST_ITEMS: Final = f"SELECT step, MAX(item) FROM results WHERE {OF_EVENT} AND step IN ({{}}) GROUP BY step"  # noqa: S608
_COUNT_ITEMS: Final = f"SELECT COUNT(*) FROM results WHERE {OF_EVENT} AND step = %s AND item > 0"  # noqa: S608
_LATEST: Final = f"""
SELECT step, item, state, source, CASE WHEN state = {StepState.DONE:d} THEN substr(body, 1, %s) ELSE body END, at
FROM results WHERE {OF_EVENT} AND step <> '' AND substr(step, 1, 1) <> '!' AND item = 0 ORDER BY at DESC LIMIT %s
"""  # noqa: S608
_FIRST_ITEMS: Final = f"""
SELECT step, item, state, source, CASE WHEN state = {StepState.DONE:d} THEN substr(body, 1, %s) ELSE body END, at
FROM results WHERE {OF_EVENT} AND step = %s AND item > 0 ORDER BY state DESC, item LIMIT %s
"""  # noqa: S608
_ITEMS_BY_STATE: Final = f"""
SELECT step, state, COUNT(*), MIN(item), MAX(at) FROM results WHERE {OF_EVENT} AND item > 0 AND {NO_OUTPUT}
GROUP BY step, state
"""  # noqa: S608
_SET_STEP_EXPIRY: Final = f"UPDATE results SET expires = %s WHERE {OF_EVENT} AND step = %s"  # noqa: S608
_FLOWS: Final = f"""
SELECT event, {COLUMNS} FROM results WHERE queue = %s AND step = '' AND state = %s ORDER BY at LIMIT %s
"""  # noqa: S608
_COUNTS: Final = """
SELECT queue, state, COUNT(*) FROM results WHERE step = '' AND queue IN ({}) AND state IN ({}) GROUP BY queue, state
"""
_BEGINNING: Final = f"""
SELECT event FROM results WHERE queue = %s AND step = '' AND state IN {_NOT_ENDED} AND substr(event, 1, %s) = %s
LIMIT %s
"""  # noqa: S608
_STATES: Final = f"SELECT event, state FROM results WHERE queue = %s AND event IN ({{}}) AND {IS_OWN}"  # noqa: S608
_LIVE: Final = f"""
SELECT event FROM results WHERE queue = %s AND step = '' AND substr(event, 1, %s) = %s
AND state IN ({FlowState.WAITING:d}, {FlowState.RUNNING:d}, {FlowState.SLEEPING:d})
"""  # noqa: S608
# MySQL does not delete from a table that it selects from, unless another SELECT is around that.
_FORGET_FLOWS: Final = """
DELETE FROM results WHERE queue = %s AND event IN (
    SELECT event FROM (SELECT event FROM results WHERE queue = %s AND step = '' AND state = %s) AS its)
"""


class ItemSummary(Struct, frozen=True):
    """A summary of a step's items that have the same state. ``number`` counts them, ``first`` is the lowest item, and
    ``latest`` is when the last one was stored, in seconds since the epoch."""

    step: str
    state: int
    number: int
    first: int
    latest: float


class FlowRows(Results):
    """Reads and writes the rows of a queue's flows."""

    def add_step(self, event: str, version: float, row: ResultRow) -> bool:
        """Inserts a checkpoint. Returns False if it exists already, or if the flow's row has another version."""
        return bool(self.table(_ADD_IF_VERSION, self._step_values(event, version, row), True))

    async def add_step_async(self, table: ResultsThread, event: str, version: float, row: ResultRow) -> bool:
        """Does what ``add_step`` does, in a broker's own table and without a thread. It is not retried."""
        return bool(await table.call_async(_ADD_IF_VERSION, self._step_values(event, version, row), True))

    def _step_values(self, event: str, version: float, row: ResultRow) -> tuple[object, ...]:
        key = self._queue, event
        return plain_values((*key, *structs.astuple(row), *key, version))

    def change_step(self, event: str, step: str, before: int, after: StepState, body: bytes) -> bool:
        """Changes the state of a checkpoint. Returns False if it was not ``before``."""
        return bool(self._change(_CHANGE_STEP, after, body, self._queue, event, step, before))

    def change_source(self, event: str, step: ResultRow, source: str) -> None:
        """Changes the source of a checkpoint, unless that or its state has changed meanwhile."""
        self._change(_CHANGE_SOURCE, source, self._queue, event, step.step, step.state, step.source)

    def keep_step_for(self, event: str, step: str, retention: float) -> bool:
        """Lets a step's rows expire after ``retention`` seconds. Returns False if it has none."""
        return bool(self._change(_SET_STEP_EXPIRY, time.time() + retention, self._queue, event, step))

    def latest_change(self, event: str) -> float:
        """Returns when the latest of an event's rows was written, in seconds since the epoch."""
        ((latest,),) = self._rows(f"SELECT MAX(at) FROM results WHERE {OF_EVENT}", self._queue, event)  # noqa: S608
        return float(latest or 0.0)

    def items(self, event: str, step: str, first: int, limit: int) -> list[int]:
        """Returns the numbers of a step's stored items, from ``first`` on."""
        return [item for (item,) in self._rows(_ITEMS, self._queue, event, step, first, limit)]

    def last_item(self, event: str, step: str, source: str) -> tuple[int, bool]:
        """Returns the number of a step's last item, and whether any of its items has this ``source``."""
        ((last, found),) = self._rows(_LAST_ITEM, source, self._queue, event, step)
        return int(last or 0), bool(found)

    def last_items(self, event: str, steps: Sequence[str]) -> dict[str, int]:
        """Returns the number of the last item of each of these steps that has a row."""
        statement = _LAST_ITEMS.format(", ".join(["%s"] * len(steps)))
        return dict(self._rows(statement, self._queue, event, *steps)) if steps else {}

    def count_items(self, event: str, step: str) -> int:
        ((number,),) = self._rows(_COUNT_ITEMS, self._queue, event, step)
        return int(number)

    def latest_steps(self, event: str, limit: int, max_bytes: int) -> list[ResultRow]:
        """Returns the most recent steps, oldest first and without their items. Results are cut to ``max_bytes``."""
        return [decode_row(columns) for columns in self._rows(_LATEST, max_bytes, self._queue, event, limit)][::-1]

    def first_items(self, event: str, step: str, limit: int, max_bytes: int) -> list[ResultRow]:
        """Returns a step's first items, the failed ones before the others. Results are cut to ``max_bytes``."""
        return [
            decode_row(columns) for columns in self._rows(_FIRST_ITEMS, max_bytes, self._queue, event, step, limit)
        ]

    def items_by_state(self, event: str) -> list[ItemSummary]:
        """Returns a summary of the event's items for each step and state."""
        return [ItemSummary(*columns) for columns in self._rows(_ITEMS_BY_STATE, self._queue, event)]

    def forget_named(self, event: str, steps: Sequence[str], until: float = 1e18) -> None:
        """Deletes these steps with their items, except rows whose time is after ``until``."""
        for first in range(0, len(steps), MAX_IDS_PER_STATEMENT):
            some = steps[first : first + MAX_IDS_PER_STATEMENT]
            marks = ", ".join(["%s"] * len(some))
            self._change(
                DELETE_WHERE + f"at <= %s AND step IN ({marks})", self._queue, event, until + VERSION_TOLERANCE, *some
            )

    def forget_items(self, event: str, step: str, last: int) -> None:
        """Deletes a step's items up to number ``last``."""
        self._change(DELETE_WHERE + "step = %s AND item <= %s", self._queue, event, step, last)

    def forget_failed_items(self, event: str, step: str) -> None:
        self._change(
            DELETE_WHERE + "step = %s AND item > 0 AND state = %s", self._queue, event, step, StepState.FAILED
        )

    def flows(self, state: IntEnum, limit: int) -> list[tuple[str, ResultRow]]:
        """Returns the ids and rows of the flows in this state, starting with the one that entered it first."""
        found = self._rows(_FLOWS, self._queue, state, limit)
        return [(str(event), decode_row(columns)) for event, *columns in found]

    def beginning_with(self, text: str, limit: int) -> list[str]:
        """Returns the ids that begin with ``text``, of flows that have not ended."""
        found = self._rows(_BEGINNING, self._queue, len(text), text, limit)
        return [str(event) for (event,) in found]

    def states_of(self, flow_ids: Sequence[str]) -> dict[str, int]:
        """Returns the ``FlowState`` of each of these flows that has begun."""
        states: dict[str, int] = {}
        for first in range(0, len(flow_ids), MAX_IDS_PER_STATEMENT):
            some = flow_ids[first : first + MAX_IDS_PER_STATEMENT]
            rows = self._rows(_STATES.format(", ".join(["%s"] * len(some))), self._queue, *some)
            states.update((str(flow_id), int(state)) for flow_id, state in rows)
        return states

    def live_flows(self, prefix: str) -> list[str]:
        """Returns the ids with this prefix of the flows that have begun, and have neither ended nor died."""
        return [str(flow_id) for (flow_id,) in self._rows(_LIVE, self._queue, len(prefix), prefix)]

    def has_live_flow(self, prefix: str) -> bool:
        """Returns whether a flow whose id has this prefix has begun, and has neither ended nor died."""
        return bool(self._rows(f"{_LIVE} LIMIT 1", self._queue, len(prefix), prefix))

    def forget_flows(self, *states: FlowState) -> int:
        """Deletes the flows in these states. Returns how many were waiting, and therefore had no event."""
        found = count_by_state(self.table, [self._queue], [FlowState.WAITING]) if FlowState.WAITING in states else {}
        for state in states:
            self._change(_FORGET_FLOWS, self._queue, self._queue, state)
        return found.get(self._queue, {}).get(FlowState.WAITING, 0)


def count_by_state(
    table: ResultsTable, queues: Sequence[str], states: Sequence[FlowState]
) -> dict[str, dict[int, int]]:
    """Returns the number of flows by queue and state."""
    found: dict[str, dict[int, int]] = {}
    for first in range(0, len(queues), MAX_IDS_PER_STATEMENT):
        some = queues[first : first + MAX_IDS_PER_STATEMENT]
        marks = (", ".join(["%s"] * len(each)) for each in (some, states))
        for queue, state, number in table(_COUNTS.format(*marks), plain_values((*some, *states)), False):
            found.setdefault(str(queue), {})[int(state)] = int(number)
    return found


def find_flow_rows(broker: Broker, queue: str) -> FlowRows | None:
    """Returns the rows of a queue's flows, in the table that ``find_results`` finds."""
    rows = find_results(broker, queue)
    return None if rows is None else FlowRows.of(rows)


def require_flow_rows(broker: Broker, queue: str) -> FlowRows:
    """Returns ``find_flow_rows``, and raises Unsupported instead of returning None."""
    return FlowRows.of(require_results(broker, queue))
