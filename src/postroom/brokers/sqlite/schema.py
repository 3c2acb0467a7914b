"""The tables, and their upgrades.

An event is one row of ``events`` from publish until it is done. Its ``state`` says where it is, and each state has
a partial index of its own, so that no step costs more when another state has a million rows:

    BLOCKED ──the one before it in its key is gone──┐
                                                    ▼
                                                  READY ──claimed──► IN_HAND ──acknowledged──► (gone)
                                                    ▲                  │  └────buried────► a row of ``dead``
                                                    │ due              │ rescheduled
                                                  DELAYED ◄────────────┘

``seq`` is the place in the queue: the next free number, so that order of arrival is order of delivery. An event that
was delayed gets its number when it becomes due, behind those that wait. An event with a ``key`` is BLOCKED while
an earlier one of its key is there, in whatever state; two triggers ensure that, so that no statement can forget it,
and a claim costs no more however many are blocked. ``due`` is in seconds since the epoch, because
it must outlive a reboot; in a ready row it tells since when the event has been ready, if not since it was published.
``since`` is when an event was delayed or made due. If that is in the future, the clock was set back.

Urgent events have numbers below 0, in every state, so they come first. ``NEXT_URGENT`` is the place behind them. All
others get the highest number plus 1 from SQLite. So that this is above 0, the row 0 is always there. It is no event.

A row of ``holds`` is a session. ``events.holder`` and ``subscriptions.hold`` have its ``id``. ``lines`` has the order
in which the events of a queue with keys may start (``lines.py``). ``held_queues`` says until when a ``Retry`` has
held a whole queue (``pauses.py``). ``deleted_queues`` hides rows of ``queues`` (``deletion.py``). ``controls`` has
the limits and pauses that were set at run time (``controls.py``).
"""

import sqlite3
import sys
from typing import Final

from postroom.base.databases.tables import BROKER_FILE_ID
from postroom.base.wire.headers import NOT_BEFORE
from postroom.brokers.tables import results
from postroom.brokers.tables.controls import ControlStatements
from postroom.errors import BrokerError

READY: Final = 0
DELAYED: Final = 1
IN_HAND: Final = 2
BLOCKED: Final = 3
NONE: Final = -1  # the state of placeholder rows, which are not events

NOW: Final = "(julianday('now') - 2440587.5) * 86400.0"
"""SQL for the current time, in seconds since the epoch. The epoch is the Julian day 2440587.5."""

_LABEL: Final = f'"{NOT_BEFORE}":'
IS_TIMED: Final = f"instr(headers, '{_LABEL}') > 0"
"""SQL for whether an event waits in its line until the time in its header ``NOT_BEFORE``."""
TIMED_DUE: Final = f"CAST(substr(headers, instr(headers, '{_LABEL}') + {len(_LABEL)}, 24) AS REAL)"
"""SQL for that time. The index ``timed`` stores both expressions, so they must not change."""

NEXT_URGENT: Final = (
    "(SELECT coalesce((SELECT seq FROM events WHERE seq < 0 ORDER BY seq DESC LIMIT 1), -1 << 62) + 1)"
)
"""SQL for the sequence number of the next urgent event. It can number only one event per statement."""

RETURNED_STATE: Final = f"""
CASE WHEN key IS NOT NULL AND EXISTS (
    SELECT 1 FROM events earlier
    WHERE earlier.queue = events.queue AND earlier.key = events.key AND earlier.seq < events.seq
) THEN {BLOCKED} ELSE {READY} END"""  # noqa: S608
"""SQL for the state of an event that returns from a session, which may have held several of its key."""

VERSION: Final = 11
"""The schema's version, which each upgrade increments."""
GENERATION: Final = 1000
"""Old processes keep working with an upgraded file, because upgrades only add to the schema. An incompatible upgrade
raises the version to the next multiple of this number, and old processes then refuse the file."""
OLDEST_SQLITE: Final = (3, 26)

CONTROL_STATEMENTS: Final = ControlStatements(
    "controls", "?", "{select} AND key IN (SELECT value FROM json_each(?2))"
)

TABLES: Final = (
    """
CREATE TABLE IF NOT EXISTS queues (
    id INTEGER PRIMARY KEY,
    name TEXT NOT NULL UNIQUE,
    paused INTEGER NOT NULL DEFAULT 0
)""",
    "CREATE INDEX IF NOT EXISTS paused ON queues (id) WHERE paused = 1",
    "CREATE TABLE IF NOT EXISTS deleted_queues (queue INTEGER PRIMARY KEY)",
    "CREATE TABLE IF NOT EXISTS held_queues (queue INTEGER PRIMARY KEY, until REAL NOT NULL)",
    """
CREATE TABLE IF NOT EXISTS events (
    seq INTEGER PRIMARY KEY,
    queue INTEGER NOT NULL,
    state INTEGER NOT NULL,
    holder INTEGER,
    returns INTEGER NOT NULL DEFAULT 0,
    due REAL,
    published REAL NOT NULL,
    id TEXT NOT NULL,
    headers TEXT,
    body BLOB NOT NULL,
    key TEXT,
    since REAL
)""",
    f"INSERT OR IGNORE INTO events (seq, queue, state, published, id, body) VALUES (0, 0, {NONE}, 0, '', x'')",  # noqa: S608
    f"CREATE INDEX IF NOT EXISTS ready ON events (queue) WHERE state = {READY}",
    f"CREATE INDEX IF NOT EXISTS delayed ON events (due) WHERE state = {DELAYED}",
    f"CREATE INDEX IF NOT EXISTS delayed_in_queue ON events (queue, due) WHERE state = {DELAYED}",
    f"CREATE INDEX IF NOT EXISTS delayed_by_id ON events (queue, id) WHERE state = {DELAYED}",
    f"CREATE INDEX IF NOT EXISTS delayed_since ON events (since) WHERE state = {DELAYED}",
    f"CREATE INDEX IF NOT EXISTS in_hand ON events (holder) WHERE state = {IN_HAND}",
    f"CREATE INDEX IF NOT EXISTS blocked ON events (queue) WHERE state = {BLOCKED}",
    f"CREATE INDEX IF NOT EXISTS timed ON events (queue, state, {TIMED_DUE}) WHERE {IS_TIMED}",
    # It has neither the state, which changes, nor the queue, with which a claim might prefer it.
    "CREATE INDEX IF NOT EXISTS events_by_id ON events (id)",
    "CREATE INDEX IF NOT EXISTS of_a_key ON events (queue, key, seq) WHERE key IS NOT NULL",
    f"""
CREATE TRIGGER IF NOT EXISTS block AFTER INSERT ON events
WHEN new.key IS NOT NULL AND new.state = {READY}
     AND EXISTS (SELECT 1 FROM events WHERE queue = new.queue AND key = new.key AND seq < new.seq)
BEGIN
    UPDATE events SET state = {BLOCKED} WHERE seq = new.seq;
END""",  # noqa: S608
    f"""
CREATE TRIGGER IF NOT EXISTS unblock AFTER DELETE ON events WHEN old.key IS NOT NULL
BEGIN
    UPDATE events SET state = {READY} WHERE state = {BLOCKED}
        AND seq = (SELECT min(seq) FROM events WHERE queue = old.queue AND key = old.key);
END""",  # noqa: S608
    """
CREATE TABLE IF NOT EXISTS dead (
    seq INTEGER PRIMARY KEY AUTOINCREMENT,
    queue INTEGER NOT NULL,
    published REAL NOT NULL,
    id TEXT NOT NULL,
    headers TEXT,
    body BLOB NOT NULL
)""",
    "CREATE INDEX IF NOT EXISTS dead_in_queue ON dead (queue)",
    "CREATE INDEX IF NOT EXISTS dead_by_id ON dead (id)",
    """
CREATE TABLE IF NOT EXISTS holds (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    name TEXT NOT NULL,
    lock TEXT NOT NULL,
    socket TEXT,
    lease REAL NOT NULL
)""",
    """
CREATE TABLE IF NOT EXISTS subscriptions (
    queue INTEGER NOT NULL,
    hold INTEGER NOT NULL,
    waiting INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (queue, hold)
) WITHOUT ROWID""",
    """
CREATE TABLE IF NOT EXISTS replies (
    seq INTEGER PRIMARY KEY,
    caller TEXT NOT NULL,
    id TEXT NOT NULL,
    expires REAL NOT NULL,
    headers TEXT,
    body BLOB NOT NULL
)""",
    "CREATE INDEX IF NOT EXISTS replies_of_caller ON replies (caller)",
    "CREATE INDEX IF NOT EXISTS replies_expiring ON replies (expires)",
    """
CREATE TABLE IF NOT EXISTS streams (
    "offset" INTEGER PRIMARY KEY AUTOINCREMENT,
    stream TEXT NOT NULL,
    total INTEGER NOT NULL,
    published REAL NOT NULL,
    id TEXT NOT NULL,
    headers TEXT,
    body BLOB NOT NULL
)""",
    'CREATE INDEX IF NOT EXISTS entries_of_stream ON streams (stream, "offset")',
    "CREATE UNIQUE INDEX IF NOT EXISTS ids_of_stream ON streams (stream, id)",
    """
CREATE TABLE IF NOT EXISTS lines (
    queue INTEGER NOT NULL,
    key TEXT NOT NULL,
    version INTEGER NOT NULL,
    timer REAL,
    state BLOB NOT NULL,
    PRIMARY KEY (queue, key)
) WITHOUT ROWID""",
    "CREATE INDEX IF NOT EXISTS lines_by_timer ON lines (queue, timer) WHERE timer IS NOT NULL",
    """
CREATE TABLE IF NOT EXISTS controls (
    queue TEXT NOT NULL,
    key TEXT NOT NULL,
    setting TEXT NOT NULL,
    value REAL,
    fields TEXT NOT NULL,
    changed_at REAL NOT NULL,
    version INTEGER NOT NULL,
    PRIMARY KEY (queue, key, setting)
) WITHOUT ROWID""",
    *CONTROL_STATEMENTS.create_indexes,
    *results.SQLITE,
    f"PRAGMA application_id = {BROKER_FILE_ID}",
)


def queue_id(connection: sqlite3.Connection, queue: str) -> int | None:
    """Returns the queue's id in this file, or None if the queue does not exist."""
    rows = connection.execute("SELECT id FROM queues WHERE name = ?", (queue,)).fetchall()
    return int(rows[0][0]) if rows else None


def declare(connection: sqlite3.Connection, queue: str) -> int:
    """Returns the queue's id, creating the queue if necessary. Call it in a transaction."""
    number = queue_id(connection, queue)
    if number is None:
        number = connection.execute("INSERT INTO queues (name) VALUES (?)", (queue,)).lastrowid
    else:
        connection.execute("DELETE FROM deleted_queues WHERE queue = ?", (number,))
    assert number is not None
    return number


def prepare(connection: sqlite3.Connection, path: str) -> None:
    """Configures a new connection, and creates or upgrades the tables. Raises sqlite3.Error, or BrokerError for a
    file of another program or of a newer Postroom, and for an SQLite that is too old."""
    if sqlite3.sqlite_version_info < OLDEST_SQLITE:
        needed = ".".join(map(str, OLDEST_SQLITE))
        raise BrokerError(
            f"{path} cannot be used: it needs SQLite {needed} or newer, and this Python has {sqlite3.sqlite_version}"
        )
    for pragma in (
        "synchronous = FULL",
        "secure_delete = FAST",  # Debian's default overwrites every deleted row, at a third of the speed
        "journal_size_limit = 67108864",  # 64 MiB
        "temp_store = MEMORY",
    ):
        connection.execute(f"PRAGMA {pragma}")
    if sys.platform == "darwin":  # there fsync alone does not reach the disk
        connection.execute("PRAGMA fullfsync = 1")
        connection.execute("PRAGMA checkpoint_fullfsync = 1")
    ((version,),) = connection.execute("PRAGMA user_version").fetchall()
    ((application,),) = connection.execute("PRAGMA application_id").fetchall()
    if application == BROKER_FILE_ID and version // GENERATION > VERSION // GENERATION:
        raise BrokerError(
            f"{path} was made by a newer Postroom (its schema is {version}, this one knows {VERSION}): "
            f"upgrade Postroom here"
        )
    _use_write_ahead_log(connection, path, is_own=application == BROKER_FILE_ID)
    if application != BROKER_FILE_ID or version < VERSION:
        _make_tables(connection, path)


def _use_write_ahead_log(connection: sqlite3.Connection, path: str, *, is_own: bool) -> None:
    """Turns the log on in a new file, and in a copy that has lost it, as one from ``VACUUM INTO`` has."""
    ((mode,),) = connection.execute("PRAGMA journal_mode").fetchall()
    if mode != "wal":
        if not is_own:
            _refuse_foreign(connection, path)
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")  # only an empty file accepts it
        ((mode,),) = connection.execute("PRAGMA journal_mode = WAL").fetchall()
    if mode != "wal":
        raise BrokerError(
            f"{path} cannot be shared between processes: its file system lacks what SQLite's write-ahead "
            f"log needs; put it on a local disk"
        )


def _make_tables(connection: sqlite3.Connection, path: str) -> None:
    """Creates the missing tables and indexes, and raises the schema's version. Raises BrokerError for another
    program's database. It is idempotent, because processes may race to call it."""
    with connection:  # commits in the end, or undoes it
        connection.execute("BEGIN IMMEDIATE")
        ((version,),) = connection.execute("PRAGMA user_version").fetchall()
        ((application,),) = connection.execute("PRAGMA application_id").fetchall()
        if application != BROKER_FILE_ID:
            _refuse_foreign(connection, path)
            version = 0
        for statement in TABLES:
            connection.execute(statement)
        connection.execute(f"PRAGMA user_version = {max(version, VERSION)}")


def _refuse_foreign(connection: sqlite3.Connection, path: str) -> None:
    if connection.execute("SELECT 1 FROM sqlite_master LIMIT 1").fetchall():
        raise BrokerError(f"{path} is the database of another program: give the broker a file of its own")
