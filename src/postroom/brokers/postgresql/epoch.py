"""Detects that the database has crashed, failed over or moved, and makes the queues consistent again.

An epoch is a period in which the database has kept everything that was committed to it. The table ``epoch`` has one
row that names the current one. That row survives a clean restart and ``pg_upgrade``, but not the following:

- The table is unlogged. PostgreSQL empties it after a crash, and neither a replica, a base backup nor a logical
  subscriber has its contents.
- The row stores the id of the transaction that wrote it. A dump copies that value, but the restored row's ``xmin``
  differs from it.

A copy of the files of a stopped server, or of a template database, has a valid row and consistent tables. Only a
consumer that has stayed up needs to notice such a restore: see ``liveness.PostgreSQLRegistration``.

The first connection that finds no valid row begins a new epoch. It ends all sessions and discards their claims and
the positions of all lanes, which refer to transaction ids of the old server. Every event is then ready again, in
order.

Each delivery carries its epoch. Once that has ended, the consumer disregards the event's outcome, and the table
``results`` refuses its checkpoints, its result and its burial (``results.py``).
"""

from typing import Final

from psycopg import errors

from . import sequences
from .connection import PostgreSQLConnection
from .namespace import lock_number
from .schema import NOW

RECONNECT_GRACE: Final = 15.0
"""Seconds for which no other session gets the ordered and limited events of a session that has lost its connection.
In this time its consumer either reconnects and keeps them, or stops the handlers that run them."""

CURRENT: Final = "SELECT id, keys_from FROM postroom.epoch WHERE xmin = xid::xid"
"""Returns the current epoch, or no row if a new one must begin."""

_ENDED: Final = f"NOT EXISTS ({CURRENT})"

# Each statement tests the epoch again, because another process may have had the lock first. The first one waits for
# the transactions that have locked a session. The subscriptions are not left to their foreign key, which a restore
# adds last, and cannot add if a session is missing.
_DISCARD: Final = (
    f"SELECT FROM postroom.sessions WHERE {_ENDED} FOR UPDATE",
    f"DELETE FROM postroom.subscriptions WHERE {_ENDED}",  # noqa: S608
    f"DELETE FROM postroom.claims WHERE {_ENDED}",  # noqa: S608
    f"DELETE FROM postroom.positions WHERE {_ENDED}",  # noqa: S608
)
# Consumers of the previous epoch may still be running ordered or limited events. $1 seconds until they have stopped
_REPLACE: Final = f"""
WITH old AS (
    DELETE FROM postroom.epoch WHERE {_ENDED}
), sessions AS (
    DELETE FROM postroom.sessions WHERE {_ENDED} RETURNING id
)
INSERT INTO postroom.epoch (keys_from)
SELECT CASE WHEN EXISTS (SELECT FROM sessions) THEN {NOW} + $1 ELSE 0 END WHERE {_ENDED}
"""  # noqa: S608

HAS_ENDED: Final = "has crashed, failed over or been replaced since the job was delivered"
ASSERT_CURRENT: Final = f"""
(CASE WHEN EXISTS ({CURRENT} AND id = $1) THEN '0' ELSE 'the database {HAS_ENDED}' END)::int
"""
"""An expression that aborts its transaction with a data error unless $1 is the current epoch. Plain SQL has no
statement that raises an error, and a check in another transaction could reach another server behind a pooler."""


def ensure(connection: PostgreSQLConnection) -> None:
    """Begins a new epoch if the current one has ended. Any number of processes may call this at once.

    A connection that may not write leaves that to the next one that may. Raises psycopg.Error.
    """
    try:
        if not connection.execute(CURRENT):
            _begin(connection)
    except errors.ReadOnlySqlTransaction, errors.FeatureNotSupported, errors.InsufficientPrivilege:
        return  # a replica answers "not supported" when an unlogged table is read


def _begin(connection: PostgreSQLConnection) -> None:
    connection.execute(sequences.ADVANCE)
    with connection.round_trip() as trip:
        trip.execute("SELECT pg_advisory_xact_lock($1)", (lock_number(connection.server.schema, "epoch"),))
        for statement in _DISCARD:
            trip.execute(statement)
        trip.execute(_REPLACE, (RECONNECT_GRACE,))
