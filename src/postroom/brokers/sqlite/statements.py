"""The SQL for inspecting and administering queues: see ``tables.broker.Statements``.

The SQL function ``alive`` is ``liveness.alive``. Each part of a union has its own ``LIMIT``, so that it ends
early."""

from typing import Final

from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.tables.broker import EXACT, SAMPLE_INTERVAL, Statements

from .deletion import EXISTING_QUEUES
from .pauses import IS_OPEN
from .schema import BLOCKED, DELAYED, IN_HAND, IS_TIMED, NEXT_URGENT, NOW, READY, TIMED_DUE

_QUEUE: Final = "(SELECT id FROM queues WHERE name = ?1)"
_MESSAGE: Final = "id, body, headers, published"
_DEAD_SESSIONS: Final = "(SELECT id FROM holds WHERE NOT alive(lock))"
_EVENTS_WITH_ID: Final = f"events INDEXED BY events_by_id WHERE id = ?2 AND queue = {_QUEUE}"
_DEAD_WITH_ID: Final = f"dead INDEXED BY dead_by_id WHERE id = ?2 AND queue = {_QUEUE}"
_FIND_COLUMNS: Final = f"""
CASE WHEN state = {DELAYED} AND due > {NOW} THEN 'delayed'
     WHEN state = {IN_HAND} AND holder NOT IN {_DEAD_SESSIONS} THEN 'in hand' ELSE 'ready' END,
due - {NOW}, {_MESSAGE}"""
"""The columns of ``Statements.find``."""


def _first(state: int, place: str, condition: str = "") -> str:
    """Returns SQL for the queue's first events in this state. ``place`` is the two sort columns, and ``condition`` a
    further condition that begins with ``AND``."""
    return f"""SELECT * FROM (
        SELECT {place}, seq, {_MESSAGE} FROM events WHERE state = {state} AND queue = {_QUEUE} {condition}
        ORDER BY 2, seq LIMIT ?2)"""  # noqa: S608


def _filter(text: str) -> str:
    """Returns the condition for a page's filter, which is the parameter ``text``."""
    return f"({text} = '' OR instr(headers, {text}) > 0 OR seq % {SAMPLE_INTERVAL} = 0)"


def _next(state: int, index: str) -> str:
    """Returns SQL for a page of ``Statements.next_ready``, with only the events in ``state``. ``index`` names the
    partial index of that state."""
    return f"""SELECT * FROM (
        SELECT seq, state = {IN_HAND} AND holder NOT IN {_DEAD_SESSIONS}, {_MESSAGE} FROM events INDEXED BY {index}
        WHERE state = {state} AND queue = {_QUEUE} AND seq > ?2 AND seq <= ?3 AND {_filter("?5")}
        ORDER BY seq LIMIT ?4)"""  # noqa: S608


def _count(state: int, condition: str = "") -> str:
    return f"(SELECT count(*) FROM events WHERE state = {state} AND queue = wanted.id {condition})"  # noqa: S608


def _estimate(rows: str, numbers: str = "seq > 0") -> str:
    """Returns SQL that counts the ``rows`` that meet the condition ``numbers``. They have the form ``TABLE WHERE …``,
    and an index in the order of ``seq``. Large counts are estimated from the density of the numbers at the 100
    ``places``. ``OFFSET 0`` keeps SQLite from repeating a subquery for each use of its column."""
    # The first ``EXACT`` rows are counted. ``edge`` is the number of the last of them, or NULL if there are fewer.
    # The ``width`` of the remaining numbers is cut into 100 ranges, each extrapolated from its first 100 rows.
    start = "edge + width * place / 100"
    stop = "edge + width * (place + 1) / 100"
    return f"""(
SELECT CASE WHEN edge IS NULL THEN (SELECT count(*) FROM {rows} AND {numbers}) ELSE {EXACT} + (
    SELECT round(total((
        SELECT CASE WHEN count(*) < 100 THEN count(*) ELSE 100.0 * ({stop} - ({start})) / (max(seq) - ({start})) END
        FROM (SELECT seq FROM {rows} AND seq > {start} AND seq <= {stop} ORDER BY seq LIMIT 100))))
    FROM places) END
FROM (SELECT edge, (SELECT max(seq) FROM {rows} AND {numbers}) - edge AS width FROM (
    SELECT (SELECT seq FROM {rows} AND {numbers} ORDER BY seq LIMIT 1 OFFSET {EXACT - 1}) AS edge LIMIT 1 OFFSET 0
) LIMIT 1 OFFSET 0))"""  # noqa: S608


def _count_waiting(state: int, condition: str = "") -> str:
    """Returns SQL that counts the ready or blocked events. The urgent ones have their own range of numbers."""
    rows = f"events WHERE state = {state} AND queue = wanted.id {condition}"
    return f"{_estimate(rows)} + {_estimate(rows, 'seq < 0')}"


def _age_of_first(condition: str, state: int = READY) -> str:
    """Returns SQL for the age of the first event in this state that matches the condition ``condition``."""
    return f"""{NOW} - (
    SELECT coalesce(due, published) FROM events WHERE state = {state} AND queue = wanted.id AND {condition}
    ORDER BY seq LIMIT 1)"""  # noqa: S608


_TIMED: Final = f"events INDEXED BY timed WHERE {IS_TIMED}"
_ALL_AS_READY: Final = f"""
SELECT name, 'ready', {_count_waiting(READY)}, {_age_of_first("seq > 0")} FROM wanted
UNION ALL SELECT name, 'ready', 0, {_age_of_first("seq < 0")} FROM wanted
UNION ALL SELECT name, 'ready', {_count_waiting(BLOCKED)}, {_age_of_first("seq > 0", BLOCKED)} FROM wanted
UNION ALL SELECT name, 'timed', 1, NULL FROM wanted WHERE EXISTS (SELECT 1 FROM {_TIMED} AND queue = wanted.id)
"""  # noqa: S608


def _by_due_time(state: int) -> str:
    """Returns SQL for the figures of the ready or blocked events, of which some are timed. It counts in indexes, and
    passes the rows of timed events only if others wait too."""
    timed_rows = f"{_TIMED} AND state = {state} AND queue = wanted.id"
    due = f"{timed_rows} AND {TIMED_DUE} <= {NOW}"
    untimed = f"({IS_TIMED}) IS NOT 1"
    # The untimed events are estimated if they far outnumber the timed ones, and otherwise counted by subtraction.
    with_number_of_untimed = f"""(
    SELECT id, name, CASE WHEN {_count_waiting(state)} > 2 * timed + {EXACT}
        THEN {_count_waiting(state, f"AND {untimed}")} ELSE {_count(state)} - timed END AS number
    FROM (SELECT id, name, (SELECT count(*) FROM {timed_rows}) AS timed FROM wanted LIMIT -1 OFFSET 0) wanted
    LIMIT -1 OFFSET 0) wanted"""  # noqa: S608
    # The three parts are the untimed events, the timed ones that are due, and those that are not due yet.
    return f"""
SELECT name, 'ready', number, CASE WHEN number > 0 THEN max(
    coalesce({_age_of_first(f"seq > 0 AND {untimed}", state)}, 0),
    coalesce({_age_of_first(f"seq < 0 AND {untimed}", state)}, 0)) END
FROM {with_number_of_untimed}
UNION ALL SELECT name, 'ready', (SELECT count(*) FROM {due}), {NOW} - (SELECT min(ready_at) FROM (
    SELECT max({TIMED_DUE}, coalesce(since, published)) AS ready_at FROM {due} ORDER BY {TIMED_DUE} LIMIT {EXACT}))
FROM wanted
UNION ALL SELECT name, 'delayed', (SELECT count(*) FROM {timed_rows} AND {TIMED_DUE} > {NOW}), NULL FROM wanted
"""  # noqa: S608


def _figures(waiting: str) -> str:
    """Returns SQL for the figures. ``waiting`` selects those of the ready and blocked events.

    Each row has a queue's name, a figure's name, a number, and the age of the oldest ready event or NULL. Delayed
    events that are due count as ready, and so do the events that a dead session holds (``free``)."""
    return f"""
WITH wanted AS (SELECT * FROM queues WHERE name IN (SELECT value FROM json_each(?1))),
places AS (SELECT value AS place FROM json_each('{list(range(100))}')),
held AS (
    SELECT queue, holder IN {_DEAD_SESSIONS} AS free, count(*) AS number, min(coalesce(due, published)) AS since
    FROM events WHERE state = {IN_HAND} GROUP BY 1, 2
)
{waiting}
UNION ALL SELECT name, 'ready', {_count(DELAYED, f"AND due <= {NOW}")}, {NOW} - (
    SELECT min(due) FROM events WHERE state = {DELAYED} AND queue = wanted.id AND due <= {NOW})
FROM wanted
UNION ALL SELECT name, 'delayed', {_count(DELAYED, f"AND due > {NOW}")}, NULL FROM wanted
UNION ALL SELECT name, CASE WHEN free THEN 'ready' ELSE 'in_hand' END, number, CASE WHEN free THEN {NOW} - since END
FROM wanted JOIN held ON queue = wanted.id
UNION ALL SELECT name, 'dead', {_estimate("dead WHERE queue = wanted.id")}, NULL FROM wanted
UNION ALL SELECT name, 'consumers', count(*), NULL
FROM wanted JOIN subscriptions ON queue = wanted.id WHERE hold NOT IN {_DEAD_SESSIONS} GROUP BY name
UNION ALL SELECT value, 'paused', 1, NULL FROM json_each(?1)
WHERE EXISTS (SELECT 1 FROM queues WHERE name IN (value, '{ALL_QUEUES}') AND paused = 1)
UNION ALL SELECT name, 'held_for', until - {NOW} + 1, NULL
FROM wanted JOIN held_queues ON queue = wanted.id WHERE until > {NOW}
"""  # noqa: S608


STATEMENTS: Final = Statements(
    queues=EXISTING_QUEUES,
    figures=_figures(_ALL_AS_READY),
    timed_figures=_figures(f"{_by_due_time(READY)} UNION ALL {_by_due_time(BLOCKED)}"),
    consumers=f"""
SELECT name, count(*) FROM queues JOIN subscriptions ON queue = queues.id
WHERE name IN (SELECT value FROM json_each(?1)) AND hold NOT IN {_DEAD_SESSIONS} GROUP BY name
""",  # noqa: S608
    delayed=f"SELECT count(*) FROM events WHERE state = {DELAYED} AND due > {NOW}",  # noqa: S608
    waits=f"""
SELECT EXISTS (SELECT 1 FROM queues WHERE name = ?1 AND name IN (SELECT value FROM json_each(?2)) AND {IS_OPEN} AND (
    EXISTS (SELECT 1 FROM events WHERE state = {READY} AND queue = queues.id)
    OR EXISTS (SELECT 1 FROM events WHERE state = {DELAYED} AND due <= {NOW} AND queue = queues.id)))
""",  # noqa: S608
    peek=f"""
SELECT {_MESSAGE} FROM (
    {_first(READY, "0 AS later, seq AS place")}
    UNION ALL {_first(BLOCKED, "0, seq")}
    UNION ALL {_first(IN_HAND, "0, seq", f"AND holder IN {_DEAD_SESSIONS}")}
    UNION ALL {_first(DELAYED, "1, due", f"AND due <= {NOW}")}
) ORDER BY later, place, seq LIMIT ?2
""",  # noqa: S608
    dead_letter=f"SELECT {_MESSAGE} FROM {_DEAD_WITH_ID} ORDER BY seq DESC LIMIT 1",  # noqa: S608
    find=f"""
SELECT * FROM (
    SELECT {_FIND_COLUMNS}
    FROM {_EVENTS_WITH_ID} ORDER BY state <> {IN_HAND}, state <> {DELAYED}, state, seq LIMIT 1)
UNION ALL SELECT * FROM (
    SELECT 'dead', NULL, {_MESSAGE} FROM {_DEAD_WITH_ID} ORDER BY seq DESC LIMIT 1)
""",  # noqa: S608
    with_id=f"SELECT {_FIND_COLUMNS}, seq, state = {DELAYED} FROM {_EVENTS_WITH_ID} ORDER BY seq",  # noqa: S608
    dead_with_id=f"SELECT seq, {_MESSAGE} FROM {_DEAD_WITH_ID} ORDER BY seq",  # noqa: S608
    unfinished=f"""
SELECT asked.value FROM json_each(?2) asked
WHERE EXISTS (SELECT 1 FROM events INDEXED BY events_by_id WHERE events.id = asked.value AND queue = {_QUEUE})
""",  # noqa: S608
    ids_between=f"""
SELECT id FROM events INDEXED BY events_by_id WHERE id > ?2 AND id < ?3 AND queue = {_QUEUE}
UNION ALL SELECT id FROM dead INDEXED BY dead_by_id WHERE id > ?2 AND id < ?3 AND queue = {_QUEUE} LIMIT ?4
""",  # noqa: S608
    queues_with_id="""
SELECT name FROM queues
WHERE id IN (SELECT queue FROM events WHERE events.id = ?1 UNION ALL SELECT queue FROM dead WHERE dead.id = ?1)
""",
    last_ready="SELECT max(seq) FROM events WHERE ?1 IS NOT NULL",
    next_ready=f"""
SELECT * FROM ({_next(READY, "ready")} UNION ALL {_next(BLOCKED, "blocked")}
               UNION ALL {_next(IN_HAND, "in_hand")}) ORDER BY seq LIMIT ?4
""",  # noqa: S608
    last_delayed="SELECT max(seq) FROM events",
    next_delayed=f"""
SELECT due, seq, due - {NOW}, {_MESSAGE} FROM events
WHERE state = {DELAYED} AND queue = {_QUEUE} AND (due, seq) > (coalesce(?2, {NOW}), ?3) AND seq <= ?4
  AND {_filter("?6")}
ORDER BY due, seq LIMIT ?5
""",  # noqa: S608
    in_place=f"""
SELECT seq, {_MESSAGE} FROM {_TIMED} AND state = {READY} AND queue = {_QUEUE} AND {TIMED_DUE} > {NOW}
ORDER BY {TIMED_DUE} LIMIT ?2
""",  # noqa: S608
    last_dead="SELECT max(seq) FROM dead",
    next_dead=f"""
SELECT seq, {_MESSAGE} FROM dead WHERE queue = {_QUEUE} AND seq > ?2 AND seq <= ?3 AND {_filter("?5")}
ORDER BY seq LIMIT ?4
""",  # noqa: S608
    # These also match the id, because the number of a deleted event may have been reused.
    make_due=f"UPDATE events SET due = {NOW}, since = {NOW} WHERE state = {DELAYED} AND seq = ? AND id = ?",  # noqa: S608
    delete_delayed="DELETE FROM events WHERE seq = ? AND id = ?",
    delete_dead="DELETE FROM dead WHERE seq = ? AND id = ?",
    # Values: headers, number, id
    set_headers=f"UPDATE events SET headers = ?, since = {NOW} WHERE seq = ? AND id = ? AND state = {READY}",  # noqa: S608
    append_again=f"""
UPDATE events SET headers = ?, since = {NOW},
    seq = CASE WHEN seq < 0 THEN {NEXT_URGENT} ELSE (SELECT max(seq) + 1 FROM events) END
WHERE seq = ? AND id = ? AND state = {READY}
""",  # noqa: S608
)

# Values: whether it is urgent, headers, key, number of the dead letter
REQUEUE: Final = f"""
INSERT INTO events (seq, queue, state, published, id, headers, body, key)
SELECT CASE WHEN ? THEN {NEXT_URGENT} END, queue, {READY}, published, id, ?, body, ? FROM dead WHERE seq = ?
"""  # noqa: S608
LINE_ROW: Final = f"SELECT state FROM lines WHERE queue = {_QUEUE} AND key = ?2"  # noqa: S608
READY_TO_MOVE: Final = f"""
SELECT seq, {_MESSAGE} FROM events
WHERE state IN ({READY}, {BLOCKED}) AND queue = {_QUEUE} AND seq > ?2 AND seq <= ?3 ORDER BY seq LIMIT ?4
"""  # noqa: S608
DELETE_DELAYED: Final = f"DELETE FROM {_EVENTS_WITH_ID} AND state = {DELAYED}"  # noqa: S608
DELETE_WAITING: Final = f"DELETE FROM {_EVENTS_WITH_ID} AND state IN ({READY}, {BLOCKED})"  # noqa: S608
DELETE_NOT_DELAYED: Final = f"DELETE FROM {_EVENTS_WITH_ID} AND state <> {DELAYED}"  # noqa: S608
_SUPERSEDED: Final = f"{_EVENTS_WITH_ID} AND published < (SELECT max(published) FROM {_EVENTS_WITH_ID})"  # noqa: S608
DELETE_SUPERSEDED: Final = f"DELETE FROM {_SUPERSEDED} AND state != {IN_HAND}"  # noqa: S608
LATEST_SUPERSEDED: Final = f"SELECT published FROM {_SUPERSEDED} ORDER BY published DESC LIMIT 1"  # noqa: S608
DELETE_UNHELD: Final = f"DELETE FROM events WHERE seq = ? AND id = ? AND state != {IN_HAND}"  # noqa: S608
# ?1 queue, ?2 and ?3 a range of ids, ?4 limit
DELETE_UNHELD_RANGE: Final = f"""
DELETE FROM events WHERE seq IN (
    SELECT seq FROM events INDEXED BY events_by_id
    WHERE id >= ?2 AND id < ?3 AND queue = {_QUEUE} AND state != {IN_HAND} LIMIT ?4)
"""  # noqa: S608
HOLDERS: Final = f"""
SELECT socket FROM holds WHERE socket IS NOT NULL
AND id IN (SELECT holder FROM {_EVENTS_WITH_ID} AND state = {IN_HAND})
"""  # noqa: S608
"""Selects the socket addresses of the sessions that hold an event."""
DEAD_SESSIONS: Final = "SELECT id, lock, socket, lease FROM holds WHERE NOT alive(lock)"
