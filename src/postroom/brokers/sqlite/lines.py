"""The lines of a queue in SQLite (see ``brokers/lines``). A round is one transaction, so there are no conflicts.

Filing changes no event: a cursor has the last urgent and the last ordinary number that was filed. SQLite reuses the
highest number once its row is deleted, so two placeholder rows keep the numbers above the cursors.

A session that consumes through the lines has a second row in ``subscriptions``, with the negative id of the queue.
"""

import sqlite3
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import msgspec

from postroom.base.policy.controls import Control
from postroom.base.wire.message import Headers
from postroom.brokers.lines.events import Arrival, ClaimedEvent, TakenEvent
from postroom.brokers.lines.rows import RowChange
from postroom.brokers.lines.store import LineStore, RoundStart
from postroom.brokers.session import Delivery
from postroom.brokers.tables.claims import SessionLost
from postroom.brokers.tables.columns import valid
from postroom.brokers.tables.controls import BY_VERSION, controls_in, key_columns

from . import liveness, wake
from .claims import HEADERS, OTHERS, URGENT, claim_numbers, decode_rows, exact
from .connection import Handle
from .pauses import IS_OPEN
from .schema import BLOCKED, CONTROL_STATEMENTS, IN_HAND, NEXT_URGENT, NONE, READY

# Values: the queue's id, the session's id, the version that the session knows, and the queue's name.
# Columns:
# - whether the session is registered, and whether the queue is paused or held
# - the version of the head row, and its state unless the session knows that version
# - the version of the queue's controls
# - three lists of sessions: those that consume through the lines, all subscribers, and those that hold events
#   without consuming through the lines
_ROUND_START: Final = f"""
SELECT EXISTS (SELECT 1 FROM holds WHERE id = ?2), (SELECT NOT {IS_OPEN} FROM queues WHERE id = ?1),
       version, CASE WHEN version IS NOT ?3 THEN state END,
       (SELECT coalesce(max(version), 0) FROM controls WHERE controls.queue = ?4 AND {BY_VERSION}),
       (SELECT json_group_array(hold) FROM subscriptions WHERE queue = -?1),
       (SELECT json_group_array(hold) FROM subscriptions WHERE queue = ?1),
       (SELECT json_group_array(id) FROM holds
        WHERE id NOT IN (SELECT hold FROM subscriptions WHERE queue = -?1)
          AND EXISTS (SELECT 1 FROM events WHERE state = {IN_HAND} AND holder = holds.id AND queue = ?1))
FROM (SELECT 1) LEFT JOIN lines ON queue = ?1 AND key = ''
"""  # noqa: S608
_READ: Final = """
SELECT json_group_object(key, hex(state)) FROM lines WHERE queue = ? AND key IN (SELECT value FROM json_each(?))
"""
_TIMERS: Final = f"""
SELECT json_group_array(json_array(key, {exact("timer")})) FROM (
    SELECT key, timer FROM lines WHERE queue = ? AND timer >= ? ORDER BY timer LIMIT ?)
"""  # noqa: S608
_EXISTING: Final = f"""
SELECT json_group_array(json_array(seq, {HEADERS})) FROM events WHERE seq IN (SELECT value FROM json_each(?))
"""  # noqa: S608
_BODIES: Final = "SELECT seq, CAST(body AS BLOB) FROM events WHERE seq IN (SELECT value FROM json_each(?))"
_CLAIMS: Final = f"""
SELECT json_group_array(json_array(seq, holder, returns, {HEADERS}, {exact("published")}, id))
FROM events WHERE state = {IN_HAND} AND queue = ?
"""  # noqa: S608


def _first_in(state: int, index: str) -> str:
    """Returns SQL for the first ?4 events of the queue ?1 in this state, with numbers above ?2 and up to ?3."""
    return f"""SELECT * FROM (
        SELECT seq, headers, published, due, id FROM events INDEXED BY {index}
        WHERE state = {state} AND queue = ?1 AND seq > ?2 AND seq <= ?3 ORDER BY seq LIMIT ?4)"""  # noqa: S608


_ARRIVALS: Final = f"""
SELECT json_group_array(json_array(seq, {HEADERS}, {exact("published")}, {exact("coalesce(due, published)")}, id))
FROM ({_first_in(READY, "ready")} UNION ALL {_first_in(BLOCKED, "blocked")} ORDER BY seq LIMIT ?4)
"""  # noqa: S608

_NEXT_NUMBERS: Final = {"urgent": NEXT_URGENT, "others": "(SELECT max(seq) + 1 FROM events)"}
_RANGES: Final = {"urgent": URGENT, "others": OTHERS}

_ArrivalRow = tuple[int, object, float, float, str]
_ClaimRow = tuple[int, int, int, object, float, str]


class SQLiteLines(LineStore):
    """The lines of the queue with the id ``number``, for the session ``holder`` that listens at ``socket``."""

    _connection: sqlite3.Connection

    def __init__(self, path: str, handle: Handle, queue: str, number: int, holder: int, socket: str | None) -> None:
        self.holder = holder
        self._path = path
        self._handle = handle
        self._queue = queue
        self._number = number
        self._socket = socket
        self._version: int | None = None
        self._passed: set[str] = set()  # the ranges in which this round has used numbers

    @contextmanager
    def transaction(self) -> Iterator[None]:
        # If a power cut undoes a round, its events are ready again, and the lines are as they were before.
        with self._handle.transaction(durable=False) as self._connection:
            yield

    def begin(self, known_version: int | None, is_urgent: bool) -> RoundStart:
        self._passed.clear()
        ((registered, paused, self._version, head, controls_version, *lists),) = self._connection.execute(
            _ROUND_START, (self._number, self.holder, known_version, self._queue)
        ).fetchall()
        if not registered:
            raise SessionLost
        subscribers, everyone, holders = (frozenset[int](msgspec.json.decode(text)) for text in lists)
        # A foreign session counts if it has subscribed first, or holds events.
        foreign = everyone - subscribers
        has_foreign = bool(foreign & holders) or min(everyone, default=None) in foreign
        return RoundStart(
            time.time(),
            self._version,
            head,
            subscribers,
            is_paused=bool(paused),
            has_foreign=has_foreign,
            holders=holders,
            controls_version=controls_version,
        )

    def read(self, keys: Collection[str]) -> Mapping[str, bytes]:
        states = msgspec.json.decode(self._value(_READ, self._number, _json([escaped_key(key) for key in keys])))
        return {unescaped_key(key): bytes.fromhex(state) for key, state in states.items()}

    def timers(self, since: float, limit: int) -> list[tuple[str, float]]:
        timers = msgspec.json.decode(self._value(_TIMERS, self._number, since - 0.001, limit))
        return [(unescaped_key(key), float(timer)) for key, timer in timers]

    def existing(self, numbers: Collection[int]) -> Mapping[int, Headers]:
        return {seq: valid(headers) for seq, headers in decode_rows(self._value(_EXISTING, str(list(numbers))))}

    def controls(self, keys: Collection[str]) -> list[Control]:
        wanted = _json(key_columns(keys))
        return controls_in(self._connection.execute(CONTROL_STATEMENTS.of_keys, (self._queue, wanted)))

    def changed_controls(self, after: int, limit: int) -> list[Control]:
        return controls_in(self._connection.execute(CONTROL_STATEMENTS.changed, (self._queue, after, limit)))

    def bodies(self, numbers: Collection[int]) -> Mapping[int, bytes]:
        return dict(self._connection.execute(_BODIES, (_json(list(numbers)),)).fetchall())

    def claims(self) -> list[ClaimedEvent]:
        self._passed.update(_RANGES)
        rows: list[_ClaimRow] = decode_rows(self._value(_CLAIMS, self._number))
        return [
            ClaimedEvent(seq, holder, returns, valid(headers), published, event_id)
            for seq, holder, returns, headers, published, event_id in rows
        ]

    def arrivals(self, cursor: dict[str, bytes], limit: int) -> tuple[list[Arrival], bool]:
        arrivals = []
        has_more = False
        for name, (first, last) in _RANGES.items():
            after = int(cursor.get(name, first - 1))
            rows: list[_ArrivalRow] = decode_rows(self._value(_ARRIVALS, self._number, after, last, limit))
            if rows:
                cursor[name] = b"%d" % rows[-1][0]
                self._passed.add(name)
            has_more |= len(rows) == limit
            arrivals += [
                Arrival(seq, valid(headers), published, ready_at, event_id)
                for seq, headers, published, ready_at, event_id in rows
            ]
        return arrivals, has_more

    def commit(
        self, rows: Sequence[RowChange], replaces_all: bool, taken: Sequence[TakenEvent]
    ) -> tuple[int | None, dict[int, Delivery]]:
        if not rows:
            return self._version, {}
        if replaces_all:
            self.discard()
        version = max((self._version or 0) + 1, time.time_ns() // 1000)  # it never repeats, even after a purge
        deleted = [escaped_key(row.key) for row in rows if row.state is None]
        if deleted:
            delete = "DELETE FROM lines WHERE queue = ? AND key IN (SELECT value FROM json_each(?))"
            self._connection.execute(delete, (self._number, _json(deleted)))
        self._replace([row for row in rows if row.state is not None], version)
        for name in self._passed:
            self._protect_numbers(name)
        numbers = [event.number for event in taken]
        deliveries = claim_numbers(self._connection, self.holder, self._queue, self._number, numbers) if taken else []
        if deliveries:
            liveness.renew_if_due(self._connection, self.holder)
        return version, {delivery.tag: delivery for delivery in deliveries}

    def _replace(self, rows: Sequence[RowChange], version: int) -> None:
        """Writes the rows with one statement. Their states are passed end to end, beside their positions."""
        places = []
        start = 1  # SQL's substr counts from 1.
        for row in rows:
            places.append((escaped_key(row.key), row.timer, start, len(row.state or b"")))
            start += len(row.state or b"")
        self._connection.execute(
            "INSERT OR REPLACE INTO lines (queue, key, version, timer, state)"
            " SELECT ?1, json_extract(value, '$[0]'), ?2, json_extract(value, '$[1]'),"
            " substr(?3, json_extract(value, '$[2]'), json_extract(value, '$[3]')) FROM json_each(?4)",
            (self._number, version, b"".join(row.state or b"" for row in rows), _json(places)),
        )

    def _protect_numbers(self, name: str) -> None:
        """Moves a placeholder row behind all events of the range ``name``, so that their numbers are not reused."""
        next_number = _NEXT_NUMBERS[name]
        move = f"UPDATE events SET seq = {next_number} WHERE queue = 0 AND key = ?"  # noqa: S608
        if not self._connection.execute(move, (name,)).rowcount:
            self._connection.execute(
                "INSERT INTO events (seq, queue, state, published, id, body, key)"  # noqa: S608
                f" VALUES ({next_number}, 0, {NONE}, 0, '', x'', ?)",
                (name,),
            )

    def discard(self) -> None:
        self._connection.execute("DELETE FROM lines WHERE queue = ?", (self._number,))

    def wake_others(self) -> None:
        with self._handle.reading() as connection:
            others = [socket for socket in wake.subscribed(connection, self._number) if socket != self._socket]
        wake.notify(self._path, others, self._number, len(others))

    def _value(self, statement: str, *values: object) -> str:
        ((value,),) = self._connection.execute(statement, values).fetchall()
        return str(value)


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()


def escaped_key(key: str) -> str:
    """Returns a key without NUL characters, at which SQLite's functions for JSON would cut it."""
    return key.replace("\1", "\1\1").replace("\0", "\1\2")


def unescaped_key(key: str) -> str:
    return "\1".join(part.replace("\1\2", "\0") for part in key.split("\1\1")) if "\1" in key else key
