"""The statements with which a session claims events, and makes delayed ones ready when they are due."""

import sqlite3
from typing import Any

import msgspec

from postroom.base.wire.message import Message
from postroom.brokers.session import Delivery
from postroom.brokers.tables.columns import valid

from .pauses import IS_OPEN
from .schema import BLOCKED, DELAYED, IN_HAND, NEXT_URGENT, READY

PROMOTE_BATCH_SIZE = 500

Places = tuple[int, int]
URGENT: Places = (-1 << 62, -1)
OTHERS: Places = (1, (1 << 63) - 1)
"""The ranges of sequence numbers of urgent events and of ordinary events."""

# Bodies need not be text, so they come beside the JSON, end to end.
_BODIES = "CAST(group_concat(body, '') AS BLOB)"
_HEX_BODIES = "group_concat(hex(body), '')"
"""The replacement for ``_BODIES`` before SQLite 3.37, in which ``group_concat`` stops at a zero byte."""
HEADERS = "CASE WHEN json_valid(headers) THEN json(headers) END"
"""SQL for an event's headers inside a JSON array."""


def exact(number: str) -> str:
    """Returns SQL for a float inside a JSON array. With 17 digits, it survives the round trip through text."""
    return f"json(printf('%!.17g', {number}))"


def _select(condition: str) -> str:
    """Returns SQL for one row: a JSON array of the matching events, their joined bodies, and their highest number."""
    return f"""
SELECT json_group_array(json_array(seq, id, {HEADERS}, {exact("published")}, returns, length(body))),
       {_BODIES if sqlite3.sqlite_version_info >= (3, 37) else _HEX_BODIES}, max(seq)
FROM (SELECT seq, id, headers, published, returns, CAST(body AS BLOB) AS body FROM events {condition})
"""  # noqa: S608


_OLDEST = _select(f"""
WHERE state = {READY} AND queue = (SELECT id FROM queues WHERE id = ? AND {IS_OPEN}) AND seq BETWEEN ? AND ?
ORDER BY seq LIMIT ?""")  # noqa: S608
# The unary plus keeps SQLite from using an index for a column, so that it finds the rows by their numbers.
_NUMBERS = f"WHERE seq IN (SELECT value FROM json_each(?1)) AND +queue = ?2 AND +state IN ({READY}, {BLOCKED})"  # noqa: S608
_BY_NUMBER = _select(_NUMBERS)
_CLAIM = f"""
UPDATE events SET state = {IN_HAND}, holder = ? WHERE state = {READY} AND queue = ? AND seq BETWEEN ? AND ?
"""  # noqa: S608


def claim(
    connection: sqlite3.Connection, session: int, queue: str, number: int, places: Places, limit: int
) -> tuple[list[Delivery], int]:
    """Claims up to ``limit`` events of the queue with the id ``number``, oldest first. ``places`` is ``URGENT`` or
    ``OTHERS``. Returns the deliveries, and the total size of their bodies in bytes."""
    ((rows, bodies, last),) = connection.execute(_OLDEST, (number, *places, limit)).fetchall()
    if last is None:
        return [], 0
    connection.execute(_CLAIM, (session, number, places[0], last))
    return _deliveries(queue, rows, bodies)


def claim_numbers(
    connection: sqlite3.Connection, session: int, queue: str, number: int, seqs: list[int]
) -> list[Delivery]:
    """Claims those of these events of the queue with the id ``number`` that still wait, and returns them."""
    ((rows, bodies, last),) = connection.execute(_BY_NUMBER, (str(seqs), number)).fetchall()
    if last is None:
        return []
    connection.execute(f"UPDATE events SET state = {IN_HAND}, holder = ?3 {_NUMBERS}", (str(seqs), number, session))  # noqa: S608
    return _deliveries(queue, rows, bodies)[0]


def _deliveries(queue: str, rows: str, bodies: bytes | str) -> tuple[list[Delivery], int]:
    if isinstance(bodies, str):
        bodies = bytes.fromhex(bodies)
    deliveries = []
    start = 0
    for seq, event_id, headers, published, returns, size in decode_rows(rows):
        end = start + size
        message = Message(event_id, bodies[start:end], valid(headers) if headers else {}, published)
        deliveries.append(Delivery(queue, message, returns, seq))
        start = end
    return deliveries, start


def promote(connection: sqlite3.Connection, now: float) -> set[int]:
    """Appends up to ``PROMOTE_BATCH_SIZE`` delayed events that are due at ``now`` to their queues, in order of due
    time. Returns the ids of those queues."""
    rows = connection.execute(
        f"SELECT seq, queue FROM events WHERE state = {DELAYED} AND due <= ?"  # noqa: S608
        f" ORDER BY due, seq LIMIT {PROMOTE_BATCH_SIZE}",
        (now,),
    ).fetchall()
    connection.executemany(
        f"UPDATE events SET seq = {NEXT_URGENT}, state = {READY} WHERE seq = ?",  # noqa: S608
        [(seq,) for seq, _ in rows if seq < 0],
    )
    seqs = str([seq for seq, _ in rows if seq > 0])
    connection.execute(
        "INSERT INTO events (queue, state, due, published, id, headers, body, returns, key)"  # noqa: S608
        f" SELECT queue, {READY}, due, published, id, headers, body, returns, key FROM events"
        " WHERE seq IN (SELECT value FROM json_each(?)) ORDER BY due, seq",
        (seqs,),
    )
    connection.execute("DELETE FROM events WHERE seq IN (SELECT value FROM json_each(?))", (seqs,))
    return {queue for _, queue in rows}


def decode_rows(rows: str) -> list[Any]:
    """Parses the result of ``json_group_array``."""
    try:
        decoded: list[Any] = msgspec.json.decode(rows)
    except msgspec.DecodeError:
        import json  # accepts numbers that are out of range, as SQLite does

        # No 64-bit integer has more than 20 characters.
        decoded = json.loads(rows, parse_int=lambda digits: int(digits) if len(digits) <= 20 else None)
    return decoded
