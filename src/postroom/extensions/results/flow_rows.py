"""The rows of flows: their states, their checkpoints and their notifications."""

import time
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Final

from msgspec import Struct, structs

from postroom.base.databases.results_thread import ResultsThread
from postroom.extend import Broker, ResultsTable

from .results import (
    COLUMNS,
    DELETE_WHERE,
    END_OF_TIME,
    HAS_VERSION,
    IS_OWN,
    NO_OUTPUT,
    OF_EVENT,
    OWN,
    READ,
    VERSION_TOLERANCE,
    WRITE,
    ResultRow,
    Results,
    decode_row,
    find_results,
    make_placeholders,
    plain_values,
    require_results,
    split_ids,
)
from .states import NOT_ENDED, FlowState, StepState

IDS_PER_PAGE: Final = 5000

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
_ITEM_ROWS: Final = f"SELECT {COLUMNS} FROM results WHERE {OF_EVENT} AND step = %s AND item > 0"  # noqa: S608
_LAST_ITEM: Final = f"""
SELECT MAX(item), MAX(CASE WHEN source = %s OR substr(source, 1, %s) = %s THEN 1 ELSE 0 END)
FROM results WHERE {OF_EVENT} AND step = %s
"""  # noqa: S608
_LAST_ITEMS: Final = f"SELECT step, MAX(item) FROM results WHERE {OF_EVENT} AND step IN ({{}}) GROUP BY step"  # noqa: S608
_COUNT_ITEMS: Final = f"""
SELECT COUNT(*), COUNT(CASE WHEN state = {StepState.FAILED:d} THEN 1 END)
FROM results WHERE {OF_EVENT} AND step = %s AND item > 0
"""  # noqa: S608
_LATEST_STEPS: Final = f"""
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
_UNFINISHED_AFTER: Final = f"""
SELECT event FROM results WHERE queue = %s AND step = '' AND state IN {_NOT_ENDED} AND event > %s
ORDER BY event LIMIT {IDS_PER_PAGE}
"""  # noqa: S608
_UNFINISHED_WITH_PREFIX: Final = f"""
SELECT event FROM results WHERE queue = %s AND step = '' AND state IN {_NOT_ENDED} AND substr(event, 1, %s) = %s
LIMIT %s
"""  # noqa: S608
_STATES: Final = f"SELECT event, state FROM results WHERE queue = %s AND event IN ({{}}) AND {IS_OWN}"  # noqa: S608
_LIVE: Final = f"""
SELECT event FROM results WHERE queue = %s AND step = '' AND substr(event, 1, %s) = %s
AND state IN ({FlowState.WAITING:d}, {FlowState.RUNNING:d}, {FlowState.SLEEPING:d})
"""  # noqa: S608
# MySQL does not delete from a table that it selects from, unless another SELECT is around that.
_IF_VERSION: Final = f"""
AND EXISTS (SELECT 1 FROM (SELECT at FROM results WHERE {OWN} LIMIT 1) AS flow WHERE {HAS_VERSION})
"""  # noqa: S608
_FORGET_ITEMS_IF_VERSION: Final = f"{DELETE_WHERE} step = %s AND item <= %s {_IF_VERSION}"
_FORGET_STEPS_IF_VERSION: Final = f"""
{DELETE_WHERE} step <> '' AND {NO_OUTPUT} AND NOT (at > %s AND (substr(step, 1, 1) = %s OR step = %s)) {_IF_VERSION}
"""
_FORGET_FLOWS: Final = """
DELETE FROM results WHERE queue = %s AND event IN (
    SELECT event FROM (SELECT event FROM results WHERE queue = %s AND step = '' AND state = %s) AS flows)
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
        return bool(self.table(_ADD_IF_VERSION, self._step_values(event, version, row), WRITE))

    async def add_step_async(self, table: ResultsThread, event: str, version: float, row: ResultRow) -> bool:
        """Inserts a checkpoint like ``add_step``, into a broker's own table. It uses no thread and no retries."""
        return bool(await table.call_async(_ADD_IF_VERSION, self._step_values(event, version, row), changes=WRITE))

    def _step_values(self, event: str, version: float, row: ResultRow) -> tuple[object, ...]:
        key = self._queue, event
        return plain_values((*key, *structs.astuple(row), *key, version))

    def change_step(self, event: str, step: str, old_state: int, new_state: StepState, body: bytes) -> bool:
        """Changes the state of a checkpoint. Returns False if it was not ``old_state``."""
        return bool(self._change(_CHANGE_STEP, new_state, body, self._queue, event, step, old_state))

    def change_source(self, event: str, step: ResultRow, source: str) -> None:
        """Changes the source of a checkpoint, unless that or its state has changed meanwhile."""
        self._change(_CHANGE_SOURCE, source, self._queue, event, step.step, step.state, step.source)

    def keep_step_for(self, event: str, step: str, retention: float) -> bool:
        """Lets a step's rows expire after ``retention`` seconds. Returns False if it has none."""
        return bool(self._change(_SET_STEP_EXPIRY, time.time() + retention, self._queue, event, step))

    def latest_change(self, event: str) -> float:
        """Returns when the latest of an event's rows was written, in seconds since the epoch."""
        ((latest,),) = self._select(f"SELECT MAX(at) FROM results WHERE {OF_EVENT}", self._queue, event)  # noqa: S608
        return float(latest or 0.0)

    def items(self, event: str, step: str, first: int, limit: int) -> list[int]:
        """Returns the numbers of a step's stored items, from ``first`` on."""
        return [item for (item,) in self._select(_ITEMS, self._queue, event, step, first, limit)]

    def read_items(self, event: str, step: str) -> list[ResultRow]:
        """Returns the rows of a step's stored items."""
        return [decode_row(columns) for columns in self._select(_ITEM_ROWS, self._queue, event, step)]

    def last_item(self, event: str, step: str, source: str) -> tuple[int, bool]:
        """Returns the number of a step's last item, and whether this is the first line of any item's ``source``."""
        line = f"{source}\n"
        ((last_item, has_source),) = self._select(_LAST_ITEM, source, len(line), line, self._queue, event, step)
        return int(last_item or 0), bool(has_source)

    def last_items(self, event: str, steps: Sequence[str]) -> dict[str, int]:
        """Returns the number of the last item of each of these steps that has a row."""
        if not steps:
            return {}
        statement = _LAST_ITEMS.format(make_placeholders(steps))
        return dict(self._select(statement, self._queue, event, *steps))

    def count_items(self, event: str, step: str) -> tuple[int, int]:
        """Returns how many of a step's items have ended, and how many of these have failed."""
        ((ended, failed),) = self._select(_COUNT_ITEMS, self._queue, event, step)
        return int(ended), int(failed)

    def latest_steps(self, event: str, limit: int, max_bytes: int) -> list[ResultRow]:
        """Returns the most recent steps, oldest first and without their items. Results are cut to ``max_bytes``."""
        rows = self._select(_LATEST_STEPS, max_bytes, self._queue, event, limit)
        return [decode_row(columns) for columns in reversed(rows)]

    def first_items(self, event: str, step: str, limit: int, max_bytes: int) -> list[ResultRow]:
        """Returns a step's first items, the failed ones before the others. Results are cut to ``max_bytes``."""
        rows = self._select(_FIRST_ITEMS, max_bytes, self._queue, event, step, limit)
        return [decode_row(columns) for columns in rows]

    def items_by_state(self, event: str) -> list[ItemSummary]:
        """Returns a summary of the event's items for each step and state."""
        return [ItemSummary(*columns) for columns in self._select(_ITEMS_BY_STATE, self._queue, event)]

    def forget_named_steps(self, event: str, steps: Sequence[str], until: float = END_OF_TIME) -> None:
        """Deletes these steps with their items, except rows whose time is after ``until``."""
        for batch in split_ids(steps):
            statement = DELETE_WHERE + f"at <= %s AND step IN ({make_placeholders(batch)})"
            self._change(statement, self._queue, event, until + VERSION_TOLERANCE, *batch)

    def forget_items(self, event: str, step: str, last_item: int) -> None:
        """Deletes a step's items up to number ``last_item``."""
        self._change(DELETE_WHERE + "step = %s AND item <= %s", self._queue, event, step, last_item)

    def forget_items_if(self, event: str, version: float, step: str, last_item: int) -> None:
        """Does what ``forget_items`` does, unless the flow's row has another version."""
        key = self._queue, event
        self._change(_FORGET_ITEMS_IF_VERSION, *key, step, last_item, *key, version)

    def forget_steps_if(self, event: str, version: float, *, after: float, initial: str, step: str) -> None:
        """Does what ``forget_steps`` does, unless the flow's row has another version. Of the rows whose time is
        later than ``after``, it keeps those of ``step``, and of the steps that begin with the character
        ``initial``."""
        key = self._queue, event
        self._change(_FORGET_STEPS_IF_VERSION, *key, after, initial, step, *key, version)

    def forget_failed_items(self, event: str, step: str) -> None:
        self._change(
            DELETE_WHERE + "step = %s AND item > 0 AND state = %s", self._queue, event, step, StepState.FAILED
        )

    def flows(self, state: IntEnum, limit: int) -> list[tuple[str, ResultRow]]:
        """Returns the ids and rows of the flows in this state, starting with the one that entered it first."""
        rows = self._select(_FLOWS, self._queue, state, limit)
        return [(str(event), decode_row(columns)) for event, *columns in rows]

    def find_unfinished_ids(self, prefix: str, limit: int) -> list[str]:
        """Returns the ids that begin with ``prefix``, of flows that have not ended."""
        rows = self._select(_UNFINISHED_WITH_PREFIX, self._queue, len(prefix), prefix, limit)
        return [str(event) for (event,) in rows]

    def scan_unfinished_ids(self) -> Iterator[str]:
        """Yields the ids of all flows that have not ended, page by page."""
        last_id = ""
        while rows := self._select(_UNFINISHED_AFTER, self._queue, last_id):
            for (event,) in rows:
                last_id = str(event)
                yield last_id

    def read_states(self, flow_ids: Sequence[str]) -> dict[str, int]:
        """Returns the ``FlowState`` of each of these flows that has begun."""
        states: dict[str, int] = {}
        for batch in split_ids(flow_ids):
            rows = self._select(_STATES.format(make_placeholders(batch)), self._queue, *batch)
            states.update((str(flow_id), int(state)) for flow_id, state in rows)
        return states

    def live_flows(self, prefix: str) -> list[str]:
        """Returns the ids with this prefix of the flows that have begun, and have neither ended nor died."""
        return [str(flow_id) for (flow_id,) in self._select(_LIVE, self._queue, len(prefix), prefix)]

    def has_live_flow(self, prefix: str) -> bool:
        """Returns whether a flow whose id has this prefix has begun, and has neither ended nor died."""
        return bool(self._select(f"{_LIVE} LIMIT 1", self._queue, len(prefix), prefix))

    def forget_flows(self, *states: FlowState) -> int:
        """Deletes the flows in these states. Returns how many were waiting, and therefore had no event."""
        waiting_count = 0
        if FlowState.WAITING in states:
            counts = count_by_state(self.table, [self._queue], [FlowState.WAITING])
            waiting_count = counts.get(self._queue, {}).get(FlowState.WAITING, 0)
        for state in states:
            self._change(_FORGET_FLOWS, self._queue, self._queue, state)
        return waiting_count


def count_by_state(
    table: ResultsTable, queues: Sequence[str], states: Sequence[FlowState]
) -> dict[str, dict[int, int]]:
    """Returns the number of flows by queue and state."""
    counts: dict[str, dict[int, int]] = {}
    for batch in split_ids(queues):
        statement = _COUNTS.format(make_placeholders(batch), make_placeholders(states))
        for queue, state, count in table(statement, plain_values((*batch, *states)), READ):
            queue_counts = counts.setdefault(str(queue), {})
            queue_counts[int(state)] = int(count)
    return counts


def find_flow_rows(broker: Broker, queue: str) -> FlowRows | None:
    """Returns the rows of a queue's flows, or None if neither the broker nor the application can store them."""
    rows = find_results(broker, queue)
    if rows is None:
        return None
    return FlowRows.of(rows)


def require_flow_rows(broker: Broker, queue: str) -> FlowRows:
    """Returns the rows of a queue's flows. Raises Unsupported if nothing can store them."""
    return FlowRows.of(require_results(broker, queue))
