"""The statements with which a session claims and settles events.

``README.md`` in this package explains the claim, with an example."""

from functools import cache
from typing import Final

from .lanes import URGENT, beside
from .late_commits import late_rows
from .liveness import IS_REGISTERED
from .namespace import lock_number
from .pauses import is_open
from .schema import NOW

_IS_OPEN: Final = is_open("split_part($1, '#', 1)")


@cache
def lock_of(schema: str, lane: str) -> int:
    """Returns the advisory lock key for ``LOCK``, which serialises the claims of a lane and its counterpart
    (``beside``)."""
    return lock_number(schema, f"claim {beside(lane) if lane.endswith(URGENT) else lane}")


@cache
def lock_of_lines(schema: str, queue: str) -> int:
    """Returns the advisory lock key that serialises the changes of a queue's lines. Take it before that of a lane."""
    return lock_number(schema, f"lines {queue}")


def late_events(lane: str, position: str, columns: str = "seq", most: str = "") -> str:
    """Returns SQL for the events of a lane that were committed late (see ``late_rows``).

    A restored row keeps the ``xid`` of its old server, which this one may assign later. Such a row is not late, and
    it is recognised by having been inserted before that transaction began.
    """
    where = f"{position}.seq > 0 AND lane = {lane} AND age(xmin) <= age(xid::xid)"
    rows = f"SELECT {columns} FROM postroom.events WHERE {where}"  # noqa: S608
    return late_rows(rows, position, most)


LINES_PLACE: Final = -1
"""The ``place`` of a claim from a queue's lines, to which its events return."""
EXCLUSIVE_PLACE: Final = -2
"""The same, if its events keep others from starting. It outlasts a lost connection (see ``liveness``)."""

UNHELD_ID: Final = "-(random() * 2 ^ 62)::bigint"
"""SQL for the id of a claim that no session has made."""

# In a statement of its own, so that the next one sees what the last claim has committed. The commit is asynchronous.
# That is safe because only a crash or a failover can undo it, and the new epoch then discards all claims anyway.
LOCK: Final = "SELECT pg_advisory_xact_lock($1), set_config('synchronous_commit', 'off', true)"

# $1 lane, $2 limit, $3 session, $4 id of the new claim, $5 whether to claim from a paused or fenced lane too
# Returns the number of events, and whether they were given back: then others may wait behind them, however few. The
# number is 0 if the session may not claim from this lane now, and there is no row if the lane is empty.
CLAIM: Final = f"""
WITH me AS MATERIALIZED (
    -- The row of the session, locked so that nobody removes it before the commit.
    SELECT {IS_REGISTERED.format("$3")} FOR KEY SHARE
), position AS MATERIALIZED (
    -- How far the lane is handed out. No row, so no claim, if the session is gone or the lane is paused or fenced.
    SELECT *, pg_current_snapshot() AS now FROM (
        (SELECT place, seq, seen, held FROM postroom.positions WHERE lane = $1 ORDER BY place DESC LIMIT 1)
        UNION ALL SELECT 0, 0, '1:1:', '{{}}' LIMIT 1
    ) newest
    WHERE EXISTS (SELECT FROM me)
      AND ($5 OR {_IS_OPEN})
      AND ($5 OR NOT EXISTS (SELECT FROM postroom.claims WHERE id = ANY (newest.held) AND holder IS NOT NULL))
), back AS MATERIALIZED (
    -- The oldest returned claim, split at the limit. If there is one, nothing else is taken.
    SELECT id, returns, its.place, seqs[:$2] AS first, seqs[$2 + 1:] AS rest FROM position, postroom.claims its
    WHERE lane = $1 AND holder IS NULL AND position.seq > 0 ORDER BY its.place, seqs[1] LIMIT 1
), late AS MATERIALIZED (
    -- All events up to the position that its snapshot has not seen.
    SELECT seq, row_number() OVER (ORDER BY seq) AS number FROM (
        SELECT e.seq FROM position, LATERAL {late_events("$1", "position")} e
    ) missed WHERE NOT EXISTS (SELECT FROM back)
), ahead AS MATERIALIZED (
    -- The events beyond the position, as far as the late ones leave room.
    SELECT e.seq FROM position, LATERAL (
        SELECT e.seq FROM postroom.events e WHERE lane = $1 AND e.seq > position.seq
        ORDER BY e.seq LIMIT greatest(0, $2 - (SELECT count(*) FROM late))) e
    WHERE NOT EXISTS (SELECT FROM back)
), claim AS (
    -- The new claim. Returned events keep their place and their count of returns.
    INSERT INTO postroom.claims (id, place, holder, returns, lane, seqs)
    SELECT $4, place, $3, returns, $1, first FROM back
    UNION ALL
    SELECT $4, (SELECT place + 1 FROM position), $3, 0, $1, array_agg(seq ORDER BY seq)
    FROM (SELECT seq FROM late WHERE number <= $2 UNION ALL SELECT seq FROM ahead) taken HAVING count(*) > 0
    RETURNING cardinality(seqs) AS size
), beyond AS (
    -- Late events over the limit become returned claims, because the new snapshot no longer marks them as late.
    INSERT INTO postroom.claims (id, place, lane, seqs)
    SELECT {UNHELD_ID}, (SELECT place + 1 FROM position), $1, array_agg(seq ORDER BY seq)
    FROM late WHERE number > $2 GROUP BY (number - 1) / 1000
), used AS (
    -- The returned claim is deleted if all of it was taken.
    DELETE FROM postroom.claims WHERE id = (SELECT id FROM back WHERE cardinality(rest) = 0)
), stale AS (
    -- At position 0, which lines leave behind, all events are ahead. Returned claims would repeat some.
    DELETE FROM postroom.claims WHERE (SELECT seq FROM position) = 0 AND lane = $1 AND holder IS NULL
), cut AS (
    -- The returned claim keeps what was over the limit.
    UPDATE postroom.claims SET seqs = (SELECT rest FROM back)
    WHERE id = (SELECT id FROM back WHERE cardinality(rest) > 0)
), next AS (
    -- The new position. It keeps the old snapshot if late events were not looked for.
    INSERT INTO postroom.positions (lane, place, seq, seen, held)
    SELECT $1, place + 1, coalesce((SELECT max(seq) FROM ahead), seq),
           CASE WHEN EXISTS (SELECT FROM back) THEN seen ELSE now END, held
    FROM position WHERE EXISTS (SELECT FROM claim)
), old AS (
    -- The position that it replaces.
    DELETE FROM postroom.positions
    WHERE lane = $1 AND place = (SELECT place FROM position) AND EXISTS (SELECT FROM claim)
)
SELECT size, EXISTS (SELECT FROM back) FROM claim
UNION ALL SELECT 0, false WHERE NOT EXISTS (SELECT FROM position)
"""  # noqa: S608

# The short form of ``CLAIM``, for a lane that was empty a moment ago. It claims all new events or none. The
# server runs it faster, because it sets up every part of a statement, whether that is used or not.
# $1 to $4 as above. Returns the number of events, or no row if only ``CLAIM`` can handle the lane as it is now.
CLAIM_ALL: Final = f"""
WITH new AS MATERIALIZED (
    -- The late and the next events, up to one over the limit. No row if the lane is fenced or has returned claims.
    SELECT place, ARRAY(
        SELECT seq FROM (
            (SELECT e.seq FROM postroom.events e WHERE lane = $1 AND e.seq > position.seq ORDER BY e.seq)
            UNION ALL SELECT e.seq FROM {late_events("$1", "position")} e
            LIMIT $2 + 1
        ) e ORDER BY seq) AS seqs
    FROM (SELECT * FROM postroom.positions WHERE lane = $1 ORDER BY place DESC LIMIT 1) position
    WHERE (held = '{{}}' OR (SELECT true FROM postroom.claims WHERE id = ANY (held) LIMIT 1) IS NULL)
      AND EXISTS (SELECT {IS_REGISTERED.format("$3")} FOR KEY SHARE)
      AND {_IS_OPEN}
      AND (SELECT true FROM postroom.claims WHERE lane = $1 AND holder IS NULL ORDER BY place LIMIT 1) IS NULL
), claim AS (
    -- The new claim, if they all fit.
    INSERT INTO postroom.claims (id, place, holder, lane, seqs)
    SELECT $4, place + 1, $3, $1, seqs FROM new WHERE cardinality(seqs) BETWEEN 1 AND $2
), next AS (
    -- The position moves past them.
    UPDATE postroom.positions SET place = place + 1, seen = pg_current_snapshot(),
        seq = greatest(seq, (SELECT seqs[cardinality(seqs)] FROM new))
    WHERE lane = $1 AND place = (SELECT place FROM new WHERE cardinality(seqs) BETWEEN 1 AND $2)
)
SELECT cardinality(seqs) FROM new WHERE cardinality(seqs) <= $2
"""  # noqa: S608


def events(lane: str, numbers: str) -> str:
    """Returns a subquery, aliased ``e``, for the events of ``lane`` whose ``seq`` is in the sorted array ``numbers``.
    Both arguments are SQL.

    If the numbers have no gaps, one index scan finds them all. Otherwise OFFSET forces a lookup for each: the planner
    may believe that the lane is short, and read all of it."""
    has_no_gaps = f"{numbers}[cardinality({numbers})] - {numbers}[1] < cardinality({numbers})"
    return f"""(
    SELECT ctid, * FROM postroom.events
    WHERE lane = {lane} AND seq >= {numbers}[1] AND seq <= {numbers}[cardinality({numbers})] AND {has_no_gaps}
    UNION ALL
    SELECT e.* FROM unnest({numbers}) its (seq), LATERAL (
        SELECT ctid, * FROM postroom.events WHERE lane = {lane} AND seq = its.seq OFFSET 0) e
    WHERE NOT {has_no_gaps}
) e"""  # noqa: S608


# Not part of the claim: a client that hangs while it reads would keep the lane's lock. $1 claim, $2 session, $3 lane
# OFFSET keeps the planner from the index of holders, in which all that this session has ever held may still be.
FETCH: Final = f"""
SELECT e.seq, e.id, headers, published, body, returns
FROM (SELECT * FROM postroom.claims WHERE id = $1 OFFSET 0) claim, LATERAL {events("$3", "claim.seqs")}
WHERE holder = $2
"""  # noqa: S608

_LOCK_SESSION: Final = f"me AS MATERIALIZED (SELECT {IS_REGISTERED.format('$1')} FOR KEY SHARE)"
"""Locks the session's row, so that it cannot be removed during the transaction. A removed session changes nothing."""


def _settle(returning: str, answer: str) -> str:
    return f"""
WITH {_LOCK_SESSION}, done AS (
    DELETE FROM postroom.events
    WHERE ctid = ANY (ARRAY(SELECT ctid FROM {events("$2", "($3::bigint[])")})) AND EXISTS (SELECT FROM me)
    {returning}
), used AS (
    DELETE FROM postroom.claims WHERE id = ANY ($4) AND EXISTS (SELECT FROM me)
)
SELECT count(*) FROM {answer}
"""  # noqa: S608


# $2 lane, $3 events that are done, $4 claims that are done with them
SETTLE: Final = _settle("", "me")
SETTLE_AND_COUNT: Final = _settle("RETURNING seq", "done")
"""Like ``SETTLE``, but returns the number of deleted events, which takes a tenth longer."""

# The next statements concern one event: $2 lane, $3 number.
_DELETE_EVENT: Final = f"""
WITH {_LOCK_SESSION}, it AS (
    DELETE FROM postroom.events WHERE lane = $2 AND seq = $3 AND EXISTS (SELECT FROM me) RETURNING *
)"""  # noqa: S608

# $4 headers, $5 delay
DELAY: Final = f"""{_DELETE_EVENT}
INSERT INTO postroom.delayed (due, published, lane, id, headers, body)
SELECT {NOW} + $5, published, lane, id, $4, body FROM it
"""  # noqa: S608
REQUEUE: Final = f"""{_DELETE_EVENT}
INSERT INTO postroom.events (published, since, lane, id, headers, body)
SELECT published, {NOW}, lane, id, $4, body FROM it
"""  # noqa: S608
# $5 queue
BURY: Final = f"""{_DELETE_EVENT}
INSERT INTO postroom.dead (published, queue, id, headers, body) SELECT published, $5, id, $4, body FROM it
"""  # noqa: S608


def _locked(lanes: str, numbers: str) -> str:
    """Returns SQL that selects the ``seq`` of each event in ``lanes`` and ``numbers`` whose row another transaction
    has locked. Both arguments are SQL arrays. The query locks the other rows."""
    rows = f"SELECT seq FROM postroom.events WHERE lane = ANY ({lanes}::text[]) AND seq = ANY ({numbers}::bigint[])"  # noqa: S608
    return f"{rows} AND seq <> ALL (ARRAY({rows} FOR UPDATE SKIP LOCKED))"


LOCKED: Final = _locked("$1", "$2")

# Changes nothing if one of the rows is locked. $2 lanes, $3 events
NOTE: Final = f"""
WITH {_LOCK_SESSION} UPDATE postroom.events SET headers = $4
WHERE lane = ANY ($2::text[]) AND seq = ANY ($3::bigint[]) AND EXISTS (SELECT FROM me)
  AND NOT EXISTS ({_locked("$2", "$3")})
"""  # noqa: S608

# $2 claim, $3 events of it that go back, $4 those that stay, $5 id of the claim for those that go back
GIVE_BACK: Final = f"""
WITH {_LOCK_SESSION}, back AS (
    INSERT INTO postroom.claims (id, place, returns, lane, seqs)
    SELECT $5, place, returns, lane, $3 FROM postroom.claims WHERE id = $2 AND place >= 0 AND EXISTS (SELECT FROM me)
), used AS (
    DELETE FROM postroom.claims WHERE id = $2 AND cardinality($4::bigint[]) = 0 AND EXISTS (SELECT FROM me)
)
UPDATE postroom.claims SET seqs = $4 WHERE id = $2 AND cardinality($4) > 0 AND EXISTS (SELECT FROM me)
"""  # noqa: S608

# Delayed events that are due go behind those that wait, in the order in which they were due. The index finds them
# only if NOW is one value, which a query of its own makes of it. $1 lock, $2 limit, $3 for how many seconds they may
# be overdue: while any session keeps a transaction open, a scan from the beginning reads past all that was due since.
# Returns the number of events for each lane, and a row without a lane that has the time up to which it has looked.
PROMOTE: Final = f"""
WITH turn AS MATERIALIZED (
    SELECT pg_try_advisory_xact_lock($1) AS mine, {NOW} AS now
), due AS (
    DELETE FROM postroom.delayed WHERE seq = ANY (ARRAY(
        SELECT seq FROM postroom.delayed WHERE due <= (SELECT now FROM turn) AND due > (SELECT now FROM turn) - $3
          AND (SELECT mine FROM turn)
        ORDER BY due, seq LIMIT $2 FOR UPDATE SKIP LOCKED))
    RETURNING *
), ready AS (
    INSERT INTO postroom.events (published, since, lane, id, headers, body)
    SELECT published, due, lane, id, headers, body FROM due ORDER BY due, seq
    RETURNING lane
)
SELECT lane, count(*), NULL FROM ready GROUP BY lane UNION ALL SELECT NULL, 0, now FROM turn
"""  # noqa: S608
