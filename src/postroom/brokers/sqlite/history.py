"""The tables of the history, in an SQLite file of their own, so that writing them never locks the queues."""

import json
import math
import os
import sqlite3
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from msgspec.structs import astuple

from postroom.base.system.files import is_absent
from postroom.brokers.segments import (
    BEGAN,
    BUCKETS,
    NO_LIMIT,
    TRIMMED,
    GapRow,
    Segment,
    bucket_of,
    prefixes,
    range_key,
)
from postroom.errors import BrokerError

from . import faults, sidecar_files

FOLDER_SUFFIX: Final = "-history"
LOCK_TIMEOUT: Final = 5.0
TRIM_TO: Final = 0.8  # of the size limit. The rest is for new segments, and for the journal of a transaction
MAX_FILE: Final = 0.9  # of the size limit. Beyond it, ``append`` deletes the oldest segments at once

VERSION: Final = 2

# The triggers also keep ``history_ranges`` complete.
_TABLES: Final = f"""
PRAGMA auto_vacuum = FULL;
BEGIN IMMEDIATE;
CREATE TABLE IF NOT EXISTS history (
    id INTEGER PRIMARY KEY AUTOINCREMENT, queue TEXT NOT NULL, first REAL NOT NULL, last REAL NOT NULL, hour INTEGER,
    size INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS history_by_time ON history (last);
CREATE INDEX IF NOT EXISTS history_small ON history (hour) WHERE hour IS NOT NULL;
CREATE TABLE IF NOT EXISTS history_bodies (segment INTEGER PRIMARY KEY, body BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS history_keys (
    bucket INTEGER, segment INTEGER, hashes BLOB NOT NULL, PRIMARY KEY (bucket, segment)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS history_gaps (
    id TEXT PRIMARY KEY, since REAL NOT NULL, until REAL NOT NULL, kind TEXT NOT NULL, queues TEXT NOT NULL
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS history_ranges (
    segment INTEGER PRIMARY KEY, queue TEXT NOT NULL, last REAL NOT NULL, prefix TEXT NOT NULL DEFAULT '',
    low TEXT NOT NULL DEFAULT '', high TEXT NOT NULL DEFAULT '{NO_LIMIT}'
);
CREATE INDEX IF NOT EXISTS history_by_prefix ON history_ranges (prefix, queue, last);
CREATE TRIGGER IF NOT EXISTS add_range AFTER INSERT ON history BEGIN
    INSERT INTO history_ranges (segment, queue, last) VALUES (new.id, new.queue, new.last);
END;
CREATE TRIGGER IF NOT EXISTS delete_range AFTER DELETE ON history BEGIN
    DELETE FROM history_ranges WHERE segment = old.id;
END;
INSERT OR IGNORE INTO history_ranges (segment, queue, last) SELECT id, queue, last FROM history;
PRAGMA user_version = {VERSION};
COMMIT;
"""  # noqa: S608

_DELETE: Final = (
    "DELETE FROM history WHERE id = ?",
    "DELETE FROM history_bodies WHERE segment = ?",
    f"DELETE FROM history_keys WHERE bucket IN {tuple(range(BUCKETS))} AND segment = ?",  # noqa: S608
)
_SET_GAP: Final = """
INSERT INTO history_gaps VALUES (?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE
SET since = excluded.since, until = max(until, excluded.until), kind = excluded.kind, queues = excluded.queues
"""


class SQLiteSegments:
    """Implements ``SegmentTables`` in the file at ``path``, or, with ``of_broker``, in a folder beside that broker's
    file. The file has a rollback journal, because a write-ahead log would keep erased values. So an idle connection
    holds no lock, and one is kept for the next call of the same process."""

    def __init__(self, path: str, of_broker: bool) -> None:
        self._broker = path if of_broker else None
        self._file = Path(f"{path}{FOLDER_SUFFIX}", "history.db") if of_broker else Path(path)
        self.where = str(self._file)
        self._idle_connections: dict[tuple[int, int, int], sqlite3.Connection] = {}  # by process, device and inode
        weakref.finalize(self, _close_all, self._idle_connections).atexit = False

    def append(self, segments: Sequence[Segment], gaps: Sequence[GapRow], size: int) -> float:
        with self._writing() as connection:
            own_gap = gaps[0]
            ((stored,),) = connection.execute("SELECT total(since) FROM history_gaps WHERE id = ?", (own_gap.id,))
            if stored >= own_gap.since:
                return own_gap.since
            _insert(connection, segments)
            connection.executemany(_SET_GAP, map(astuple, gaps))
            began = min([own_gap.since, *(segment.first for segment in segments)])
            connection.execute("INSERT OR IGNORE INTO history_gaps VALUES (?, 0, ?, 'before', '')", (BEGAN, began))
            while _used_bytes(connection) > size * MAX_FILE and _trim_some(connection, float("inf"), size):
                pass
        return float(stored)

    def candidates(self, key: bytes | None, since: float, until: float) -> list[tuple[int, str, float]]:
        if key is None:
            return self._rows("SELECT id, queue, last FROM history WHERE +last >= ? AND first <= ?", since, until)
        statement = """SELECT id, queue, last FROM history_keys CROSS JOIN history ON id = segment
            WHERE bucket = ?1 AND segment >= (SELECT min(+id) FROM history WHERE last >= ?3)
            AND instr(hashes, ?2) AND last >= ?3 AND first <= ?4"""
        return self._rows(statement, bucket_of(key), key, since, until)

    def candidates_by_id(
        self, event_id: str, key: bytes, queue: str | None, since: float
    ) -> list[tuple[int, str, float]]:
        statement = f"""SELECT segment, queue, last FROM history_ranges CROSS JOIN history_keys USING (segment)
            WHERE prefix IN (SELECT value FROM json_each(?1)) AND {"?2 IS NULL" if queue is None else "queue = ?2"}
            AND last >= ?3 AND ?4 BETWEEN low AND high AND bucket = ?5 AND instr(hashes, ?6)"""  # noqa: S608
        place = range_key(event_id)
        values = json.dumps(prefixes(place)), queue, since, place, bucket_of(key), key
        with self._connection(create=False) as connection:
            if connection is not None and connection.execute("PRAGMA user_version").fetchone()[0] >= VERSION:
                return connection.execute(statement, values).fetchall()
        return self.candidates(key, since, math.inf)  # The next write upgrades the file.

    def bodies(self, ids: Sequence[int]) -> dict[int, bytes]:
        marks = ", ".join("?" * len(ids))
        return dict(self._rows(f"SELECT segment, body FROM history_bodies WHERE segment IN ({marks})", *ids))  # noqa: S608

    def gaps(self) -> list[GapRow]:
        return [GapRow(*row) for row in self._rows("SELECT * FROM history_gaps WHERE kind <> ''")]

    def small(self) -> list[tuple[int, str, int]]:
        return self._rows("SELECT id, queue, hour FROM history WHERE hour IS NOT NULL")

    def replace(self, ids: Sequence[int], segments: Sequence[Segment]) -> bool:
        with self._writing() as connection:
            if not all(connection.execute("SELECT 1 FROM history WHERE id = ?", (id,)).fetchall() for id in ids):
                return False
            _delete(connection, ids)
            _insert(connection, segments)
        return True

    def trim(self, before: float, size: int) -> None:
        has_more = not is_absent(self._file)
        while has_more:
            with self._writing() as connection:
                is_too_large = _used_bytes(connection) > size * TRIM_TO
                has_more = _trim_some(connection, float("inf") if is_too_large else before, size)
                # Rows without a kind expire after an hour, other gaps with the segments, and 'before' never.
                connection.execute(
                    "DELETE FROM history_gaps WHERE kind <> 'before' AND until < CASE kind WHEN '' THEN"
                    " strftime('%s', 'now') - 3600 ELSE ? END",
                    (before,),
                )

    def size(self) -> int:
        return 0 if is_absent(self._file) else self._file.stat().st_size

    def _rows(self, statement: str, *values: Any) -> list[Any]:
        with self._connection(create=False) as connection:
            return [] if connection is None else connection.execute(statement, values).fetchall()

    @contextmanager
    def _writing(self) -> Iterator[sqlite3.Connection]:
        with self._connection(create=True) as connection:
            assert connection is not None
            connection.execute("BEGIN IMMEDIATE")
            yield connection
            connection.execute("COMMIT")

    @contextmanager
    def _connection(self, create: bool) -> Iterator[sqlite3.Connection | None]:
        """Yields a connection. If the file or its tables are missing, creates them with ``create``, and otherwise
        yields None. Converts OSError and sqlite3.Error, also of the block, into BrokerError."""
        try:
            if is_absent(self._file):
                if not create:
                    yield None
                    return
                self._create_file()
            with self._borrow_connection() as connection:
                ((version,),) = connection.execute("PRAGMA user_version")
                if create and version < VERSION:
                    connection.executescript(_TABLES)
                yield connection if create or version else None
        except (OSError, sqlite3.Error) as error:
            if faults.kind(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                raise BrokerError(f"{self.where} is damaged ({error}): delete it to begin a new history") from error
            if self._broker is not None and (advice := faults.explain_unshared_files(error, self._broker)):
                raise BrokerError(advice) from error
            raise BrokerError(faults.explain(error, self.where)) from error

    @contextmanager
    def _borrow_connection(self) -> Iterator[sqlite3.Connection]:
        """Yields the idle connection or a new one. Closes it if the block raises, which rolls back."""
        status = self._file.stat()
        owner = os.getpid(), status.st_dev, status.st_ino
        connection = self._idle_connections.pop(owner, None)
        is_new = connection is None
        if connection is None:
            _close_all(self._idle_connections)
            connection = sqlite3.connect(
                self._file, timeout=LOCK_TIMEOUT, isolation_level=None, check_same_thread=False
            )
        try:
            if is_new:
                connection.executescript("PRAGMA synchronous = NORMAL; PRAGMA secure_delete = ON")
            yield connection
        except BaseException:
            connection.close()
            raise
        if self._idle_connections.setdefault(owner, connection) is not connection:
            connection.close()

    def _create_file(self) -> None:
        if self._broker is not None:
            sidecar_files.folder(self._broker, FOLDER_SUFFIX)
        with suppress(FileExistsError):
            os.close(os.open(self._file, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))
            if self._broker is not None:
                sidecar_files.share(self._file, self._broker)


def _close_all(connections: dict[Any, sqlite3.Connection]) -> None:
    with suppress(KeyError):
        while True:
            _, connection = connections.popitem()
            connection.close()


def _insert(connection: sqlite3.Connection, segments: Sequence[Segment]) -> None:
    for segment in segments:
        row = segment.queue, segment.first, segment.last, segment.hour, segment.size
        segment_id = connection.execute("INSERT INTO history VALUES (NULL, ?, ?, ?, ?, ?)", row).lastrowid
        connection.execute("INSERT INTO history_bodies VALUES (?, ?)", (segment_id, segment.body))
        bounds = segment.prefix, segment.low, segment.high, segment_id
        connection.execute("UPDATE history_ranges SET prefix = ?, low = ?, high = ? WHERE segment = ?", bounds)
        keys = [(bucket, segment_id, hashes) for bucket, hashes in enumerate(segment.keys) if hashes]
        connection.executemany("INSERT INTO history_keys VALUES (?, ?, ?)", keys)


def _delete(connection: sqlite3.Connection, ids: Sequence[int]) -> None:
    for statement in _DELETE:
        connection.executemany(statement, [(id,) for id in ids])


def _used_bytes(connection: sqlite3.Connection) -> int:
    statement = "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count,"
    return int(connection.execute(f"{statement} pragma_page_size").fetchall()[0][0])


def _trim_some(connection: sqlite3.Connection, before: float, size: int) -> bool:
    """Deletes the oldest segments that end before the time ``before``, and extends the gap ``TRIMMED`` over them.
    Stops at a hundredth of ``size``, which keeps the journal small. Returns whether there were any."""
    oldest = "SELECT id, last, size FROM history WHERE last < ? ORDER BY last LIMIT 500"
    ids = []
    until = 0.0
    room = min(size // 100, 4_000_000)
    for segment_id, last, segment_size in connection.execute(oldest, (before,)).fetchall():
        ids.append(segment_id)
        until = last
        room -= segment_size
        if room <= 0:
            break
    if ids:
        _delete(connection, ids)
        connection.execute(_SET_GAP, (TRIMMED, 0, until, "before", ""))
    return bool(ids)
