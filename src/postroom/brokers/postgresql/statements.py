"""The SQL for inspecting and administering queues: see ``tables.broker.Statements``.

While any session keeps a transaction open, events that are done leave their rows behind. So nothing here reads a lane
from its beginning. What is ready is found as a claim finds it: in claims without a holder, among those that were
committed late, and beyond the position.

``OFFSET 0`` keeps PostgreSQL from turning a query for each lane or number into one that reads the whole table.

If one queue has nearly all rows of a table, the planner expects the same of any queue, and scans an index that lacks
the queue. ``_only`` prevents that.
"""

import re
from typing import Final

from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.tables.broker import EXACT, SAMPLE_INTERVAL, Statements

from .by_id import with_id, with_id_between
from .claims import late_events
from .due_times import DUE, IS_TIMED, IS_UNTIMED, IS_UNTIMED_IN_SHARD, TIMED_INDEX
from .lanes import LINES, SUFFIXES, URGENT
from .liveness import IS_DEAD
from .pauses import is_open, is_paused
from .schema import NOW

_LIMIT: Final = f"LIMIT {EXACT}"
_MESSAGE: Final = "id, body, headers, published"
# The names of a queue's other lanes go on with a #, and $ is the character after that.
_IN_SHARD: Final = "lane > queue || '#' AND lane < queue || '$'"
_SUFFIXES: Final = f"unnest('{{{','.join(SUFFIXES)}}}'::text[]) suffix"


def for_each_queue(statement: str) -> str:
    """Turns a query about the queue $1 into one about a list of queues. Each row begins with its queue's name."""
    query = re.sub(r"\$1\b", "each_queue.queue_name", statement)
    return f"SELECT * FROM unnest($1::text[]) each_queue (queue_name), LATERAL ({query}) its_rows"  # noqa: S608


def _only(name: str) -> str:
    """Returns SQL that compares a column with ``name``. Unlike after ``=``, the planner keeps that column in an ORDER
    BY, and so has to use the index that begins with it."""
    return f"= ANY (ARRAY[{name}])"


def _filter(text: str) -> str:
    """Returns the condition for a page's filter, which is the parameter ``text``."""
    return f"({text}::text = '' OR strpos(headers, {text}) > 0 OR seq % {SAMPLE_INTERVAL} = 0)"


def _positions(queues: str) -> str:
    """Returns a WITH clause. Its ``positions`` has the lanes of ``queues``, an SQL array, and how far each has been
    handed out. The position of a queue with lines stays at 0, so ``taken`` has the numbers beyond it that are
    claimed. Its ``dead`` has the dead sessions."""
    return f"""
WITH dead AS MATERIALIZED (
    SELECT id FROM postroom.sessions WHERE {IS_DEAD}
), all_claims AS MATERIALIZED (
    SELECT lane, seqs FROM postroom.claims
), positions AS MATERIALIZED (
    SELECT wanted.*, position.*, CASE WHEN position.seq > 0 OR held = '{{}}' THEN '{{}}' ELSE ARRAY(
        SELECT unnest(seqs) FROM all_claims WHERE all_claims.lane = wanted.lane) END AS taken
    FROM (
        SELECT queue, queue AS lane FROM unnest({queues}) queue
        UNION ALL
        SELECT queue, queue || '#' || suffix FROM unnest({queues}) queue, {_SUFFIXES}
        WHERE (SELECT true FROM postroom.positions WHERE {_IN_SHARD} ORDER BY lane DESC, place DESC LIMIT 1)
           OR EXISTS (SELECT FROM postroom.events WHERE {_IN_SHARD})
           OR EXISTS (SELECT FROM postroom.delayed WHERE {_IN_SHARD})
    ) wanted, LATERAL (
        (SELECT seq, seen, held FROM postroom.positions p WHERE p.lane = wanted.lane ORDER BY place DESC LIMIT 1)
        UNION ALL SELECT 0, '1:1:', '{{}}' LIMIT 1
    ) position
)"""  # noqa: S608


_POSITIONS_OF_QUEUES: Final = _positions("$1::text[]")
_POSITIONS_OF_QUEUE: Final = _positions("ARRAY[$1::text]")
_FREE: Final = "(holder IS NULL OR holder IN (SELECT id FROM dead))"
_AHEAD: Final = (
    "postroom.events e WHERE e.lane = positions.lane AND e.seq > positions.seq AND e.seq <> ALL (positions.taken)"
)


def _ready(clause: str, late_limit: str = _LIMIT) -> str:
    """Returns SQL for the ready events of all positions. ``clause`` is appended to each subquery, and
    ``late_limit`` is passed to ``late_rows``."""
    return f"""(
    SELECT e.* FROM positions, LATERAL (SELECT * FROM {_AHEAD} {clause}) e
    UNION ALL
    SELECT e.* FROM positions, LATERAL (
        SELECT * FROM {late_events("positions.lane", "positions", "*", late_limit)} e WHERE true {clause}) e
    UNION ALL
    SELECT e.* FROM positions, LATERAL (
        SELECT e.* FROM (
            SELECT unnest(seqs) AS seq FROM postroom.claims WHERE lane = positions.lane AND {_FREE} ORDER BY seq
        ) its, LATERAL (
            SELECT * FROM postroom.events e WHERE e.lane = positions.lane AND e.seq = its.seq OFFSET 0
        ) e WHERE true {clause}) e
)"""  # noqa: S608


def _count(rows: str, group: str) -> str:
    """Returns SQL that counts ``rows``, which has the form ``TABLE WHERE …`` and an index on the column ``group`` and
    ``seq``. Large counts are estimated from the density of the numbers at 100 places."""
    return f"""(
SELECT CASE WHEN few.n <= {EXACT} THEN few.n ELSE few.n + (
    SELECT sum(CASE WHEN part.n < 100 THEN part.n ELSE 100.0 * (stop - start) / (part.last - start) END)
    FROM (SELECT seq - few.last AS width FROM {rows} ORDER BY {group} DESC, seq DESC LIMIT 1) beyond,
        generate_series(0, 99) place,
        LATERAL (SELECT few.last + width * place / 100 AS start, few.last + width * (place + 1) / 100 AS stop) its,
        LATERAL (SELECT count(*) AS n, max(seq) AS last FROM (
            SELECT seq FROM {rows} AND seq > start AND seq <= stop ORDER BY {group}, seq LIMIT 100) _) part
) END::bigint
FROM (SELECT count(*) AS n, max(seq) AS last FROM (
    SELECT seq FROM {rows} ORDER BY {group}, seq LIMIT {EXACT + 1}) _) few)
"""  # noqa: S608


def _count_delayed(condition: str, order: str = "lane, due") -> str:
    """Returns SQL that counts delayed events with the index that has this ``order``. Large counts are estimated from
    100 pages of the table."""
    return f"""(
SELECT CASE WHEN few.n <= {EXACT} THEN few.n ELSE greatest(few.n, (
    SELECT sum(part.n) * pages / 100
    FROM (SELECT pg_relation_size('postroom.delayed') / current_setting('block_size')::int AS pages) size,
        generate_series(0, 99) place,
        LATERAL (SELECT count(*) AS n FROM (
            SELECT lane, due FROM postroom.delayed WHERE ctid >= format('(%s,0)', pages * place / 100)::tid
                AND ctid < format('(%s,0)', pages * place / 100 + 1)::tid OFFSET 0
        ) page WHERE {condition}) part
    GROUP BY pages
)) END::bigint
FROM (SELECT count(*) AS n FROM (
    SELECT FROM postroom.delayed WHERE {condition} ORDER BY {order} LIMIT {EXACT + 1}) _) few)
"""  # noqa: S608


def _next(start: str) -> str:
    """Returns SQL for the name of the first queue with ready or delayed events, from the SQL expression ``start`` up
    to the enclosing query's column ``stop``."""
    first = f"(SELECT lane FROM postroom.{{}} WHERE lane >= {start} AND lane < stop ORDER BY lane LIMIT 1)"  # noqa: S608
    return f"split_part(least({first.format('events')}, {first.format('delayed')}), '#', 1)"


# A program may insert events without declaring their queue. A skip scan between the known names finds such queues.
_QUEUES: Final = f"""
WITH RECURSIVE known AS (
    SELECT name FROM postroom.queues WHERE name <> '{ALL_QUEUES}'
), gaps (start, stop) AS (
    SELECT '' COLLATE "C", coalesce(min(name), '~') FROM known
    UNION ALL
    SELECT name || '$', coalesce(lead(name) OVER (ORDER BY name), '~') FROM known
), others (name, stop) AS (
    SELECT {_next("start")}, stop FROM gaps
    UNION ALL
    SELECT {_next("name || '$'")}, stop FROM others WHERE name <> ''
)
SELECT name FROM known UNION SELECT name FROM others WHERE name <> '' ORDER BY name
"""  # noqa: S608

_OVERDUE: Final = f"due <= (SELECT {NOW})"
_NOT_DUE: Final = f"due > (SELECT {NOW})"
_IN_LANE: Final = f"lane {_only('positions.lane')}"
_OVERDUE_IN_LANE: Final = f"postroom.delayed WHERE {_IN_LANE} AND {_OVERDUE} ORDER BY lane, due, seq"

_SINCE: Final = "coalesce(since, published)"
_TIMED: Final = f"postroom.events e WHERE {_IN_LANE} AND {IS_TIMED}"
_TIMED_AHEAD: Final = f"{_TIMED} AND e.seq + 0 > positions.seq AND e.seq <> ALL (positions.taken)"
_BY_DUE: Final = f"ORDER BY lane, {DUE}"
# Until the index exists, this spares the lanes that are consumed without lines a scan.
_MAY_HAVE_TIMED: Final = f"(positions.seq = 0 OR (SELECT to_regclass('postroom.{TIMED_INDEX}') IS NOT NULL))"
_MAX_TIMED: Final = 1000


def _count_and_since(rows: str) -> str:
    """Returns SQL for two columns: the number of these events of a lane, and since when the first is ready."""
    return f"{_count(rows, 'e.lane')} AS n, (SELECT {_SINCE} FROM {rows} ORDER BY seq LIMIT 1) AS since"  # noqa: S608


# Counts all events beyond the positions as ready, and marks the queues that need ``_BY_DUE_TIME`` instead.
_ALL_AS_READY: Final = f"""
SELECT queue, 'ready', n, {NOW} - since FROM positions, LATERAL (SELECT {_count_and_since(_AHEAD)}) ahead
UNION ALL
SELECT queue, 'timed', 1, NULL FROM positions
WHERE CASE WHEN {_MAY_HAVE_TIMED} THEN (SELECT true FROM {_TIMED} {_BY_DUE} LIMIT 1) END
"""  # noqa: S608

# Estimates from 100 places which share of a lane's events is due.
_DUE_SHARE: Final = f"""(
SELECT avg(({DUE} <= {NOW})::int)
FROM (SELECT min(seq) AS first, max(seq) AS last FROM {_AHEAD}) ends, generate_series(0, 99) place, LATERAL (
    SELECT headers FROM {_AHEAD} AND e.seq >= first + (last - first) * place / 100 ORDER BY seq LIMIT 20) sample)
"""  # noqa: S608

# The ready events are counted directly, because a difference of two estimates would not be 0 when none is ready.
# For each lane, ``total`` counts all events beyond the position, ``untimed`` those without a due time, ``due`` those
# whose time has come, and ``later`` the rest. The last two stop at a limit, beyond which the figure is estimated.
_BY_DUE_TIME: Final = f"""
SELECT queue, figure.* FROM positions, LATERAL (
    SELECT {_count(_AHEAD, "e.lane")} AS n OFFSET 0
) total, LATERAL (
    SELECT {_count_and_since(f"{_AHEAD} AND {IS_UNTIMED}")} WHERE lane = queue
    UNION ALL
    SELECT {_count_and_since(f"{_AHEAD} AND {IS_UNTIMED_IN_SHARD}")} WHERE lane <> queue OFFSET 0
) untimed, LATERAL (
    SELECT count(*) AS n, min(greatest(since, due)) AS since FROM (
        SELECT {_SINCE} AS since, {DUE} AS due FROM {_TIMED_AHEAD} AND {DUE} <= (SELECT {NOW}) {_BY_DUE} {_LIMIT}) _
) due, LATERAL (
    SELECT count(*) AS n FROM (SELECT FROM {_TIMED_AHEAD} AND {DUE} > (SELECT {NOW}) {_BY_DUE} LIMIT {_MAX_TIMED}) _
) later, LATERAL (
    SELECT greatest(untimed.n + due.n, CASE WHEN due.n = {EXACT} THEN total.n * {_DUE_SHARE} END)::bigint AS n
    OFFSET 0
) ready, LATERAL (
    VALUES ('ready', ready.n, {NOW} - least(untimed.since, due.since)),
           ('delayed', greatest(later.n, CASE WHEN later.n = {_MAX_TIMED} THEN total.n - ready.n END), NULL)
) figure
"""  # noqa: S608


def _figures(ahead: str, due: str) -> str:
    """Returns SQL for the figures. ``ahead`` selects those of the events beyond the positions, and ``due`` is an
    event's due time. Claims are few, but may have many numbers: then only some of these are looked up.

    After ``ahead``, the parts of the union count: events that were committed late, claimed events, delayed events
    that are due, those that are not, dead letters, consumers, pauses and holds."""
    return f"""
{_POSITIONS_OF_QUEUES}, claimed AS MATERIALIZED (
    SELECT id, queue, lane, {_FREE} AS free, seqs FROM postroom.claims JOIN positions USING (lane)
), step AS MATERIALIZED (
    SELECT 1 + coalesce(sum(cardinality(seqs)), 0) / {EXACT} AS size FROM claimed
)
{ahead}
UNION ALL
SELECT queue, 'ready', count(*), {NOW} - min(coalesce(since, published))
FROM positions, LATERAL {late_events("positions.lane", "positions", "*", _LIMIT)} e
GROUP BY queue
UNION ALL
SELECT queue, field, count(*) * size, CASE WHEN field = 'ready' THEN {NOW} - min(since) END
FROM step, claimed, LATERAL unnest(seqs) WITH ORDINALITY its (seq, number), LATERAL (
    SELECT CASE WHEN NOT free THEN 'in_hand' WHEN {due} > {NOW} THEN 'delayed' ELSE 'ready' END AS field,
           greatest({_SINCE}, {due}) AS since
    FROM postroom.events e WHERE e.lane = claimed.lane AND e.seq = its.seq OFFSET 0
) e
WHERE (id + number) % size = 0 GROUP BY queue, field, size
UNION ALL
SELECT queue, 'ready', {_count_delayed(f"{_IN_LANE} AND {_OVERDUE}")}, {NOW} - (
    SELECT due FROM {_OVERDUE_IN_LANE} LIMIT 1)
FROM positions
UNION ALL
SELECT queue, 'delayed', {_count_delayed(f"{_IN_LANE} AND {_NOT_DUE}")}, NULL FROM positions
UNION ALL
SELECT name, 'dead', {_count(f"postroom.dead d WHERE d.queue {_only('name')}", "d.queue")}, NULL
FROM unnest($1::text[]) name
UNION ALL
SELECT name, 'consumers', (
    SELECT count(*) FROM postroom.subscriptions
    WHERE queue IN (name, name || '{LINES}') AND session NOT IN (SELECT id FROM dead)
), NULL FROM unnest($1::text[]) name
UNION ALL
SELECT wanted, 'paused', 1, NULL FROM unnest($1::text[]) wanted WHERE {is_paused("wanted")}
UNION ALL
SELECT queue, 'held_for', ceil(until - {NOW})::bigint, NULL
FROM postroom.held_queues WHERE queue = ANY ($1) AND until > {NOW}
"""  # noqa: S608


_LANES: Final = f"(SELECT $1::text AS lane UNION ALL SELECT $1::text || '#' || suffix FROM {_SUFFIXES}) wanted"  # noqa: S608

_EVENTS_WITH_ID: Final = f"""
SELECT e.*, (
    SELECT holder FROM postroom.claims
    WHERE holder IS NOT NULL AND claims.lane = e.lane AND e.seq = ANY (seqs)
      AND (SELECT {IS_DEAD} FROM postroom.sessions WHERE sessions.id = holder) IS NOT TRUE
    LIMIT 1
) AS holder
FROM {with_id("events", "$2")} e WHERE split_part(e.lane, '#', 1) = $1 OFFSET 0
"""  # noqa: S608
# With ``=`` and no order, the planner may prefer the other index that begins with the lane.
_DELAYED_BETWEEN: Final = f"""
SELECT d.* FROM (
    SELECT $1::text AS lane
    UNION ALL
    SELECT $1::text || '#' || suffix FROM {_SUFFIXES}
    WHERE (SELECT true FROM postroom.delayed WHERE lane > $1 || '#' AND lane < $1 || '$' ORDER BY lane LIMIT 1)
) wanted, LATERAL (
    SELECT * FROM postroom.delayed WHERE lane = wanted.lane AND id >= {{first}} AND id <= {{last}}
    ORDER BY id OFFSET 0) d
"""  # noqa: S608
_DELAYED_WITH: Final = _DELAYED_BETWEEN.replace("{first}", "{id}").replace("{last}", "{id}")
_DELAYED_WITH_ID: Final = _DELAYED_WITH.replace("{id}", "$2")
_DEAD_WITH_ID: Final = f"{with_id('dead', '$2')} d WHERE queue = $1"

HOLDERS: Final = f"SELECT holder FROM ({_EVENTS_WITH_ID}) e WHERE holder IS NOT NULL"  # noqa: S608
"""Selects the sessions that hold the event of the queue $1 with the id $2."""
FIND: Final = f"""
(SELECT CASE WHEN holder IS NULL THEN 'ready' ELSE 'in hand' END, NULL::float8, {_MESSAGE}, lane, seq, holder
 FROM ({_EVENTS_WITH_ID}) e ORDER BY holder IS NULL, seq)
UNION ALL
SELECT CASE WHEN {_NOT_DUE} THEN 'delayed' ELSE 'ready' END, due - {NOW}, {_MESSAGE}, NULL, seq, NULL
FROM ({_DELAYED_WITH_ID}) d
"""  # noqa: S608
"""Like ``Statements.find``, without dead letters. It adds the lane (NULL if delayed), the number and the holder."""

STATEMENTS: Final = Statements(
    queues=_QUEUES,
    figures=_figures(_ALL_AS_READY, due="0"),
    timed_figures=_figures(_BY_DUE_TIME, due=DUE),
    consumers=f"""
SELECT name, number FROM unnest($1::text[]) name, LATERAL (
    SELECT count(*) AS number FROM postroom.subscriptions
    WHERE queue IN (name, name || '{LINES}')
      AND session <> ALL (ARRAY(SELECT id FROM postroom.sessions WHERE {IS_DEAD}))
) its WHERE number > 0
""",  # noqa: S608
    delayed=f"SELECT {_count_delayed(_NOT_DUE, 'due')}",
    # The events of a lane wait while another session keeps this one out of it.
    waits=f"""
{_POSITIONS_OF_QUEUE}, fenced AS MATERIALIZED (
    SELECT rtrim(lane, '#{URGENT}') AS lane FROM positions
    WHERE EXISTS (SELECT FROM postroom.claims WHERE id = ANY (held) AND NOT {_FREE})
)
SELECT {is_open("$1")} AND (
    WITH positions AS (
        SELECT * FROM positions WHERE lane = ANY ($2) AND rtrim(lane, '#{URGENT}') NOT IN (SELECT lane FROM fenced)
    )
    SELECT EXISTS {_ready("LIMIT 1")}
        OR EXISTS (SELECT FROM positions, LATERAL (SELECT FROM {_OVERDUE_IN_LANE} LIMIT 1) d))
""",  # noqa: S608
    peek=f"""
{_POSITIONS_OF_QUEUE}
SELECT {_MESSAGE} FROM (
    SELECT CASE WHEN lane LIKE '%{URGENT}' THEN 0 ELSE 1 END AS kind, seq::float8 AS place, {_MESSAGE}
    FROM {_ready("ORDER BY e.seq LIMIT $2")} e
    UNION ALL
    SELECT 2, due, {_MESSAGE} FROM positions, LATERAL (SELECT * FROM {_OVERDUE_IN_LANE} LIMIT $2) d
) e ORDER BY kind, place LIMIT $2
""",  # noqa: S608
    dead_letter=f"SELECT {_MESSAGE} FROM {_DEAD_WITH_ID} ORDER BY seq DESC LIMIT 1",  # noqa: S608
    find=f"""
{FIND}
UNION ALL
SELECT * FROM (
    SELECT 'dead', NULL::float8, {_MESSAGE}, NULL, seq, NULL::bigint FROM {_DEAD_WITH_ID}
    ORDER BY seq DESC LIMIT 1) dead
""",  # noqa: S608
    with_id=f"""
SELECT state, due, {_MESSAGE}, seq, lane IS NULL FROM ({FIND}) found (state, due, {_MESSAGE}, lane, seq)
""",  # noqa: S608
    dead_with_id=f"SELECT seq, {_MESSAGE} FROM {_DEAD_WITH_ID} ORDER BY seq",  # noqa: S608
    unfinished=f"""
SELECT asked.event_id FROM unnest($2::text[]) asked (event_id), LATERAL (
    SELECT FROM {with_id("events", "asked.event_id")} e WHERE split_part(e.lane, '#', 1) = $1
    UNION ALL
    SELECT FROM ({_DELAYED_WITH.replace("{id}", "asked.event_id")}) d
    LIMIT 1) found
""",  # noqa: S608
    ids_between=f"""
SELECT id FROM {with_id_between("events", "$2", "$3")} e WHERE split_part(lane, '#', 1) = $1
UNION ALL SELECT id FROM ({_DELAYED_BETWEEN.replace("{first}", "$2").replace("{last}", "$3")}) d
UNION ALL SELECT id FROM {with_id_between("dead", "$2", "$3")} d WHERE queue = $1
LIMIT $4
""",  # noqa: S608
    # The index of delayed events begins with the lane, so this skips from one lane that has any to the next.
    queues_with_id=f"""
WITH RECURSIVE lanes (name) AS (
    (SELECT lane FROM postroom.delayed ORDER BY lane LIMIT 1)
    UNION ALL
    SELECT (SELECT lane FROM postroom.delayed WHERE lane > name ORDER BY lane LIMIT 1) FROM lanes WHERE name <> ''
)
SELECT split_part(lane, '#', 1) FROM {with_id("events", "$1")} e
UNION SELECT queue FROM {with_id("dead", "$1")} d
UNION SELECT split_part(name, '#', 1) FROM lanes, LATERAL (
    SELECT FROM postroom.delayed WHERE lane = name AND id >= $1 AND id <= $1 ORDER BY id LIMIT 1) d
""",  # noqa: S608
    last_ready=f"""
SELECT max((SELECT max(seq) FROM postroom.events e WHERE e.lane = wanted.lane)) FROM {_LANES}
""",  # noqa: S608
    # The numbers come first, so that only one page of bodies is read, however many lanes there are.
    next_ready=f"""
{_POSITIONS_OF_QUEUE}, page AS MATERIALIZED (
    SELECT positions.lane, e.seq FROM positions, LATERAL (
        SELECT seq FROM postroom.events e WHERE e.lane = positions.lane AND e.seq > $2 AND e.seq <= $3
          AND {_filter("$5")}
        ORDER BY seq LIMIT $4) e
    ORDER BY e.seq LIMIT $4
)
SELECT page.seq, page.seq IN (
    SELECT unnest(seqs) FROM postroom.claims WHERE lane IN (SELECT lane FROM page) AND NOT {_FREE}
), {_MESSAGE} FROM page, LATERAL (
    SELECT * FROM postroom.events e WHERE e.lane = page.lane AND e.seq = page.seq OFFSET 0) e
ORDER BY page.seq
""",  # noqa: S608
    last_delayed="SELECT max(seq) FROM postroom.delayed",
    next_delayed=f"""
SELECT due, seq, due - {NOW}, {_MESSAGE} FROM {_LANES}, LATERAL (
    SELECT * FROM postroom.delayed d
    WHERE d.lane {_only("wanted.lane")} AND (due, seq) > (coalesce($2, (SELECT {NOW})), $3) AND seq <= $4
      AND {_filter("$6")}
    ORDER BY d.lane, due, seq LIMIT $5) d
ORDER BY due, seq LIMIT $5
""",  # noqa: S608
    in_place=f"""
{_POSITIONS_OF_QUEUE}
SELECT e.seq, {_MESSAGE} FROM positions, LATERAL (
    SELECT *, {DUE} AS due FROM {_TIMED_AHEAD} AND {DUE} > (SELECT {NOW}) {_BY_DUE} LIMIT $2) e
WHERE {_MAY_HAVE_TIMED} ORDER BY due, e.seq LIMIT $2
""",  # noqa: S608
    last_dead="SELECT max(seq) FROM postroom.dead",
    next_dead=f"""
SELECT seq, {_MESSAGE} FROM postroom.dead WHERE queue {_only("$1::text")} AND seq > $2 AND seq <= $3
  AND {_filter("$5")}
ORDER BY queue, seq LIMIT $4
""",  # noqa: S608
    make_due=f"""
WITH gone AS (
    DELETE FROM postroom.delayed WHERE seq = ANY ($1) RETURNING *
)
INSERT INTO postroom.events (published, since, lane, id, headers, body)
SELECT published, {NOW}, lane, id, headers, body FROM gone ORDER BY due, seq
""",  # noqa: S608
    delete_delayed="DELETE FROM postroom.delayed WHERE seq = ANY ($1)",
    delete_dead="DELETE FROM postroom.dead WHERE seq = ANY ($1)",
    # $1 lane, $2 number, $3 headers
    set_headers=f"UPDATE postroom.events SET headers = $3, since = {NOW} WHERE lane = $1 AND seq = $2",  # noqa: S608
    append_again=f"""
WITH gone AS (
    DELETE FROM postroom.events WHERE lane = $1 AND seq = $2 RETURNING *
)
INSERT INTO postroom.events (published, since, lane, id, headers, body)
SELECT published, {NOW}, lane, id, $3, body FROM gone
""",  # noqa: S608
)

# $1 numbers of dead letters, $2 their lanes, $3 their headers
REQUEUE: Final = f"""
WITH gone AS (
    DELETE FROM postroom.dead WHERE seq = ANY ($1) RETURNING *
)
INSERT INTO postroom.events (published, since, lane, id, headers, body)
SELECT published, {NOW}, new.lane, id, new.headers, body
FROM gone JOIN unnest($1::bigint[], $2::text[], $3::text[]) AS new (seq, lane, headers) USING (seq)
ORDER BY seq
"""  # noqa: S608
ADD_DEAD: Final = """
INSERT INTO postroom.dead (queue, published, id, headers, body)
SELECT $1, * FROM unnest($2::float8[], $3::text[], $4::text[], $5::bytea[])
"""
_QUEUE_DELAYED: Final = f"FROM postroom.delayed WHERE lane IN (SELECT lane FROM {_LANES})"  # noqa: S608
PURGE_DELAYED: Final = f"DELETE {_QUEUE_DELAYED}"
PURGE_SOME_DELAYED: Final = f"""
DELETE FROM postroom.delayed WHERE seq = ANY (ARRAY(SELECT seq {_QUEUE_DELAYED} LIMIT $2)) RETURNING {_MESSAGE}
"""  # noqa: S608

# $1 lane, $2 numbers
DELETE_READY: Final = """
DELETE FROM postroom.events WHERE lane = $1 AND seq = ANY (ARRAY(
    SELECT unnest($2::bigint[])
    EXCEPT SELECT unnest(seqs) FROM postroom.claims WHERE lane = $1 AND holder IS NOT NULL))
"""
# $1 queue, $2 the beginning of the ids. A locked event is being moved to ``events``, or deleted.
DELETE_DELAYED_WITH_PREFIX: Final = f"""
DELETE FROM postroom.delayed WHERE seq = ANY (ARRAY(
    SELECT seq FROM postroom.delayed
    WHERE lane = ANY (ARRAY(SELECT lane FROM {_LANES})) AND starts_with(id, $2) FOR UPDATE SKIP LOCKED))
"""  # noqa: S608
# $1 queue, $2 and $3 a range of ids
EVENTS_IN_RANGE: Final = f"""
SELECT lane, seq FROM {with_id_between("events", "$2", "$3")} e WHERE split_part(lane, '#', 1) = $1 ORDER BY lane, seq
"""  # noqa: S608
