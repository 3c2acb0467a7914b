"""Reads and writes the table ``results``. It is in the broker, or with RabbitMQ in the application's database."""

import time
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Any, Final, Self

from msgspec import Struct, structs

from postroom.base.databases.results_thread import ResultsThread
from postroom.errors import HOW_TO_GIVE, Unsupported
from postroom.extend import Broker, ResultsTable, broker, current

from .states import FlowState, ResultState

DEFAULT_RETENTION: Final = 7 * 86400.0
"""Seconds for which the result of a flow is kept by default."""
MAX_RETENTION: Final = 400 * 86400.0
"""Seconds after which an inactive flow is deleted. This exceeds the longest sleep, which is a year."""

# The last argument of a ``ResultsTable``. A read returns the rows, and a write returns how many it has changed.
READ: Final = False
WRITE: Final = True

MAX_IDS_PER_STATEMENT: Final = 500
END_OF_TIME: Final = 1e18
"""A time after that of every row. Unlike infinity, every database accepts it."""

OUTPUT: Final = "!|"
"""The prefix of the column ``step`` in the rows of an event's output. It tells them from checkpoints."""

NO_OUTPUT: Final = f"substr(step, 1, {len(OUTPUT)}) <> '{OUTPUT}'"
COLUMNS: Final = "step, item, state, source, body, at"
OF_EVENT: Final = "queue = %s AND event = %s"
OF_NAMESPACE: Final = "/* of this namespace */"
"""Ends a condition that spans queues. In the application's database, it leaves out the rows of other namespaces."""
# With ``step = ''``, PostgreSQL may choose the partial index of flows, and read all flows of the queue to find one.
IS_OWN: Final = "step <= '' AND item = 0"
OWN: Final = f"{OF_EVENT} AND {IS_OWN}"
ADD: Final = f"""
INSERT INTO results (queue, event, expires, {COLUMNS}) VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s)
ON CONFLICT DO NOTHING
"""  # noqa: S608
_NEXT_EVENT: Final = "SELECT event FROM results WHERE queue = %s AND event > %s ORDER BY event LIMIT 1"
_IDS_BETWEEN: Final = (
    f"SELECT event FROM results WHERE queue = %s AND event > %s AND event < %s AND {IS_OWN} LIMIT %s"  # noqa: S608
)
_ROWS_WITH_EXPIRY: Final = f"SELECT expires, {COLUMNS} FROM results WHERE {OF_EVENT} ORDER BY step, item"  # noqa: S608
# A version is a time in milliseconds. It is compared with a tolerance, because a server may round what it sends.
VERSION_TOLERANCE: Final = 0.0004
HAS_VERSION: Final = f"abs(at - %s) < {VERSION_TOLERANCE}"
DELETE_WHERE: Final = f"DELETE FROM results WHERE {OF_EVENT} AND "  # noqa: S608
ROWS_WITHOUT_OUTPUT: Final = f"SELECT {COLUMNS} FROM results WHERE {OF_EVENT} AND {NO_OUTPUT}"  # noqa: S608
_STEP_ROW: Final = f"SELECT {COLUMNS} FROM results WHERE {OF_EVENT} AND step = %s AND item = %s"  # noqa: S608
_OWN_ROW: Final = f"SELECT {COLUMNS} FROM results WHERE {OWN}"  # noqa: S608
SET_OWN: Final = f"""
UPDATE results SET state = %s, source = %s, body = %s, at = %s, expires = %s WHERE {OWN}
"""  # noqa: S608
_SET_EXPIRY: Final = f"UPDATE results SET expires = %s WHERE {OWN}"  # noqa: S608
# MySQL does not delete from a table that it selects from, unless another SELECT is around that.
_FORGET_DEAD: Final = f"""
DELETE FROM results WHERE queue = %s AND event IN (
    SELECT event FROM (
        SELECT event FROM results WHERE queue = %s AND step = '' AND event IN ({{}})
        AND state IN ({FlowState.DEAD:d}, {ResultState.BURIED:d})
    ) AS dead_events)
"""  # noqa: S608


class ResultRow(Struct, frozen=True):
    """An event's own row, in which ``step`` is empty and ``item`` is 0, or the row of one of its steps.

    ``state`` and the JSON in ``body`` are described in ``states``. ``at`` is in seconds since the epoch. ``source``
    is the fingerprint of a step's call, the id of a notification's event and its note, or the token of the event
    that runs a flow.
    """

    step: str
    item: int
    state: int
    source: str
    body: bytes
    at: float


class Results:
    """Reads and writes the rows of a queue's events, whatever their kind. Its subclasses add the statements of one
    kind. Any thread may use it. Raises BrokerError, and what the application's database raises."""

    def __init__(self, table: ResultsTable, queue: str) -> None:
        self.table = table
        self._queue = queue

    @classmethod
    def of(cls, rows: Results) -> Self:
        """Returns a store of this class for the same table and queue."""
        return cls(rows.table, rows._queue)

    @property
    def queue(self) -> str:
        return self._queue

    def read_rows(self, event: str) -> list[ResultRow]:
        """Returns all rows of an event but its output, as they were at one moment."""
        return [decode_row(columns) for columns in self._select(ROWS_WITHOUT_OUTPUT, self._queue, event)]

    def read_steps(self, event: str) -> list[ResultRow]:
        """Returns all rows of an event but its own."""
        return [row for row in self.read_rows(event) if row.step]

    def one(self, event: str, step: str = "", item: int = 0) -> ResultRow | None:
        """Returns the row of a step's item, or by default the event's own row."""
        key = self._queue, event
        if step:
            rows = self._select(_STEP_ROW, *key, step, item)
        else:
            rows = self._select(_OWN_ROW, *key)
        if not rows:
            return None
        return decode_row(rows[0])

    def add(
        self,
        event: str,
        step: str,
        item: int,
        state: int,
        source: str,
        body: bytes,
        retention: float | None = None,
        *,
        at: float | None = None,
    ) -> bool:
        """Inserts a row that expires after ``retention`` seconds. Its time is ``at``, or else now. Returns False if
        it exists already."""
        now = time.time()
        expires = None if retention is None else now + retention
        return bool(self._change(ADD, self._queue, event, expires, step, item, state, source, body, at or now))

    def forget_steps(self, event: str, prefix: str = "") -> None:
        """Deletes the rows of all steps, or of those whose names begin with ``prefix``. The event's own row and its
        output stay."""
        condition = f"step <> '' AND {NO_OUTPUT} AND substr(step, 1, %s) = %s"
        self._change(DELETE_WHERE + condition, self._queue, event, len(prefix), prefix)

    # The event's own row

    def set_own(
        self, event: str, state: FlowState | ResultState, source: str, body: bytes, retention: float = MAX_RETENTION
    ) -> None:
        """Writes the event's own row. The rows expire after ``retention`` seconds."""
        if not self.add(event, "", 0, state, source, body, retention):  # Few events have a row already.
            self._write_own(SET_OWN, event, state, source, body, retention)

    def keep_for(self, event: str, retention: float) -> None:
        """Lets all rows of an event expire after ``retention`` seconds."""
        self._change(_SET_EXPIRY, time.time() + retention, self._queue, event)

    def _write_own(
        self,
        statement: str,
        event: str,
        state: IntEnum,
        source: str,
        body: bytes,
        retention: float,
        *condition_values: object,
    ) -> None:
        """Runs a statement that begins with ``SET_OWN``, and inserts the row if that changes nothing. The
        ``condition_values`` are for the conditions that the statement adds."""
        now = time.time()
        if not self._change(
            statement, state, source, body, now, now + retention, self._queue, event, *condition_values
        ):
            self.add(event, "", 0, state, source, body, retention)

    # Many events

    def ids_between(self, first: str, end: str, limit: int) -> list[str]:
        """Returns up to ``limit`` ids that sort between two texts, of events that have a row of their own."""
        return [str(event) for (event,) in self._select(_IDS_BETWEEN, self._queue, first, end, limit)]

    def has_any(self) -> bool:
        return bool(self._select("SELECT 1 FROM results WHERE queue = %s LIMIT 1", self._queue))

    def copy_to(self, destination: Results) -> Iterator[str]:
        """Copies the queue's rows to another table, and yields the ids of their events. Existing rows are kept."""
        event = ""
        while rows := self._select(_NEXT_EVENT, self._queue, event):
            ((next_event,),) = rows
            event = str(next_event)
            for expires, *columns in self._select(_ROWS_WITH_EXPIRY, self._queue, event):
                destination._change(ADD, self._queue, event, expires, *structs.astuple(decode_row(columns)))
            yield event

    def forget(self, event: str) -> None:
        """Deletes all rows of an event."""
        self._change(DELETE_WHERE + "item >= 0", self._queue, event)

    def forget_dead(self, events: Sequence[str]) -> None:
        """Deletes all rows of each given event that is still dead or buried. Another event may have resumed a flow,
        or have stored a result, since its dead letter was made."""
        for batch in split_ids(events):
            self._change(_FORGET_DEAD.format(make_placeholders(batch)), self._queue, self._queue, *batch)

    def _select(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        return list(self.table(statement, plain_values(values), READ))

    def _change(self, statement: str, *values: object) -> int:
        return int(self.table(statement, plain_values(values), WRITE))


def split_ids(ids: Sequence[str]) -> Iterator[Sequence[str]]:
    """Yields the ids in batches that each fit into one statement."""
    for start in range(0, len(ids), MAX_IDS_PER_STATEMENT):
        yield ids[start : start + MAX_IDS_PER_STATEMENT]


def make_placeholders(values: Sequence[object]) -> str:
    """Returns a placeholder for each value, as the list of an ``IN`` clause."""
    return ", ".join(["%s"] * len(values))


def plain_values(values: Sequence[object]) -> tuple[object, ...]:
    """Replaces states by plain integers, because some drivers send an enum by its name."""
    return tuple([int(value) if isinstance(value, IntEnum) else value for value in values])


def decode_row(columns: Sequence[object]) -> ResultRow:
    step, item, state, source, body, at = columns
    return ResultRow(str(step), int(item), int(state), str(source), bytes(body), float(at))  # type: ignore[call-overload, arg-type]


def fenced(table: ResultsTable, epoch: str) -> ResultsTable:
    """Returns a view of the table whose statements raise Retry if the database may have lost writes since ``epoch``.
    Only a broker's own table has epochs, so any other is returned as it is."""
    if isinstance(table, ResultsThread):
        return table.fenced(epoch)
    return table


def check_epoch(table: ResultsTable) -> None:
    """Raises Retry if the table is ``fenced``, and its database may have lost writes since that epoch."""
    table("SELECT 1", (), READ)


def find_results(broker: Broker, queue: str) -> Results | None:
    """Returns a queue's rows in this broker, or else in the application's database. Returns None if neither can
    store them."""
    if broker.results is not None:
        return Results(broker.results, queue)
    database = current().database
    if database is None:
        return None
    return Results(database.results(None), queue)


def require_results(broker: Broker, queue: str) -> Results:
    """Returns a queue's rows like ``find_results``, but raises Unsupported if nothing can store them."""
    rows = find_results(broker, queue)
    if rows is None:
        raise Unsupported(
            "RabbitMQ cannot keep the results of jobs, so they need the application's database: "
            f"{HOW_TO_GIVE}, or use a broker on PostgreSQL or SQLite"
        )
    return rows


def results(queue: str) -> Results:
    """Returns a queue's rows for the configured broker. Raises Unsupported if nothing can store them."""
    return require_results(broker(), queue)
