"""The statements with which a session finds out what other processes have changed. It runs them every second.

Their cost follows the events that have arrived since the previous poll, and not the number of subscriptions."""

from typing import Final

from .claims import late_events
from .late_commits import late_rows
from .liveness import IS_REGISTERED
from .schema import NOW

ARRIVALS_PER_QUEUE: Final = 20
"""If more new events than this are waiting for each subscribed queue, it is cheaper to look at every lane."""

# Returns whether the session is still registered, a snapshot, the seconds until the next delayed event is due, the
# leader, and a number that changes whenever a session comes or goes. The leader makes delayed events ready.
# $1 session, $2 as $3 of ``claims.PROMOTE``, $3 the time up to which delayed events are ignored
STANDING: Final = f"""
SELECT EXISTS (SELECT {IS_REGISTERED.format("$1")}), pg_current_snapshot()::text,
       (SELECT min(due) FROM postroom.delayed WHERE due > (SELECT greatest({NOW} - $2, $3))) - {NOW},
       coalesce(min(id) FILTER (WHERE direct), min(id)), sum(id + direct::int)::bigint
FROM postroom.sessions
"""  # noqa: S608

# A position for ``late_rows`` with the highest possible ``seq``, so that every row committed since $2 counts as late.
_PREVIOUS_POLL: Final = f"(SELECT $2::pg_snapshot AS seen, {2**63 - 1} AS seq) look"
_POSITION: Final = """LATERAL (
    (SELECT seq, seen FROM postroom.positions WHERE lane = wanted.lane ORDER BY place DESC LIMIT 1)
    UNION ALL SELECT 0, '1:1:' LIMIT 1
) position"""

# Returns the lanes, of all queues, that have an unclaimed event which was committed since the previous poll or was
# given back. A row without a lane means that there are more new events than $1, so that lanes may be missing. With 0,
# it reads no event.
# $2 the snapshot of the previous poll. The condition on xid selects the index ``events_by_arrival``.
ARRIVED: Final = f"""
WITH arrived AS MATERIALIZED (
    SELECT e.* FROM {_PREVIOUS_POLL}, LATERAL {
    late_rows("SELECT lane, seq, xid FROM postroom.events WHERE xid > '1'", "look", "LIMIT $1", order="xid")
} e LIMIT $1
)
SELECT wanted.lane FROM (
    SELECT lane, max(seq) AS last, array_agg(xid) AS transactions FROM arrived GROUP BY lane
) wanted, {_POSITION}
WHERE wanted.last > position.seq
   OR EXISTS (SELECT FROM unnest(transactions) xid WHERE NOT pg_visible_in_snapshot(xid, position.seen))
UNION ALL SELECT DISTINCT lane FROM postroom.claims WHERE holder IS NULL
UNION ALL SELECT NULL FROM arrived HAVING count(*) = $1
"""  # noqa: S608

# The same for the lanes in $1, with a lookup for each. Both statements skip the rows of a transaction that is still
# open, which may be millions.
READY: Final = f"""
SELECT wanted.lane FROM unnest($1::text[]) wanted (lane), {_POSITION}, {_PREVIOUS_POLL}
WHERE (SELECT true FROM {late_events("wanted.lane", "look", "seq, xid")} e
       WHERE e.seq > position.seq OR NOT pg_visible_in_snapshot(e.xid, position.seen) LIMIT 1)
"""  # noqa: S608

# Returns those of the queues in $1 that have events with keys.
# The planner would turn EXISTS into a join, which reads the whole table.
KEYED: Final = """
SELECT queue FROM unnest($1::text[]) queue
WHERE (SELECT true FROM postroom.events WHERE lane > queue || '#!' AND lane < queue || '$' LIMIT 1)
"""

# Returns the session's rank among the subscribers, and their number. $1 session, $2 the names under which it
# subscribes
RANKS: Final = """
SELECT queue, rank, size FROM unnest($2::text[]) known (queue), LATERAL (
    SELECT count(*) FILTER (WHERE session < $1) AS rank, count(*) AS size FROM postroom.subscriptions
    WHERE queue = known.queue
) present
WHERE size > 0
"""

QUESTIONS: Final = """
DELETE FROM postroom.questions WHERE seq = ANY (ARRAY(
    SELECT seq FROM postroom.questions WHERE session = $1 FOR UPDATE SKIP LOCKED))
RETURNING seq, asker, expires, queue, event, how
"""
