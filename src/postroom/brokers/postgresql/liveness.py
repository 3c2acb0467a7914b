"""Detects dead sessions, and releases their claims.

Each session has a row, and an advisory lock that the server releases when its connection ends. A process that hangs
keeps its connection, so there is a lease too. Behind a pooler, which gives each transaction another connection, there
is only the lease.

The server cannot tell a consumer that was killed from one that is about to reconnect. So when a connection ends, only
ordinary events are released at once. Those of ordered and limited queues stay with the session for
``epoch.RECONNECT_GRACE``. A consumer that reconnects registers a new session, which adopts whatever the previous one
still holds.
"""

import time
from typing import Final
from uuid import UUID

from msgspec import Struct

from postroom.brokers.tables.claims import LEASE
from postroom.errors import BrokerError

from . import epoch
from .connection import PostgreSQLConnection
from .namespace import SESSION_LOCKS
from .schema import NOW
from .timer import Timer

RENEW_INTERVAL: Final = 10.0
RENEWAL_GRACE: Final = 5.0
"""Seconds that other sessions get to reconnect or renew their leases after the database was unavailable."""


class PostgreSQLRegistration(Struct, frozen=True):
    """A new session. ``keys_in``: seconds until it may claim events of ordered and limited queues. ``database`` is
    the database's oid, ``started`` is the server's start time, and ``found_previous`` says whether the consumer's
    previous session still has its row."""

    session: int
    keys_in: float
    epoch: UUID
    database: int
    started: float
    found_previous: bool

    def continues(self, previous: PostgreSQLRegistration) -> bool:
        """Returns whether the database certainly has everything that was committed during the previous session.

        A server that was stopped may have been given older files. These cannot contain the previous session."""
        is_same_database = self.epoch == previous.epoch and self.database == previous.database
        return is_same_database and (self.started == previous.started or self.found_previous)


# $1 name, $2 whether the connection is direct, $3 the previous session
_REGISTER: Final = f"""
WITH epoch AS MATERIALIZED ({epoch.CURRENT}), me AS (
    INSERT INTO postroom.sessions (lease, name, direct) SELECT {NOW} + {LEASE}, $1, $2 FROM epoch RETURNING id
)
SELECT me.id, keys_from - {NOW}, epoch.id, (SELECT oid FROM pg_database WHERE datname = current_database()),
       extract(epoch FROM pg_postmaster_start_time())::float8,
       EXISTS (SELECT FROM postroom.sessions WHERE id = $3 AND name = $1)
FROM epoch, me
"""  # noqa: S608
# The lock is there before others see the row. $1 the number that the session has drawn, $2 its id
_RENUMBER: Final = f"""
UPDATE postroom.sessions SET id = $2::int WHERE id = $1
RETURNING CASE WHEN direct THEN pg_advisory_lock({SESSION_LOCKS}, $2::int) END
"""  # noqa: S608

IS_REGISTERED: Final = f"FROM postroom.sessions WHERE id = {{}} AND EXISTS ({epoch.CURRENT})"
"""The end of a query that finds a session's row if the session is still valid. Behind a pooler a connection outlives
its server, so each statement that changes claims checks the epoch too."""

# $1 session, $2 the length of the lease in seconds
RENEW_LEASE: Final = f"UPDATE postroom.sessions SET lease = {NOW} + $2 WHERE id = $1"  # noqa: S608

# Advisory locks are reentrant, so a session must not apply this test to itself.
IS_DEAD: Final = f"""
CASE WHEN lease < {NOW} THEN true
     WHEN direct THEN pg_try_advisory_xact_lock_shared({SESSION_LOCKS}, id::int) ELSE false END
"""
# Each session checks only its successors in a ring. However many there are, some live session precedes a dead one.
# $1 the calling session, or 0
_DEAD_NEAR: Final = f"""
SELECT id FROM (
    (SELECT * FROM postroom.sessions WHERE id > $1 ORDER BY id LIMIT 4)
    UNION ALL
    (SELECT * FROM postroom.sessions WHERE id < $1 ORDER BY id LIMIT 4)
) near WHERE {IS_DEAD}
"""  # noqa: S608
_DEAD: Final = f"SELECT id FROM postroom.sessions WHERE {IS_DEAD}"  # noqa: S608
LIVE: Final = f"SELECT id FROM postroom.sessions WHERE NOT {IS_DEAD}"  # noqa: S608

# A transaction of a session keeps its row locked. One that hangs in the middle of it must not block these statements.
# From here on only the shortened lease decides whether the session is alive. $1 caller, $2 seconds
_DISCONNECT: Final = f"""
UPDATE postroom.sessions SET direct = false, lease = least(lease, {NOW} + $2) WHERE id = ANY (ARRAY(
    SELECT id FROM postroom.sessions WHERE id <> $1 AND {IS_DEAD} FOR UPDATE SKIP LOCKED))
RETURNING id, lease < {NOW}
"""  # noqa: S608
_DELETE_OWN: Final = """
DELETE FROM postroom.sessions WHERE id = ANY (ARRAY(
    SELECT id FROM postroom.sessions WHERE id = ANY ($1::bigint[]) FOR UPDATE SKIP LOCKED))
RETURNING id
"""

# The next ones are statements of their own, which see all that the sessions have committed.
# $1 sessions, $2 those whose lease has expired. Exclusive claims have ``claims.EXCLUSIVE_PLACE``, or in release 0.4
# are listed by their lane's position.
_RELEASE: Final = """
UPDATE postroom.claims SET holder = NULL, returns = returns + 1
WHERE holder = ANY ($1) AND (holder = ANY ($2) OR place <> -2 AND NOT id = ANY (coalesce((
    SELECT held FROM postroom.positions p WHERE p.lane = claims.lane ORDER BY place DESC LIMIT 1), '{}')))
RETURNING lane
"""
_UNSUBSCRIBE: Final = "DELETE FROM postroom.subscriptions WHERE session = ANY ($1)"
_DELETE_IDLE: Final = """
DELETE FROM postroom.sessions
WHERE id = ANY ($1) AND NOT EXISTS (SELECT FROM postroom.claims WHERE holder = sessions.id)
"""
# $1 previous sessions, $2 the new one
_ADOPT: Final = """
UPDATE postroom.claims SET holder = $2, returns = returns + 1 WHERE holder = ANY ($1::bigint[])
RETURNING place, coalesce(seqs[1], 0), id, lane
"""
_EXISTING: Final = "SELECT id FROM postroom.sessions WHERE id = ANY ($1::bigint[])"


def register(connection: PostgreSQLConnection, name: str, previous: int = 0) -> PostgreSQLRegistration:
    """Inserts the row of a new session and, on a direct connection, takes its advisory lock. ``previous`` is the id
    of this consumer's last session, or 0. Raises psycopg.Error and EpochEnded.

    Ids rise, so that the oldest session of a queue keeps its keys. After a failover or a move the sequence may repeat
    numbers, and a session of the old server must not mistake another one's row for its own. So each epoch adds its
    own random offset.
    """
    with connection.round_trip() as trip:
        rows = trip.execute(_REGISTER, (name, connection.direct, previous)).fetchall()
        for number, keys_in, epoch_id, database, started, has_previous in rows:
            # The id is a key of an advisory lock, so it must fit into 31 bits. The offset takes at most half of the
            # range, which leaves room for the ids to rise before they wrap around.
            session = 1 << 30 | (epoch_id.int % (1 << 29) + number) % (1 << 30)
            trip.execute(_RENUMBER, (number, session))
            return PostgreSQLRegistration(
                session, keys_in, epoch_id, database, started=started, found_previous=has_previous
            )
    raise EpochEnded(f"{connection.server.shown} has just crashed, failed over or been restored: try again")


class EpochEnded(BrokerError):
    """A session cannot register until a new connection has begun the next epoch."""


class SessionLease:
    """The session of the consumer ``name``, which is replaced at each reconnection. All times are monotonic."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.session = 0
        self.epoch = ""
        self.previous: set[int] = set()  # this consumer's earlier sessions, which may still hold claims
        self.confirmed_at = 0.0  # when the server last confirmed the session
        self.keys_from = 0.0  # when it may claim events of ordered and limited queues
        self.removal_timer = Timer()  # when it may remove dead sessions
        self._registration: PostgreSQLRegistration | None = None
        self._renewal_timer = Timer()
        self._polled_at = 0.0

    def begin(self, registration: PostgreSQLRegistration, began: float) -> bool:
        """Changes to the session that was registered at ``began``. Returns whether the database may have been reset
        since the previous one."""
        now = time.monotonic()
        was_reset = False
        if self._registration is not None:
            self.removal_timer.at = now + RENEWAL_GRACE  # the others have probably lost their connections too
            was_reset = not registration.continues(self._registration)
        if was_reset:
            self.previous.clear()  # other consumers may have these ids now
        self._registration = registration
        self.session = registration.session
        self.epoch = str(registration.epoch)
        self.keys_from = now + registration.keys_in
        self.confirmed_at = self._polled_at = began
        self._renewal_timer.at = began + RENEW_INTERVAL
        return was_reset

    def renew(self, connection: PostgreSQLConnection, now: float) -> None:
        """Renews the lease if that is due. Each poll calls it."""
        if self._renewal_timer.is_due(now):
            connection.execute(RENEW_LEASE, (self.session, LEASE))
            self._renewal_timer.at = now + RENEW_INTERVAL
        if now >= self._polled_at + LEASE - RENEW_INTERVAL:
            # A table may have been locked. Then the other sessions could not renew their leases either.
            self.removal_timer.at = now + RENEWAL_GRACE
        self._polled_at = now

    def adopt(self, connection: PostgreSQLConnection) -> list[tuple[int, str]]:
        """Takes over the claims of the ``previous`` sessions, counting a return for each, and deletes those sessions.
        One remains if the server has not ended its last transaction yet. Returns the id and lane of each claim,
        oldest first."""
        with connection.round_trip() as trip:
            deleted = [session for (session,) in trip.execute(_DELETE_OWN, (list(self.previous),)).fetchall()]
            adopted = trip.execute(_ADOPT, (deleted, self.session))
            remaining = trip.execute(_EXISTING, (list(self.previous),))
        claims = [(claim, lane) for *_, claim, lane in sorted(adopted.fetchall())]
        self.previous = {session for (session,) in remaining.fetchall()}
        return claims


def remove_dead(connection: PostgreSQLConnection, me: int = 0) -> set[str]:
    """Releases the claims of sessions that are dead or hang, and deletes the sessions that then hold nothing. Returns
    the lanes of the released events. ``me``: the session that has this connection."""
    if me:
        suspects = connection.execute(_DEAD_NEAR, (me,))
    else:
        suspects = connection.execute(_DEAD)
    if not suspects:
        return set()
    with connection.round_trip() as trip:
        rows = trip.execute(_DISCONNECT, (me, epoch.RECONNECT_GRACE)).fetchall()
        dead = [session for session, _ in rows]
        released = trip.execute(_RELEASE, (dead, [session for session, expired in rows if expired]))
        trip.execute(_UNSUBSCRIBE, (dead,))
        trip.execute(_DELETE_IDLE, (dead,))
    return {lane for (lane,) in released.fetchall()}


def leave(connection: PostgreSQLConnection, me: int) -> None:
    """Deletes the session ``me`` and releases its lock. Its events become ready again, without counting a return."""
    with connection.round_trip() as trip:
        trip.execute("DELETE FROM postroom.sessions WHERE id = $1", (me,))
        trip.execute("DELETE FROM postroom.claims WHERE holder = $1 AND place < 0", (me,))  # they return to the lines
        trip.execute("UPDATE postroom.claims SET holder = NULL WHERE holder = $1", (me,))
    if connection.direct:
        connection.execute(f"SELECT pg_advisory_unlock({SESSION_LOCKS}, $1::int)", (me,))
