"""Finds events that no claim would ever reach, and makes them ready again.

The invariant is that every row in ``events`` is either held by a session or will be handed out. A claim relies on
snapshots and sequence numbers for that, and ``epoch`` handles the known ways in which they lose their meaning. The
sweep checks the invariant itself, so it also repairs causes that nobody has thought of, such as a partial restore.
"""

import logging
import time
from collections.abc import Callable, Mapping
from typing import Final

from psycopg import errors

from postroom.brokers.lines.subscription import KeyedSubscription, LinesState

from . import claims, sequences
from .connection import PostgreSQLConnection
from .lanes import queue_of
from .timer import Timer

log = logging.getLogger("postroom.postgresql")

INTERVAL: Final = 10.0
"""The minimum seconds between two sweeps of a session."""
SHARE: Final = 0.01
"""The maximum share of its time that a session spends sweeping."""
TIMEOUT: Final = "1s"
"""The statement timeout of a sweep, which may have to read past millions of dead rows during a long transaction."""

_REPAIRED: Final = (
    "jobs of %s were hidden from the workers, for example after a partial restore of the database. "
    "Postroom has repaired the queue, and they are ready again"
)

_CLAIMED: Final = """
SELECT unnest(seqs) FROM postroom.claims c
WHERE c.lane = position.lane AND (holder IS NULL OR EXISTS (SELECT FROM postroom.sessions WHERE id = holder))
"""
_PASSED: Final = "SELECT seq FROM postroom.events e WHERE e.lane = position.lane AND e.seq <= position.seq"
_POSITIONS: Final = """
unnest($1::text[]) wanted (name), LATERAL (
    SELECT * FROM postroom.positions WHERE lane = wanted.name ORDER BY place DESC LIMIT 1) position
"""

_OCCUPIED: Final = f"SELECT name FROM {sequences.last_rows('events', 'lane')}"  # noqa: S608

# One statement has one snapshot, so this needs no lock. $1 lanes
_UNREACHABLE: Final = f"""
SELECT lane, number FROM {_POSITIONS}, LATERAL (
    SELECT count(*) AS number FROM (
        {_PASSED} EXCEPT {_CLAIMED} EXCEPT SELECT seq FROM {claims.late_events("position.lane", "position")} e
    ) missed
) unreachable WHERE number > 0
"""  # noqa: S608

# A poll for new events sees only those that this server has committed itself. $1 lanes
_WAITING: Final = """
SELECT name FROM unnest($1::text[]) name WHERE (
    SELECT true FROM postroom.events WHERE lane = name AND seq > coalesce((
        SELECT seq FROM postroom.positions WHERE lane = name ORDER BY place DESC LIMIT 1), 0)
    LIMIT 1)
"""

# Everything up to the position that is in no claim goes into claims without a holder, and the position gets a
# snapshot of this server. $1 the lane, as a list
_REPAIR: Final = f"""
WITH newest AS MATERIALIZED (
    SELECT position.* FROM {_POSITIONS}
), missed AS MATERIALIZED (
    SELECT lane, place, missed.seq, row_number() OVER (ORDER BY missed.seq) AS number
    FROM newest position, LATERAL ({_PASSED} EXCEPT {_CLAIMED}) missed
), orphans AS (
    DELETE FROM postroom.claims
    WHERE lane = ANY ($1) AND holder IS NOT NULL AND NOT EXISTS (SELECT FROM postroom.sessions WHERE id = holder)
), ready AS (
    INSERT INTO postroom.claims (id, place, lane, seqs)
    SELECT {claims.UNHELD_ID}, 0, lane, array_agg(seq ORDER BY seq) FROM missed GROUP BY lane, (number - 1) / 1000
)
UPDATE postroom.positions SET seen = pg_current_snapshot() WHERE (lane, place) IN (SELECT lane, place FROM newest)
"""  # noqa: S608


class Sweep:
    """The periodic sweep of one session. Call ``run`` when ``timer`` is due."""

    def __init__(self) -> None:
        self.timer = Timer()
        self._incomplete: dict[str, LinesState | None] = {}  # the lines that the last sweep has doubted

    def run(self, connection: PostgreSQLConnection, is_mine: Callable[[str], bool]) -> set[str]:
        """Makes the unreachable events of the selected lanes ready, advances lagging sequences, and schedules the
        next sweep. Returns the lanes that have ready events, or none if the search times out. Raises
        psycopg.Error."""
        began = time.monotonic()
        try:
            with connection.round_trip() as trip:
                trip.execute("SELECT set_config('statement_timeout', $1, true)", (TIMEOUT,))
                trip.execute(sequences.ADVANCE)
                lanes = [lane for (lane,) in trip.execute(_OCCUPIED).fetchall() if is_mine(lane)]
                broken = trip.execute(_UNREACHABLE, (lanes,))
                waiting = trip.execute(_WAITING, (lanes,))
        except errors.QueryCanceled:
            return set()
        finally:
            now = time.monotonic()
            self.timer.at = now + max(INTERVAL, (now - began) / SHARE)
        ready = {lane for (lane,) in waiting.fetchall()}
        for lane, number in broken.fetchall():
            _repair(connection, lane)
            ready.add(lane)
            text = "%d " + _REPAIRED
            log.warning(text, number, queue_of(lane))
        return ready

    def rebuild_incomplete_lines(self, queues: Mapping[str, KeyedSubscription]) -> None:
        """Takes the queues that have events although their lines are empty. If nothing has changed since the previous
        sweep found that too, the lines have missed these events."""
        previous = self._incomplete
        self._incomplete = {queue: keyed.last_round.state for queue, keyed in queues.items()}
        for queue, keyed in queues.items():
            if previous.get(queue) == self._incomplete[queue]:
                log.warning(_REPAIRED, queue)
                keyed.store.discard()
            keyed.on_arrived()


def unreachable(connection: PostgreSQLConnection) -> dict[str, int]:
    """Returns, by queue, how many events no session holds and no claim would reach. Changes nothing. Raises
    psycopg.Error."""
    lanes = [lane for (lane,) in connection.execute("SELECT DISTINCT lane FROM postroom.positions")]
    counts: dict[str, int] = {}
    for lane, number in connection.execute(_UNREACHABLE, (lanes,)):
        counts[queue_of(lane)] = counts.get(queue_of(lane), 0) + number
    return counts


def _repair(connection: PostgreSQLConnection, lane: str) -> None:
    """Makes a lane's unreachable events ready. The commit is asynchronous: a crash makes all events ready anyway."""
    with connection.round_trip() as trip:
        trip.execute(claims.LOCK, (claims.lock_of(connection.server.schema, lane),))
        trip.execute(_REPAIR, ([lane],))
