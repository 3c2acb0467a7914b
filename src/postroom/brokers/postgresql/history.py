"""The tables of the history. No transaction waits for this process, so one that is frozen blocks nobody."""

import random
import time
from collections.abc import Sequence
from contextlib import closing
from typing import Any, Final

from psycopg import errors

from postroom.brokers.segments import BEGAN, BUCKETS, TRIMMED, GapRow, Segment, bucket_of, prefixes, range_key
from postroom.errors import BrokerError

from . import arrays, faults, schema
from .link import Link
from .namespace import lock_number, within
from .round_trip import Statement

TRIM_TO: Final = 0.5  # of the size limit. The rest is for deleted rows, which take room until they are vacuumed
VACUUM_FROM: Final = 0.7  # the share of the size limit above which bloated tables are vacuumed
UNCHECKED_SHARE: Final = 0.0001
REFUSE_FROM: Final = 0.85  # the share above which bloated tables accept no more segments
MAX_DEAD: Final = 0.2  # deleted rows for each live one, up to which the files surely have room inside

_TABLES: Final = [
    f"postroom.{name}" for name in ("history", "history_bodies", "history_keys", "history_ranges", "history_gaps")
]
_RELATIONS: Final = "ARRAY[" + ", ".join(f"'{table}'::regclass" for table in _TABLES) + "]"

# Both statements that write begin with the query ``allowed``, which has no row if they must do nothing.
_INSERT: Final = """
segments AS (
    INSERT INTO postroom.history SELECT new.*
    FROM allowed, unnest($1::int8[], $2::text[], $3::float8[], $4::float8[], $5::int8[], $6::int8[]) AS new
), bodies AS (
    INSERT INTO postroom.history_bodies SELECT new.* FROM allowed, unnest($1::int8[], $7::bytea[]) AS new
), keys AS (
    INSERT INTO postroom.history_keys SELECT new.* FROM allowed, unnest($8::int8[], $9::int8[], $10::bytea[]) AS new
), ranges AS (
    INSERT INTO postroom.history_ranges SELECT new.*
    FROM allowed, unnest($1::int8[], $4::float8[], $2::text[], $11::text[], $12::text[], $13::text[]) AS new
)"""
_DELETE: Final = f"""
deleted AS (
    DELETE FROM postroom.history WHERE id = ANY(ARRAY(SELECT id FROM doomed)) RETURNING last
), deleted_bodies AS (
    DELETE FROM postroom.history_bodies WHERE segment = ANY(ARRAY(SELECT id FROM doomed))
), deleted_keys AS (
    DELETE FROM postroom.history_keys
    WHERE bucket = ANY(ARRAY{list(range(BUCKETS))}) AND segment = ANY(ARRAY(SELECT id FROM doomed))
)"""  # noqa: S608
_OR_UPDATE_GAP: Final = """ON CONFLICT (id) DO UPDATE SET since = excluded.since, kind = excluded.kind,
    until = greatest(history_gaps.until, excluded.until), queues = excluded.queues"""

# $1 to $13 the segments (see ``_columns``), $14 to $18 the gaps' columns, $19 the earliest time in this write. It
# writes only if the first gap, which is the writer's own, is newer than the stored one.
_APPEND: Final = f"""
WITH stored AS (SELECT coalesce(max(since), 0) AS since FROM postroom.history_gaps WHERE id = ($14::text[])[1]),
allowed AS (SELECT FROM stored WHERE since < ($15::float8[])[1]), {_INSERT}, began AS (
    INSERT INTO postroom.history_gaps VALUES ('{BEGAN}', 0, $19::float8, 'before', '') ON CONFLICT DO NOTHING
), gaps AS (
    INSERT INTO postroom.history_gaps SELECT new.*
    FROM allowed, unnest($14::text[], $15::float8[], $16::float8[], $17::text[], $18::text[]) AS new {_OR_UPDATE_GAP}
)
SELECT since FROM stored
"""  # noqa: S608
# $1 to $13 the new segments, $14 the ids of the old ones. Returns 1 if all of those still existed, and otherwise 0.
_REPLACE: Final = f"""
WITH allowed AS (
    SELECT WHERE (SELECT count(*) FROM postroom.history WHERE id = ANY($14::int8[])) = cardinality($14::int8[])
), doomed AS (SELECT id FROM allowed, unnest($14::int8[]) AS id), {_DELETE}, {_INSERT}
SELECT count(*) FROM allowed
"""  # noqa: S608
# Deletes a batch of the segments that ended before $1, or do not fit into $2 bytes beside the newer ones. Also
# deletes old gaps; a row without a kind stays for an hour. Returns a row if it has deleted segments.
_TRIM: Final = f"""
WITH doomed AS (
    SELECT id FROM (SELECT id, last, sum(size) OVER (ORDER BY last DESC, id DESC) FROM postroom.history) AS kept
    WHERE last < $1::float8 OR sum > $2::int8 ORDER BY last LIMIT 500
), {_DELETE}, old_gaps AS (
    DELETE FROM postroom.history_gaps
    WHERE kind <> 'before' AND until < CASE kind WHEN '' THEN {schema.NOW} - 3600 ELSE $1::float8 END
)
INSERT INTO postroom.history_gaps SELECT '{TRIMMED}', 0, max(last), 'before', '' FROM deleted HAVING count(*) > 0
{_OR_UPDATE_GAP} RETURNING 1
"""  # noqa: S608
# $1 the id's prefixes, $2 queue, $3 the earliest time, $4 the id's range key, $5 bucket, $6 hash. The braces take the
# condition on the queue.
_BY_ID: Final = """
SELECT segment, queue, last FROM unnest($1::text[]) wanted, LATERAL (
    SELECT * FROM postroom.history_ranges
    WHERE prefix = wanted AND {} AND last >= $3::float8 AND low <= $4::text AND (high IS NULL OR high >= $4) OFFSET 0
) ranges
WHERE (
    SELECT position($6::bytea IN hashes) > 0 FROM postroom.history_keys
    WHERE bucket = $5 AND segment = ranges.segment)
"""
# Returns the bytes of all tables, and the highest ratio of dead to live rows outside ``history_gaps``. Adding 10
# keeps that ratio low for a nearly empty table.
_SIZE: Final = f"""
SELECT sum(pg_total_relation_size(each))::int8,
    max(pg_stat_get_dead_tuples(each) / (pg_stat_get_live_tuples(each) + 10.0))
        FILTER (WHERE each <> '{_TABLES[-1]}'::regclass)::float8
FROM unnest({_RELATIONS}) AS each
"""  # noqa: S608

# Unlike the queues' statements, these may read whole tables. And they must not occupy a shared connection for long.
_SETTINGS: Final = "SELECT set_config('lock_timeout', '2s', true), set_config('enable_sort', 'on', true)"


class PostgreSQLSegments:
    """Implements ``SegmentTables`` on the broker's connection for queries, because a server allows few."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self.where = link.server.shown
        self._unvacuumed = 0  # bytes appended since this process has vacuumed
        self._unchecked_room = 0.0  # bytes that may be appended before the next check
        self._lock = "SELECT pg_advisory_xact_lock($1)", (lock_number(link.server.schema, "history"),)

    def append(self, segments: Sequence[Segment], gaps: Sequence[GapRow], size: int) -> float:
        if segments:
            self._check_room(sum(segment.size for segment in segments), size)
        values = (
            *_columns(segments),
            arrays.texts([gap.id for gap in gaps]),
            arrays.floats([gap.since for gap in gaps]),
            arrays.floats([gap.until for gap in gaps]),
            arrays.texts([gap.kind for gap in gaps]),
            arrays.texts([gap.queues for gap in gaps]),
            min([gaps[0].since, *(segment.first for segment in segments)]),
        )
        # With the lock, a write that is repeated waits for the first one, which the server may still be running.
        own_lock = self._lock[0], (lock_number(self._link.server.schema, gaps[0].id),)
        ((stored,),) = self._run(own_lock, (_APPEND, values))
        self._unvacuumed += sum(segment.size for segment in segments)
        return float(stored)

    def _check_room(self, new_bytes: int, size: int) -> None:
        """Raises BrokerError if dead rows fill the history. It asks once for each ``UNCHECKED_SHARE`` of ``size``."""
        self._unchecked_room -= new_bytes
        if self._unchecked_room >= 0:
            return
        if self._is_bloated(size * REFUSE_FROM):
            raise BrokerError(
                f"the history in {self.where} would outgrow history_size, because its deleted rows are not vacuumed:"
                " end the transaction that has been open for a long time, which postroom doctor names"
            )
        self._unchecked_room = size * UNCHECKED_SHARE

    def candidates(self, key: bytes | None, since: float, until: float) -> list[tuple[int, str, float]]:
        statement = "SELECT id, queue, last FROM postroom.history WHERE last >= $1::float8 AND first <= $2::float8"
        if key is None:
            return self._run((statement, (since, until)))
        by_hash = """SELECT segment FROM postroom.history_keys WHERE bucket = $3 AND position($4::bytea IN hashes) > 0
            AND segment >= (SELECT min(id + 0) FROM postroom.history WHERE last >= $1::float8)"""
        return self._run((f"{statement} AND id = ANY(ARRAY({by_hash}))", (since, until, bucket_of(key), key)))

    def candidates_by_id(
        self, event_id: str, key: bytes, queue: str | None, since: float
    ) -> list[tuple[int, str, float]]:
        statement = _BY_ID.format("$2::text IS NULL" if queue is None else "queue = $2::text")
        id_key = range_key(event_id)
        return self._run((statement, (arrays.texts(prefixes(id_key)), queue, since, id_key, bucket_of(key), key)))

    def bodies(self, ids: Sequence[int]) -> dict[int, bytes]:
        statement = "SELECT segment, body FROM postroom.history_bodies WHERE segment = ANY($1::int8[])"
        return dict(self._run((statement, (arrays.numbers(ids),))))

    def gaps(self) -> list[GapRow]:
        return [GapRow(*row) for row in self._run(("SELECT * FROM postroom.history_gaps WHERE kind <> ''", ()))]

    def small(self) -> list[tuple[int, str, int]]:
        return self._run(("SELECT id, queue, hour FROM postroom.history WHERE hour >= 0", ()))

    def replace(self, ids: Sequence[int], segments: Sequence[Segment]) -> bool:
        return self._run(self._lock, (_REPLACE, (*_columns(segments), arrays.numbers(ids)))) == [(1,)]

    def trim(self, before: float, size: int) -> None:
        while self._run(self._lock, (_TRIM, (before, int(size * TRIM_TO)))):
            pass
        # Autovacuum comes once a minute, which may be too late, and the server's count of deleted rows lags.
        if self._is_bloated(size * VACUUM_FROM, suspected=self._unvacuumed > size / 10):
            self._unvacuumed = 0
            link = Link(self._link.server)
            with closing(link), faults.as_broker_error(link.server), link.use() as connection:
                connection.maintain(within(f"VACUUM (SKIP_LOCKED) {', '.join(_TABLES)}", link.server.schema))

    def size(self) -> int:
        return int(self._run((_SIZE, ()))[0][0])

    def _is_bloated(self, size: float, suspected: bool = False) -> bool:
        ((used, dead),) = self._run((_SIZE, ()))
        return bool(used > size and (suspected or dead > MAX_DEAD))

    def _run(self, *statements: Statement) -> list[Any]:
        """Runs statements in one transaction, and returns the rows of the last. Creates missing tables."""
        with faults.as_broker_error(self._link.server), self._link.use() as connection:

            def run() -> list[Any]:
                with connection.round_trip() as trip:
                    trip.execute(_SETTINGS)
                    results = [trip.execute(*statement, binary=True) for statement in statements]
                return results[-1].fetchall()

            try:
                return run()
            except errors.UndefinedTable:
                schema.make(connection)
                return run()


def _columns(segments: Sequence[Segment]) -> tuple[arrays.Array, ...]:
    """Returns the parameters of ``_INSERT``. The new ids are the time in milliseconds, followed by 20 random bits."""
    first_id = int(time.time() * 1000) << 20 | random.getrandbits(20)  # After a collision, the write is retried.
    ids = range(first_id, first_id + len(segments))
    keys = [
        (bucket, id, hashes)
        for id, segment in zip(ids, segments, strict=True)
        for bucket, hashes in enumerate(segment.keys)
        if hashes
    ]
    return (
        arrays.numbers(ids),
        arrays.texts([segment.queue for segment in segments]),
        arrays.floats([segment.first for segment in segments]),
        arrays.floats([segment.last for segment in segments]),
        arrays.numbers([-1 if segment.hour is None else segment.hour for segment in segments]),
        arrays.numbers([segment.size for segment in segments]),
        arrays.blobs([segment.body for segment in segments]),
        arrays.numbers([bucket for bucket, _, _ in keys]),
        arrays.numbers([id for _, id, _ in keys]),
        arrays.blobs([hashes for _, _, hashes in keys]),
        arrays.texts([segment.prefix for segment in segments]),
        arrays.texts([segment.low for segment in segments]),
        arrays.texts([segment.high for segment in segments]),
    )
