"""Reads and writes the table ``results``. It is in the broker, or with RabbitMQ in the application's database."""

import time
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Any, Final

from msgspec import Struct, structs

from postroom.base.databases.results_thread import ResultsThread
from postroom.errors import HOW_TO_GIVE, Unsupported
from postroom.extend import Broker, ResultsTable, broker, current

from .states import NOT_ENDED, FlowState, ResultState, StepState

DEFAULT_RETENTION: Final = 7 * 86400.0
"""Seconds for which the result of a flow is kept by default."""
MAX_RETENTION: Final = 400 * 86400.0
"""Seconds after which an inactive flow is deleted. This exceeds the longest sleep, which is a year."""

MAX_IDS_PER_STATEMENT: Final = 500

OUTPUT: Final = "!|"
"""Begins the ``step`` of the rows of an event's output, which are no checkpoints."""

_NO_OUTPUT: Final = f"substr(step, 1, {len(OUTPUT)}) <> '{OUTPUT}'"
_NOT_ENDED: Final = tuple(map(int, NOT_ENDED))
_COLUMNS: Final = "step, item, state, source, body, at"
_EVENT: Final = "queue = %s AND event = %s"
# With ``step = ''``, PostgreSQL may choose the partial index of flows, and read all flows of the queue to find one.
IS_OWN: Final = "step <= '' AND item = 0"
_OWN: Final = f"{_EVENT} AND {IS_OWN}"
_ADD: Final = f"""
INSERT INTO results (queue, event, expires, {_COLUMNS}) VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s)
ON CONFLICT DO NOTHING
"""  # noqa: S608
_FIRST: Final = "SELECT event FROM results WHERE queue = %s AND event > %s ORDER BY event LIMIT 1"
_WITH_END: Final = f"SELECT expires, {_COLUMNS} FROM results WHERE {_EVENT} ORDER BY step, item"  # noqa: S608
ADD_IF: Final = f"""
INSERT INTO results (queue, event, {_COLUMNS}) SELECT %s, %s, %s, %s, %s, %s, %s, %s
WHERE EXISTS (SELECT 1 FROM results WHERE {_EVENT} AND {{}}) ON CONFLICT DO NOTHING
"""  # noqa: S608
# A version is a time in milliseconds. It is compared with a tolerance, because a server may round what it sends.
_TOLERANCE: Final = 0.0004
_VERSION: Final = f"abs(at - %s) < {_TOLERANCE}"
_ADD_IF_VERSION: Final = ADD_IF.format(f"{IS_OWN} AND {_VERSION}")
_CHANGE_STEP: Final = f"""
UPDATE results SET state = %s, body = %s WHERE {_EVENT} AND step = %s AND item = 0 AND state = %s
"""  # noqa: S608
_DELETE: Final = f"DELETE FROM results WHERE {_EVENT} AND "  # noqa: S608
_ALL: Final = f"SELECT {_COLUMNS} FROM results WHERE {_EVENT} AND {_NO_OUTPUT}"  # noqa: S608
_ONE: Final = f"SELECT {_COLUMNS} FROM results WHERE {_EVENT} AND step = %s AND item = %s"  # noqa: S608
_OWN_ROW: Final = f"SELECT {_COLUMNS} FROM results WHERE {_OWN}"  # noqa: S608
_ITEMS: Final = f"SELECT item FROM results WHERE {_EVENT} AND step = %s AND item >= %s ORDER BY item LIMIT %s"  # noqa: S608
_LAST_ITEM: Final = f"""
SELECT MAX(item), MAX(CASE WHEN source = %s THEN 1 ELSE 0 END) FROM results WHERE {_EVENT} AND step = %s
"""  # noqa: S608
_LAST_ITEMS: Final = f"SELECT step, MAX(item) FROM results WHERE {_EVENT} AND step IN ({{}}) GROUP BY step"  # noqa: S608
_COUNT_ITEMS: Final = f"SELECT COUNT(*) FROM results WHERE {_EVENT} AND step = %s AND item > 0"  # noqa: S608
_LATEST: Final = f"""
SELECT step, item, state, source, CASE WHEN state = {StepState.DONE:d} THEN substr(body, 1, %s) ELSE body END, at
FROM results WHERE {_EVENT} AND step <> '' AND substr(step, 1, 1) <> '!' AND item = 0 ORDER BY at DESC LIMIT %s
"""  # noqa: S608
_FIRST_ITEMS: Final = f"""
SELECT step, item, state, source, CASE WHEN state = {StepState.DONE:d} THEN substr(body, 1, %s) ELSE body END, at
FROM results WHERE {_EVENT} AND step = %s AND item > 0 ORDER BY state DESC, item LIMIT %s
"""  # noqa: S608
_ITEMS_BY_STATE: Final = f"""
SELECT step, state, COUNT(*), MIN(item), MAX(at) FROM results WHERE {_EVENT} AND item > 0 AND {_NO_OUTPUT}
GROUP BY step, state
"""  # noqa: S608
_SET_OWN: Final = f"""
UPDATE results SET state = %s, source = %s, body = %s, at = %s, expires = %s WHERE {_OWN}
"""  # noqa: S608
_SET_EXPIRY: Final = f"UPDATE results SET expires = %s WHERE {_OWN}"  # noqa: S608
_SET_STEP_EXPIRY: Final = f"UPDATE results SET expires = %s WHERE {_EVENT} AND step = %s"  # noqa: S608
_SET_IF_OLDER: Final = f"{_SET_OWN} AND at <= %s"
_SWAP_OWN: Final = f"{_SET_OWN} AND {_VERSION} AND source = %s"
_FLOWS: Final = f"""
SELECT event, {_COLUMNS} FROM results WHERE queue = %s AND step = '' AND state = %s ORDER BY at LIMIT %s
"""  # noqa: S608
_COUNTS: Final = """
SELECT queue, state, COUNT(*) FROM results WHERE step = '' AND queue IN ({}) AND state IN ({}) GROUP BY queue, state
"""
_BEGINNING: Final = f"""
SELECT event FROM results WHERE queue = %s AND step = '' AND state IN {_NOT_ENDED} AND substr(event, 1, %s) = %s
LIMIT %s
"""  # noqa: S608
_LIVE: Final = f"""
SELECT 1 FROM results WHERE queue = %s AND step = '' AND substr(event, 1, %s) = %s
AND state IN ({FlowState.WAITING:d}, {FlowState.RUNNING:d}, {FlowState.SLEEPING:d}) LIMIT 1
"""  # noqa: S608
# MySQL does not delete from a table that it selects from, unless another SELECT is around that.
_FORGET_FLOWS: Final = """
DELETE FROM results WHERE queue = %s AND event IN (
    SELECT event FROM (SELECT event FROM results WHERE queue = %s AND step = '' AND state = %s) AS its)
"""
_FORGET_DEAD: Final = f"""
DELETE FROM results WHERE queue = %s AND event IN (
    SELECT event FROM (
        SELECT event FROM results WHERE queue = %s AND step = '' AND event IN ({{}})
        AND state IN ({FlowState.DEAD:d}, {ResultState.BURIED:d})
    ) AS its)
"""  # noqa: S608


class Row(Struct, frozen=True):
    """An event's own row, in which ``step`` is empty and ``item`` is 0, or the row of one of its steps.

    ``state`` and the JSON in ``body`` are described in ``states``. ``at`` is in seconds since the epoch. ``source``
    is the fingerprint of a step's call, the id of a notification's event, or the token of the event that runs a
    flow.
    """

    step: str
    item: int
    state: int
    source: str
    body: bytes
    at: float


class Items(Struct, frozen=True):
    """A summary of a step's items that have the same state. ``number`` counts them, ``first`` is the lowest item, and
    ``latest`` is when the last one was stored, in seconds since the epoch."""

    step: str
    state: int
    number: int
    first: int
    latest: float


class Results:
    """Reads and writes the rows of a queue's events. Any thread may use it. Raises BrokerError, and what the
    application's database raises."""

    def __init__(self, table: ResultsTable, queue: str) -> None:
        self.table = table
        self._queue = queue

    def rows_of(self, event: str) -> list[Row]:
        """Returns all rows of an event but its output, as they were at one moment."""
        return [_row(columns) for columns in self._rows(_ALL, self._queue, event)]

    def steps_of(self, event: str) -> list[Row]:
        """Returns all rows of an event but its own."""
        return [row for row in self.rows_of(event) if row.step]

    def one(self, event: str, step: str = "", item: int = 0) -> Row | None:
        """Returns the row of a step's item, or by default the event's own row."""
        key = self._queue, event
        found = self._rows(_ONE, *key, step, item) if step else self._rows(_OWN_ROW, *key)
        return _row(found[0]) if found else None

    def add(
        self, event: str, step: str, item: int, state: int, source: str, body: bytes, kept: float | None = None
    ) -> bool:
        """Inserts a row that expires after ``kept`` seconds. Returns False if it exists already."""
        now = time.time()
        expires = None if kept is None else now + kept
        return bool(self._change(_ADD, self._queue, event, expires, step, item, state, source, body, now))

    def add_step(self, event: str, version: float, row: Row) -> bool:
        """Inserts a checkpoint. Returns False if it exists already, or if the flow's row has another version."""
        return bool(self.table(_ADD_IF_VERSION, self._step_values(event, version, row), True))

    async def add_step_async(self, table: ResultsThread, event: str, version: float, row: Row) -> bool:
        """Does what ``add_step`` does, in a broker's own table and without a thread. It is not retried."""
        return bool(await table.call_async(_ADD_IF_VERSION, self._step_values(event, version, row), True))

    def _step_values(self, event: str, version: float, row: Row) -> tuple[object, ...]:
        key = self._queue, event
        return _plain((*key, *structs.astuple(row), *key, version))

    def change_step(self, event: str, step: str, before: int, after: StepState, body: bytes) -> bool:
        """Changes the state of a checkpoint. Returns False if it was not ``before``."""
        return bool(self._change(_CHANGE_STEP, after, body, self._queue, event, step, before))

    def keep_step_for(self, event: str, step: str, kept: float) -> bool:
        """Lets a step's rows expire after ``kept`` seconds. Returns False if it has none."""
        return bool(self._change(_SET_STEP_EXPIRY, time.time() + kept, self._queue, event, step))

    def latest_change(self, event: str) -> float:
        """Returns when the latest of an event's rows was written, in seconds since the epoch."""
        ((latest,),) = self._rows(f"SELECT MAX(at) FROM results WHERE {_EVENT}", self._queue, event)  # noqa: S608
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

    def latest_steps(self, event: str, limit: int, max_bytes: int) -> list[Row]:
        """Returns the most recent steps, oldest first and without their items. Results are cut to ``max_bytes``."""
        return [_row(columns) for columns in self._rows(_LATEST, max_bytes, self._queue, event, limit)][::-1]

    def first_items(self, event: str, step: str, limit: int, max_bytes: int) -> list[Row]:
        """Returns a step's first items, the failed ones before the others. Results are cut to ``max_bytes``."""
        return [_row(columns) for columns in self._rows(_FIRST_ITEMS, max_bytes, self._queue, event, step, limit)]

    def items_by_state(self, event: str) -> list[Items]:
        """Returns a summary of the event's items for each step and state."""
        return [Items(*columns) for columns in self._rows(_ITEMS_BY_STATE, self._queue, event)]

    def forget_steps(self, event: str, prefix: str = "") -> None:
        """Deletes the rows of all steps, or of those whose names begin with ``prefix``. The event's own row and its
        output stay."""
        condition = f"step <> '' AND {_NO_OUTPUT} AND substr(step, 1, %s) = %s"
        self._change(_DELETE + condition, self._queue, event, len(prefix), prefix)

    def forget_named(self, event: str, steps: Sequence[str], until: float = 1e18) -> None:
        """Deletes these steps with their items, except rows whose time is after ``until``."""
        for first in range(0, len(steps), MAX_IDS_PER_STATEMENT):
            some = steps[first : first + MAX_IDS_PER_STATEMENT]
            marks = ", ".join(["%s"] * len(some))
            self._change(_DELETE + f"at <= %s AND step IN ({marks})", self._queue, event, until + _TOLERANCE, *some)

    def forget_items(self, event: str, step: str, last: int) -> None:
        """Deletes a step's items up to number ``last``."""
        self._change(_DELETE + "step = %s AND item <= %s", self._queue, event, step, last)

    def forget_failed_items(self, event: str, step: str) -> None:
        self._change(_DELETE + "step = %s AND item > 0 AND state = %s", self._queue, event, step, StepState.FAILED)

    # The event's own row

    def set_own(
        self, event: str, state: FlowState | ResultState, source: str, body: bytes, kept: float = MAX_RETENTION
    ) -> None:
        """Writes the event's own row. All rows of the event expire after ``kept`` seconds."""
        if not self.add(event, "", 0, state, source, body, kept):  # Few events have a row already.
            self._write_own(_SET_OWN, event, state, source, body, kept)

    def swap_own(self, event: str, before: tuple[float, str] | None, row: Row, kept: float) -> bool:
        """Writes a flow's row if its time and source are those in ``before``, or if that is None and there is no row.
        Returns whether it did."""
        expires = time.time() + kept
        if before is None:
            return bool(self._change(_ADD, self._queue, event, expires, *structs.astuple(row)))
        values = row.state, row.source, row.body, row.at, expires
        return bool(self._change(_SWAP_OWN, *values, self._queue, event, *before))

    def keep_for(self, event: str, kept: float) -> None:
        """Lets all rows of an event expire after ``kept`` seconds."""
        self._change(_SET_EXPIRY, time.time() + kept, self._queue, event)

    def set_buried(self, event: str, reason: bytes, died: float, kept: float) -> None:
        """Stores why an event was buried at the time ``died``, unless it has been requeued and has a newer result."""
        self._write_own(_SET_IF_OLDER, event, ResultState.BURIED, "", reason, kept, died)

    def set_discarded(self, event: str, source: str, reason: bytes, replaces_until: float, kept: float) -> None:
        """Stores why an event was discarded, unless its id has an outcome from after ``replaces_until``."""
        self._write_own(_SET_IF_OLDER, event, ResultState.BURIED, source, reason, kept, replaces_until)

    def _write_own(
        self, statement: str, event: str, state: IntEnum, source: str, body: bytes, kept: float, *more: object
    ) -> None:
        now = time.time()
        if not self._change(statement, state, source, body, now, now + kept, self._queue, event, *more):
            self.add(event, "", 0, state, source, body, kept)

    # Many events

    def has_any(self) -> bool:
        return bool(self._rows("SELECT 1 FROM results WHERE queue = %s LIMIT 1", self._queue))

    def flows(self, state: IntEnum, limit: int) -> list[tuple[str, Row]]:
        """Returns the ids and rows of the flows in this state, starting with the one that entered it first."""
        found = self._rows(_FLOWS, self._queue, state, limit)
        return [(str(event), _row(columns)) for event, *columns in found]

    def beginning_with(self, text: str, limit: int) -> list[str]:
        """Returns the ids that begin with ``text``, of flows that have not ended."""
        found = self._rows(_BEGINNING, self._queue, len(text), text, limit)
        return [str(event) for (event,) in found]

    def has_live_flow(self, prefix: str) -> bool:
        """Returns whether a flow whose id has this prefix has begun, and has neither ended nor died."""
        return bool(self._rows(_LIVE, self._queue, len(prefix), prefix))

    def copy_to(self, other: "Results") -> Iterator[str]:
        """Copies the queue's rows to another table, and yields the ids of their events. Existing rows are kept."""
        event = ""
        while found := self._rows(_FIRST, self._queue, event):
            event = str(found[0][0])
            for expires, *columns in self._rows(_WITH_END, self._queue, event):
                other._change(_ADD, self._queue, event, expires, *structs.astuple(_row(columns)))
            yield event

    def forget(self, event: str) -> None:
        """Deletes all rows of an event."""
        self._change(_DELETE + "item >= 0", self._queue, event)

    def forget_dead(self, events: Sequence[str]) -> None:
        """Deletes all rows of each given event that is still dead or buried. Another event may have resumed a flow,
        or have stored a result, since its dead letter was made."""
        for first in range(0, len(events), MAX_IDS_PER_STATEMENT):
            some = events[first : first + MAX_IDS_PER_STATEMENT]
            self._change(_FORGET_DEAD.format(", ".join(["%s"] * len(some))), self._queue, self._queue, *some)

    def forget_flows(self, *states: FlowState) -> int:
        """Deletes the flows in these states. Returns how many were waiting, and therefore had no event."""
        found = counts(self.table, [self._queue], [FlowState.WAITING]) if FlowState.WAITING in states else {}
        for state in states:
            self._change(_FORGET_FLOWS, self._queue, self._queue, state)
        return found.get(self._queue, {}).get(FlowState.WAITING, 0)

    def _rows(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        return list(self.table(statement, _plain(values), False))

    def _change(self, statement: str, *values: object) -> int:
        return int(self.table(statement, _plain(values), True))


def counts(table: ResultsTable, queues: Sequence[str], states: Sequence[FlowState]) -> dict[str, dict[int, int]]:
    """Returns the number of flows by queue and state."""
    found: dict[str, dict[int, int]] = {}
    for first in range(0, len(queues), MAX_IDS_PER_STATEMENT):
        some = queues[first : first + MAX_IDS_PER_STATEMENT]
        marks = (", ".join(["%s"] * len(each)) for each in (some, states))
        for queue, state, number in table(_COUNTS.format(*marks), _plain((*some, *states)), False):
            found.setdefault(str(queue), {})[int(state)] = int(number)
    return found


def _plain(values: Sequence[object]) -> tuple[object, ...]:
    """Replaces states by plain integers, because some drivers send an enum by its name."""
    return tuple(int(value) if isinstance(value, IntEnum) else value for value in values)


def _row(columns: Sequence[object]) -> Row:
    step, item, state, source, body, at = columns
    return Row(str(step), int(item), int(state), str(source), bytes(body), float(at))  # type: ignore[call-overload, arg-type]


def fenced(table: ResultsTable, epoch: str) -> ResultsTable:
    """Returns ``ResultsThread.fenced`` for a broker's own table. Other tables have no epochs."""
    return table.fenced(epoch) if isinstance(table, ResultsThread) else table


def results_beside(broker: Broker, queue: str) -> Results | None:
    """Returns a queue's rows in this broker, or else in the application's database. None if neither can store
    them."""
    table = broker.results
    if table is None and (database := current().database) is not None:
        table = database.results(None)
    return None if table is None else Results(table, queue)


def results_of(broker: Broker, queue: str) -> Results:
    """Returns ``results_beside``, and raises Unsupported instead of returning None."""
    found = results_beside(broker, queue)
    if found is None:
        raise Unsupported(
            "RabbitMQ cannot keep the results of jobs, so they need the application's database: "
            f"{HOW_TO_GIVE}, or use a broker on PostgreSQL or SQLite"
        )
    return found


def results(queue: str) -> Results:
    return results_of(broker(), queue)
