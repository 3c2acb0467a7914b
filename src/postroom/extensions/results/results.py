"""One table in the broker, or in the application's database if the broker is RabbitMQ."""

import time
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Any, Final

from msgspec import Struct, structs

from postroom.brokers.base import Broker, ResultsTable
from postroom.errors import Unsupported
from postroom.runtime.runtime import broker, current

from .states import ENDED, NOT_ENDED, FlowState, ResultState, StepState

KEPT: Final = 7 * 86400.0
"""Seconds for which the outcome of a flow is remembered."""
LONGEST: Final = 400 * 86400.0
"""Seconds after which a flow is forgotten if nothing has happened to it. The longest pause is a year."""

CLEANED_EVERY: Final = 60.0
TOGETHER: Final = 500

_ENDED: Final = tuple(map(int, ENDED))
_NOT_ENDED: Final = tuple(map(int, NOT_ENDED))
_COLUMNS: Final = "step, item, state, source, body, at"
_EVENT: Final = "queue = %s AND event = %s"
_OWN: Final = f"{_EVENT} AND step = ''"
_ADD: Final = f"""
INSERT INTO results (queue, event, expires, {_COLUMNS}) VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s)
ON CONFLICT DO NOTHING
"""  # noqa: S608
_FIRST: Final = "SELECT event FROM results WHERE queue = %s AND event > %s ORDER BY event LIMIT 1"
_WITH_END: Final = f"SELECT expires, {_COLUMNS} FROM results WHERE {_EVENT} ORDER BY step, item"  # noqa: S608
_ADD_IF_ALIVE: Final = f"""
INSERT INTO results (queue, event, {_COLUMNS}) SELECT %s, %s, %s, %s, %s, %s, %s, %s
WHERE EXISTS (SELECT 1 FROM results WHERE {_OWN} AND state NOT IN {_ENDED}) ON CONFLICT DO NOTHING
"""  # noqa: S608
_FINISH: Final = f"""
UPDATE results SET state = %s, body = %s, at = %s
WHERE {_EVENT} AND step = %s AND item = %s AND state = {StepState.STARTED:d}
"""  # noqa: S608
_ALL: Final = f"SELECT {_COLUMNS} FROM results WHERE {_EVENT} ORDER BY step, item"  # noqa: S608
_ONE: Final = f"SELECT {_COLUMNS} FROM results WHERE {_EVENT} AND step = %s AND item = %s"  # noqa: S608
_ITEMS: Final = f"SELECT item FROM results WHERE {_EVENT} AND step = %s AND item >= %s ORDER BY item LIMIT %s"  # noqa: S608
_LAST_ITEM: Final = f"""
SELECT MAX(item), MAX(CASE WHEN source = %s THEN 1 ELSE 0 END) FROM results WHERE {_EVENT} AND step = %s
"""  # noqa: S608
_COUNT_ITEMS: Final = f"SELECT COUNT(*) FROM results WHERE {_EVENT} AND step = %s AND item > 0"  # noqa: S608
_LATEST: Final = f"""
SELECT step, item, state, source, CASE WHEN state = {StepState.DONE:d} THEN substr(body, 1, %s) ELSE body END, at
FROM results WHERE {_EVENT} AND step <> '' AND item = 0 ORDER BY at DESC LIMIT %s
"""  # noqa: S608
_ITEMS_BY_STATE: Final = f"""
SELECT step, state, COUNT(*), MIN(item), MAX(at) FROM results WHERE {_EVENT} AND item > 0 GROUP BY step, state
"""  # noqa: S608
_FORGET_FAILURE: Final = f"""
DELETE FROM results WHERE {_EVENT} AND step = %s AND (state = {StepState.FAILED:d} OR item = 0)
"""  # noqa: S608
_SET_OWN: Final = f"""
UPDATE results SET state = %s, source = %s, body = %s, at = %s, expires = %s WHERE {_OWN}
"""  # noqa: S608
_SET_UNLESS_ENDED: Final = f"{_SET_OWN} AND state NOT IN {_ENDED}"
_SET_IF_OLDER: Final = f"{_SET_OWN} AND at <= %s"
_CHANGE_OWN: Final = f"{_SET_OWN} AND state = %s"
# If the answer is lost, these are asked again: then what they have done must be found.
_SET_MINE: Final = f"{_SET_UNLESS_ENDED} AND (source = %s OR (state = %s AND body = %s))"
_CLAIM: Final = f"""
UPDATE results SET state = {FlowState.RUNNING:d}, source = %s, at = %s
WHERE {_OWN} AND state NOT IN {_ENDED} AND (source = %s OR state = {FlowState.DEAD:d})
"""  # noqa: S608
_WAKE: Final = f"UPDATE results SET source = %s WHERE {_OWN} AND state = {FlowState.WAITING:d} AND source IN ('', %s)"  # noqa: S608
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
# MySQL does not delete from a table that it selects from, unless another SELECT is around that.
_FORGET_FLOWS: Final = """
DELETE FROM results WHERE queue = %s AND event IN (
    SELECT event FROM (SELECT event FROM results WHERE queue = %s AND step = '' AND state = %s) AS its)
"""
_CLEAN: Final = """
DELETE FROM results WHERE (queue, event) IN (
    SELECT queue, event FROM (SELECT queue, event FROM results WHERE step = '' AND expires < %s) AS its)
"""
# Such as notifications of flows that have never begun. A flow that is there needs its own for as long as it lives.
_CLEAN_STEPS: Final = """
DELETE FROM results WHERE expires < %s AND (queue, event) IN (
    SELECT queue, event FROM (
        SELECT queue, event FROM results its WHERE expires < %s AND NOT EXISTS (
            SELECT 1 FROM results own WHERE own.queue = its.queue AND own.event = its.event AND own.step = '')
    ) AS alone)
"""


class Row(Struct, frozen=True):
    """What is known of an event (``step`` is empty, and ``item`` 0), or of one of its steps.

    ``source``: for a step, which function was called with what; for a notification, the id of the event that brought
    it; for a flow, the header ``RUNNER`` of the event that runs it. ``body``: JSON. ``at``: seconds since the
    epoch."""

    step: str
    item: int
    state: int
    source: str
    body: bytes
    at: float


class Items(Struct, frozen=True):
    """The items of a step that are in the same state. ``first``: the lowest number. ``latest``: when the last one
    came, in seconds since the epoch."""

    step: str
    state: int
    number: int
    first: int
    latest: float


_cleaned: dict[type, float] = {}
"""When this process last deleted what was kept long enough, by ``time.monotonic``: in the broker, and in the
application's database."""


class Results:
    """Reads and writes the rows of a queue's events. Any thread may use it. Raises BrokerError, and what the
    application's database raises."""

    def __init__(self, table: ResultsTable, queue: str) -> None:
        self.table = table
        self._queue = queue

    def of(self, event: str) -> list[Row]:
        """All rows of an event, its own first."""
        return [_row(columns) for columns in self._rows(_ALL, self._queue, event)]

    def one(self, event: str, step: str = "", item: int = 0) -> Row | None:
        """One row."""
        found = self._rows(_ONE, self._queue, event, step, item)
        return _row(found[0]) if found else None

    def add(
        self, event: str, step: str, item: int, state: IntEnum, source: str, body: bytes, kept: float | None = None
    ) -> bool:
        """Adds a row. False if it is there already. ``kept``: seconds until it may be deleted."""
        now = time.time()
        expires = None if kept is None else now + kept
        return bool(self._change(_ADD, self._queue, event, expires, step, item, state, source, body, now))

    def finish(self, event: str, step: str, item: int, state: StepState, source: str, body: bytes) -> bool:
        """Adds the result of a step. False if it is there already, or if the flow has ended meanwhile: another event
        may have run it on, or somebody has cancelled it."""
        key = self._queue, event
        added = self._change(_ADD_IF_ALIVE, *key, step, item, state, source, body, time.time(), *key)
        return bool(added or self._change(_FINISH, state, body, time.time(), *key, step, item))

    def items(self, event: str, step: str, first: int, most: int) -> list[int]:
        """Which items of a step are there, from ``first`` on."""
        return [item for (item,) in self._rows(_ITEMS, self._queue, event, step, first, most)]

    def last_item(self, event: str, step: str, source: str) -> tuple[int, bool]:
        """The highest number of a step's items, and whether one of them has this ``source``."""
        ((last, found),) = self._rows(_LAST_ITEM, source, self._queue, event, step)
        return int(last or 0), bool(found)

    def count_items(self, event: str, step: str) -> int:
        """How many items of a step are there."""
        ((number,),) = self._rows(_COUNT_ITEMS, self._queue, event, step)
        return int(number)

    def latest_steps(self, event: str, most: int, most_bytes: int) -> list[Row]:
        """The steps that have ended or begun last, without their items. ``most_bytes``: of each result."""
        return [_row(columns) for columns in self._rows(_LATEST, most_bytes, self._queue, event, most)][::-1]

    def items_by_state(self, event: str) -> list[Items]:
        """How many items each step has."""
        return [Items(*columns) for columns in self._rows(_ITEMS_BY_STATE, self._queue, event)]

    def forget_steps(self, event: str) -> None:
        """Deletes the rows of all steps. The event's own row stays."""
        self._change(f"DELETE FROM results WHERE {_EVENT} AND step <> ''", self._queue, event)  # noqa: S608

    def forget_failure(self, event: str, step: str) -> None:
        """What has failed of this step can run again."""
        self._change(_FORGET_FAILURE, self._queue, event, step)

    # The event's own row

    def set_own(
        self,
        event: str,
        state: FlowState | ResultState,
        source: str,
        body: bytes,
        kept: float = LONGEST,
        unless_ended: bool = False,
    ) -> None:
        """Writes it. ``kept``: seconds until everything about the event may be deleted. ``unless_ended``: not if the
        flow has ended: its event may have come twice, and the other was faster."""
        statement = _SET_UNLESS_ENDED if unless_ended else _SET_OWN
        if not self._write_own(statement, event, state, source, body, kept):
            self.add(event, "", 0, state, source, body, kept)

    def set_buried(self, event: str, reason: bytes, died: float, kept: float) -> None:
        """Stores why an event was buried at the time ``died``, unless it has been requeued and has a newer result."""
        if not self._write_own(_SET_IF_OLDER, event, ResultState.BURIED, "", reason, kept, died):
            self.add(event, "", 0, ResultState.BURIED, "", reason, kept)

    def set_mine(self, event: str, runner: str, state: FlowState, source: str, body: bytes) -> bool:
        """As ``set_own``, for the event that runs the flow. False if that is another one by now, or if the flow has
        ended."""
        return self._write_own(_SET_MINE, event, state, source, body, LONGEST, runner, state, body)

    def change_own(self, event: str, before: FlowState, after: FlowState, body: bytes, kept: float) -> bool:
        """Changes the state. False if it was not ``before``."""
        return self._write_own(_CHANGE_OWN, event, after, "", body, kept, before)

    def _write_own(
        self, statement: str, event: str, state: int, source: str, body: bytes, kept: float, *more: object
    ) -> bool:
        now = time.time()
        return bool(self._change(statement, state, source, body, now, now + kept, self._queue, event, *more))

    def claim(self, event: str, runner: str) -> bool:
        """The flow runs from now on, by this event. False if it is for another one, or has ended. A dead flow is for
        whoever comes."""
        return bool(self._change(_CLAIM, runner, time.time(), self._queue, event, runner))

    def wake(self, event: str, runner: str) -> bool:
        """Notes who is to run a flow that waits. False if it does not wait, or if somebody has woken it."""
        return bool(self._change(_WAKE, runner, self._queue, event, runner))

    # Many events

    def has_any(self) -> bool:
        """Whether anything is remembered of an event in this queue."""
        return bool(self._rows("SELECT 1 FROM results WHERE queue = %s LIMIT 1", self._queue))

    def flows(self, state: FlowState, most: int) -> list[tuple[str, Row]]:
        """The flows that are in this state, by the ids of their events. Those that are longest in it come first."""
        found = self._rows(_FLOWS, self._queue, state, most)
        return [(str(event), _row(columns)) for event, *columns in found]

    def beginning_with(self, text: str, most: int) -> list[str]:
        """The ids of flows that have not ended."""
        found = self._rows(_BEGINNING, self._queue, len(text), text, most)
        return [str(event) for (event,) in found]

    def copy_to(self, other: "Results") -> Iterator[str]:
        """Adds all rows to those of another broker, and yields the ids of their events. Rows that are there stay."""
        event = ""
        while found := self._rows(_FIRST, self._queue, event):
            event = str(found[0][0])
            for expires, *columns in self._rows(_WITH_END, self._queue, event):
                other._change(_ADD, self._queue, event, expires, *structs.astuple(_row(columns)))
            yield event

    def forget(self, events: Sequence[str]) -> None:
        """Deletes all rows of these events."""
        for first in range(0, len(events), TOGETHER):
            some = events[first : first + TOGETHER]
            marks = ", ".join(["%s"] * len(some))
            self._change(f"DELETE FROM results WHERE queue = %s AND event IN ({marks})", self._queue, *some)  # noqa: S608

    def forget_flows(self, *states: FlowState) -> int:
        """Deletes all rows of the flows in these states. Returns how many of them had no event."""
        found = counts(self.table, [self._queue], [FlowState.WAITING]) if FlowState.WAITING in states else {}
        for state in states:
            self._change(_FORGET_FLOWS, self._queue, self._queue, state)
        return found.get(self._queue, {}).get(FlowState.WAITING, 0)

    def clean(self) -> None:
        """Deletes, once a minute, what has been kept long enough, in all queues."""
        now, kind = time.monotonic(), type(self.table)
        if now - _cleaned.get(kind, float("-inf")) > CLEANED_EVERY:
            _cleaned[kind] = now
            self._change(_CLEAN, time.time())
            self._change(_CLEAN_STEPS, time.time(), time.time())

    def _rows(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        return list(self.table(statement, _plain(values), False))

    def _change(self, statement: str, *values: object) -> int:
        return int(self.table(statement, _plain(values), True))


def counts(table: ResultsTable, queues: Sequence[str], states: Sequence[FlowState]) -> dict[str, dict[int, int]]:
    """How many flows of these queues are in each of these states."""
    found: dict[str, dict[int, int]] = {}
    for first in range(0, len(queues), TOGETHER):
        some = queues[first : first + TOGETHER]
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


def results_beside(broker: Broker, queue: str) -> Results | None:
    """Those of the events of this broker's queue. None if there is no database for them."""
    table = broker.results
    if table is None and (database := current().database) is not None:
        table = database.results(None)
    return None if table is None else Results(table, queue)


def results_of(broker: Broker, queue: str) -> Results:
    """As ``results_beside``. Raises Unsupported if there is no database for them."""
    found = results_beside(broker, queue)
    if found is None:
        raise Unsupported(
            "RabbitMQ cannot keep the results of events, and only in Django does Postroom know the application's "
            "database: use Django, or a broker on PostgreSQL or SQLite"
        )
    return found


def results(queue: str) -> Results:
    """Those of the broker in force. Raises Unsupported if there is no database for them."""
    return results_of(broker(), queue)
