"""The SQL for the lines of a queue (``lines.py``). $1 is the queue, unless a comment says otherwise.

Each change gives a row of ``lines`` a higher version, and a reader takes the highest. So it passes none of the old
rows that an open transaction keeps.
"""

from typing import Final

from postroom.base.wire import headers as h

from .claims import EXCLUSIVE_PLACE, late_events
from .control_statements import newest_version
from .lanes import LINES
from .liveness import IS_REGISTERED
from .pauses import is_open, is_paused
from .schema import NOW

RESERVATION: Final = 0.25
"""Seconds for which a session whose rounds keep failing has the lines to itself."""


def _newest(key: str, columns: str, queue: str = "$1") -> str:
    where = f"queue = {queue} AND key = {key}"
    return f"(SELECT {columns} FROM postroom.lines WHERE {where} ORDER BY version DESC LIMIT 1)"  # noqa: S608


_NO_KEY: Final = "''::bytea"
_VERSION: Final = _newest(_NO_KEY, "version")
_HAS_FOREIGN: Final = "EXISTS (SELECT FROM postroom.subscriptions WHERE queue = $1)"
_ME: Final = f"EXISTS (SELECT {IS_REGISTERED.format('$2')} FOR KEY SHARE)"


def _subscribers(queue: str) -> str:
    return f"ARRAY(SELECT session FROM postroom.subscriptions s WHERE s.queue = {queue} || '{LINES}')"  # noqa: S608


# $2 session, $3 the version that it knows
# Returns whether the session is registered, the time, the head's version, its state if that has changed, whether
# another session has reserved the lines, the subscribers, whether the queue is paused, whether a session consumes it
# without lines, and the version of its controls.
STANDING: Final = f"""
SELECT EXISTS (SELECT {IS_REGISTERED.format("$2")}), {NOW}, version, CASE WHEN version <> $3 THEN state END,
       coalesce(reserved_by <> $2 AND reserved_until > {NOW}, false), {_subscribers("$1")},
       {is_paused("$1")}, {_HAS_FOREIGN}, {newest_version("$1")}
FROM (SELECT) one LEFT JOIN {_newest(_NO_KEY, "*")} head ON true
"""  # noqa: S608

# $1 queues, $2 the versions that the session has seen, or 0, $3 the subscribers that it has seen, with commas,
# $4 the versions of the controls that it has seen
CHANGES: Final = f"""
SELECT name FROM unnest($1::text[], $2::bigint[], $3::text[], $4::bigint[])
    seen (name, seen_version, seen_subscribers, seen_controls)
WHERE coalesce({_newest(_NO_KEY, "version", "name")}, 0) <> seen_version
   OR {newest_version("name")} <> seen_controls
   OR ARRAY(SELECT unnest({_subscribers("name")}) ORDER BY 1) <> string_to_array(seen_subscribers, ',')::bigint[]
   OR (SELECT true FROM postroom.subscriptions WHERE queue = name LIMIT 1)
"""  # noqa: S608
"""Tells a poll in which of these queues the lines or the controls have changed, or sessions have come or gone."""

# $2 session
RESERVE: Final = f"""
UPDATE postroom.lines SET reserved_by = $2, reserved_until = {NOW} + {RESERVATION}
WHERE ctid = {_newest(_NO_KEY, "ctid")} AND reserved_until < {NOW}
"""  # noqa: S608

END_RESERVATION: Final = f"""
UPDATE postroom.lines SET reserved_until = 0 WHERE ctid = {_newest(_NO_KEY, "ctid")} AND reserved_by = $2
"""  # noqa: S608

ONE_ROW: Final = f"SELECT state FROM {_newest('$2', 'state')} row"  # noqa: S608

# $2 keys, which include the head's. Only its version is returned.
READ: Final = f"""
SELECT wanted, version, CASE WHEN wanted <> '' THEN state END
FROM unnest($2::bytea[]) wanted, LATERAL {_newest("wanted", "version, state")} row
"""  # noqa: S608

TIMERS: Final = "SELECT key, timer FROM postroom.lines WHERE queue = $1 AND timer >= $2 ORDER BY timer LIMIT $3"

# $1 lanes, $2 the number in each
_BY_NUMBER: Final = """
SELECT wanted.lane, wanted.seq, e.* FROM unnest($1::text[], $2::bigint[]) wanted (lane, seq), LATERAL (
    SELECT {column} FROM postroom.events e WHERE e.lane = wanted.lane AND e.seq = wanted.seq OFFSET 0) e
"""
EXISTING: Final = _BY_NUMBER.format(column="headers")
BODIES: Final = _BY_NUMBER.format(column="body")

# $1 lanes. A claim without any event that still exists has one row of NULLs.
CLAIMS: Final = """
SELECT claim.id, holder, returns, claim.lane, e.seq, e.headers, e.published, e.id
FROM postroom.claims claim LEFT JOIN LATERAL (
    SELECT e.* FROM unnest(claim.seqs) number, LATERAL (
        SELECT seq, headers, published, id FROM postroom.events WHERE lane = claim.lane AND seq = number OFFSET 0) e
) e ON true
WHERE claim.lane = ANY ($1::text[])
"""

_EVENT: Final = "json_build_array(seq, headers, published, id)"

# $1 lanes, and for each $2 the last number that was filed and $3 the snapshot of that time; $4 the limit for each.
# Returns for each lane this statement's snapshot, its late events, and the events beyond the number.
ARRIVALS: Final = f"""
SELECT position.lane, pg_current_snapshot()::text, (
    SELECT json_agg({_EVENT} ORDER BY seq)::text FROM (
        SELECT * FROM {late_events("position.lane", "position", "seq, headers, published, id")} e
        ORDER BY seq LIMIT $4) e
), (
    SELECT json_agg({_EVENT} ORDER BY seq)::text FROM (
        SELECT seq, headers, published, id FROM postroom.events e
        WHERE e.lane = position.lane AND e.seq > position.seq ORDER BY seq LIMIT $4) e
)
FROM (SELECT lane, seq, seen::pg_snapshot
      FROM unnest($1::text[], $2::bigint[], $3::text[]) wanted (lane, seq, seen) OFFSET 0) position
"""  # noqa: S608

# The next page of a large transaction that was committed late, between the snapshots $4 and $5.
# $1 lane, $2 and $3 the range of numbers, $6 limit
LATE_PAGE: Final = f"""
SELECT json_agg({_EVENT} ORDER BY seq)::text FROM (
    SELECT seq, headers, published, id FROM postroom.events
    WHERE lane = $1 AND seq > $2 AND seq <= $3 AND age(xmin) <= age(xid::xid)
      AND NOT pg_visible_in_snapshot(xid, $4::text::pg_snapshot)
      AND pg_visible_in_snapshot(xid, $5::text::pg_snapshot)
    ORDER BY seq LIMIT $6) e
"""  # noqa: S608

# Stores a round, unless another has come first. It returns a row if the round was stored.
# $2 session, $3 the version that the round has read, $4 the new one, $5 whether all other rows are deleted,
# $6 keys to delete, $7 to $9 keys, timers and states to update, $10 to $12 the same to insert,
# $13 claims without a holder to delete, $14 the place of the new claims, and for each event that is taken:
# $15 its claim, $16 its returns, $17 its lane, $18 its number. A negative timer stands for none.
COMMIT: Final = f"""
WITH allowed AS MATERIALIZED (
    SELECT FROM {_newest(_NO_KEY, "*")} head
    WHERE version = $3 AND (reserved_by = $2 OR reserved_until <= {NOW}) AND NOT {_HAS_FOREIGN} AND {_ME}
), replaced AS (
    DELETE FROM postroom.lines WHERE $5 AND queue = $1 AND key > {_NO_KEY} AND EXISTS (SELECT FROM allowed)
), deleted AS (
    DELETE FROM postroom.lines
    WHERE ctid = ANY (ARRAY(SELECT {_newest("wanted", "ctid")} FROM unnest($6::bytea[]) wanted))
      AND EXISTS (SELECT FROM allowed)
), changed AS MATERIALIZED (
    SELECT {_newest("new.key", "ctid")} AS place, timer, state
    FROM unnest($7::bytea[], $8::float8[], $9::bytea[]) new (key, timer, state) WHERE EXISTS (SELECT FROM allowed)
), updated AS (
    UPDATE postroom.lines
    SET version = $4, timer = nullif(changed.timer, -1), state = changed.state, reserved_until = 0
    FROM changed WHERE lines.ctid = changed.place
), inserted AS (
    INSERT INTO postroom.lines (queue, key, version, timer, state)
    SELECT $1, key, $4, nullif(timer, -1), state
    FROM unnest($10::bytea[], $11::float8[], $12::bytea[]) new (key, timer, state) WHERE EXISTS (SELECT FROM allowed)
), returned AS (
    DELETE FROM postroom.claims WHERE id = ANY ($13::bigint[]) AND holder IS NULL AND EXISTS (SELECT FROM allowed)
), claimed AS (
    INSERT INTO postroom.claims (id, place, holder, returns, lane, seqs)
    SELECT id, $14, $2, returns, lane, array_agg(seq ORDER BY seq)
    FROM unnest($15::bigint[], $16::bigint[], $17::text[], $18::bigint[]) taken (id, returns, lane, seq)
    WHERE EXISTS (SELECT FROM allowed) GROUP BY id, returns, lane
)
SELECT true FROM allowed
"""  # noqa: S608

# $1 claims
FETCH: Final = """
SELECT claim.id, e.seq, e.id, headers, published, body, returns FROM unnest($1::bigint[]) wanted,
    LATERAL (SELECT * FROM postroom.claims WHERE id = wanted OFFSET 0) claim, LATERAL unnest(claim.seqs) number,
    LATERAL (SELECT * FROM postroom.events WHERE lane = claim.lane AND seq = number OFFSET 0) e
"""

DISCARD: Final = f"""
UPDATE postroom.lines SET version = version + 1, state = '' WHERE ctid = {_newest(_NO_KEY, "ctid")}
"""  # noqa: S608
"""Empties the head, so that the next round builds the lines again. It fails every round that is under way."""

LOCK_ALL: Final = "SELECT pg_advisory_xact_lock(number) FROM unnest($1::bigint[]) number"

# Keeps ``claims.CLAIM`` out of the lanes, by a claim without events that the position of each lane lists as held.
# The positions go back to the beginning, from where a foreign session can find every event later. If one has
# moved them, the lines are discarded. The claims of earlier foreign sessions are listed as held too, because their
# events are now ahead of the positions.
# $2 session, $3 lanes, $4 id of the claim, $5 its place
FENCE: Final = f"""
WITH allowed AS MATERIALIZED (
    SELECT WHERE NOT {_HAS_FOREIGN} AND {_ME}
), newest AS MATERIALIZED (
    SELECT name, position.* FROM allowed, unnest($3::text[]) name LEFT JOIN LATERAL (
        SELECT place, seq, held FROM postroom.positions WHERE lane = name ORDER BY place DESC LIMIT 1
    ) position ON true
), old_fences AS (
    DELETE FROM postroom.claims
    WHERE lane = $1 || '{LINES}' AND (holder IS NULL OR holder = $2) AND EXISTS (SELECT FROM allowed)
), fence AS (
    INSERT INTO postroom.claims (id, place, holder, lane, seqs)
    SELECT $4, $5, $2, $1 || '{LINES}', '{{}}' FROM allowed
), old_positions AS (
    DELETE FROM postroom.positions old USING newest WHERE old.lane = newest.name AND old.place = newest.place
), new_positions AS (
    INSERT INTO postroom.positions (lane, place, seq, seen, held)
    SELECT name, coalesce(place, 0) + 1, 0, pg_current_snapshot(),
           ARRAY(SELECT id FROM postroom.claims
                 WHERE (id = ANY (newest.held) OR lane = name AND place >= 0) AND holder <> $2) || $4::bigint
    FROM newest
), discarded AS (
    UPDATE postroom.lines SET version = version + 1, state = '' WHERE ctid = {_newest(_NO_KEY, "ctid")}
      AND EXISTS (SELECT FROM newest WHERE seq IS DISTINCT FROM 0)
), created AS (
    INSERT INTO postroom.lines (queue, key, version, state)
    SELECT $1, '', ({NOW} * 1e6)::bigint, '' FROM allowed WHERE {_VERSION} IS NULL
)
SELECT true FROM allowed
"""  # noqa: S608

# $2 session
REMOVE_FENCE: Final = f"DELETE FROM postroom.claims WHERE lane = $1 || '{LINES}' AND holder = $2"  # noqa: S608

_QUEUE_OF_LANE: Final = "split_part($1, '#', 1)"
# The headers may be invalid JSON, so they are not parsed. Keys that differ only after a quote count as the same.
_ORDERING_KEY: Final = f"""substring(headers FROM '"{h.KEY}": *"([^"]*)')"""

# The claim of a foreign session in a lane whose position says nothing about who holds what. It searches the lane from
# its beginning, so it is slower than ``claims.CLAIM``. It needs the lock of the lines, and then that of the lane.
# $1 lane, $2 limit, $3 session, $4 id of the new claim
# Returns the number of events, or no row if the lane is for ``claims.CLAIM``.
CLAIM_PAST_FENCE: Final = f"""
WITH position AS MATERIALIZED (
    -- No row unless the lane is fenced. Beyond 0, a position may also list release 0.4's claims of a shard.
    SELECT * FROM (SELECT * FROM postroom.positions WHERE lane = $1 ORDER BY place DESC LIMIT 1) newest
    WHERE EXISTS (SELECT FROM postroom.claims
                  WHERE id = ANY (newest.held) AND holder IS NOT NULL AND (newest.seq = 0 OR place < 0))
      AND EXISTS (SELECT {IS_REGISTERED.format("$3")} FOR KEY SHARE)
      AND {is_open(_QUEUE_OF_LANE)}
), holding AS MATERIALIZED (
    -- The fences, and all claims that sessions hold in this lane.
    SELECT its.id, its.place, seqs FROM position, postroom.claims its
    WHERE holder IS NOT NULL AND (its.lane = $1 OR its.id = ANY (held))
), in_hand AS MATERIALIZED (
    SELECT place, unnest(seqs) AS seq FROM holding
), running_keys AS MATERIALIZED (
    -- The ordering keys of the events that sessions have taken from the lines.
    SELECT key FROM in_hand, LATERAL (
        SELECT {_ORDERING_KEY} AS key FROM postroom.events WHERE lane = $1 AND seq = in_hand.seq OFFSET 0) e
    WHERE place = {EXCLUSIVE_PLACE} AND key IS NOT NULL
), taken AS MATERIALIZED (
    SELECT seq FROM postroom.events
    WHERE lane = $1 AND EXISTS (SELECT FROM position) AND seq NOT IN (SELECT seq FROM in_hand)
      AND ({_ORDERING_KEY} IN (SELECT key FROM running_keys)) IS NOT TRUE
    ORDER BY seq LIMIT $2
), outcome AS MATERIALIZED (
    -- The lane reopens when no session uses the lines, and no free event is left before one that is held.
    SELECT count(*) AS size, greatest(max(seq), (SELECT max(seq) FROM in_hand), 0) AS last,
           NOT EXISTS (SELECT FROM holding WHERE place < 0)
               AND (count(*) < $2 OR max(seq) >= ALL (SELECT seq FROM in_hand)) AS reopens
    FROM taken HAVING EXISTS (SELECT FROM position)
), claim AS (
    INSERT INTO postroom.claims (id, place, holder, lane, seqs)
    SELECT $4, place + 1, $3, $1, ARRAY(SELECT seq FROM taken ORDER BY seq) FROM position, outcome WHERE size > 0
), next AS (
    -- Until the lane reopens, its position stays at 0 and lists the new claim too.
    UPDATE postroom.positions SET place = place + 1, seen = pg_current_snapshot(),
        seq = CASE WHEN reopens THEN last ELSE 0 END,
        held = CASE WHEN reopens THEN '{{}}' ELSE ARRAY(SELECT id FROM holding) || $4::bigint END
    FROM outcome WHERE lane = $1 AND place = (SELECT place FROM position) AND (size > 0 OR reopens)
    RETURNING true
), stale AS (
    -- The search finds returned events without their claims.
    DELETE FROM postroom.claims WHERE lane = $1 AND holder IS NULL AND EXISTS (SELECT FROM next)
), discarded AS (
    -- The lines do not know the new claim. This also fails every round that is under way.
    UPDATE postroom.lines SET version = version + 1, state = ''
    WHERE ctid = {_newest(_NO_KEY, "ctid", _QUEUE_OF_LANE)} AND EXISTS (SELECT FROM taken)
)
SELECT size FROM outcome
"""  # noqa: S608

# A session that deletes ready events counts as foreign, so that the lines are not used meanwhile. $2 session
INTERRUPT: Final = f"""
INSERT INTO postroom.subscriptions (session, queue) SELECT $2, $1 WHERE {_VERSION} IS NOT NULL ON CONFLICT DO NOTHING
"""
