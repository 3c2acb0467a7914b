"""Deletes expired data: stream entries beyond the age or size limit, unread replies, and old questions.

The search for the oldest entries starts where the last deletion ended. While any transaction stays open, a search
from the beginning would read past every row that was deleted since."""

from typing import Final

from psycopg import errors

from postroom.base.wire.stream import max_stream_size, stream_retention

from .connection import IMPATIENT, PostgreSQLConnection
from .namespace import lock_number
from .offsets import NUMBERING_BATCH_SIZE, numbered
from .schema import NOW
from .sequences import last_rows

TRIM_SIZE: Final = 2000
"""The maximum number of entries that one call deletes from a stream, which takes some ten milliseconds."""
REPLY_BATCH_SIZE: Final = 1000

_BUSY_INTERVAL: Final = 1.0  # seconds between calls while more may be left to delete
_IDLE_INTERVAL: Final = 60.0

_STREAMS: Final = f"SELECT name FROM {last_rows('entries', 'stream')}"  # noqa: S608

# $1 stream, $2 seconds that entries are kept, $3 bytes, $4 lock. The newest row stays: it says which offset is next.
# With a list alone, the planner reads the whole stream if it was short when that was last counted.
# ``ends`` is the range of offsets to examine, and ``old`` has its pages that exceed the age or the size. These pages
# and their entries are deleted, and ``shortened`` records where the next call begins.
_SHORTEN: Final = f"""
WITH ends AS MATERIALIZED (
    SELECT oldest.last AS first, least(newest.last, oldest.last + {TRIM_SIZE}) AS until, newest.bytes - $3 AS bytes
    FROM (
        SELECT last FROM postroom.offsets
        WHERE stream = $1 AND last > coalesce((SELECT last FROM postroom.shortened WHERE stream = $1), 0)
        ORDER BY last LIMIT 1
    ) oldest, (
        SELECT last, bytes FROM postroom.offsets WHERE stream = $1 ORDER BY last DESC LIMIT 1
    ) newest
    WHERE pg_try_advisory_xact_lock($4) AND {IMPATIENT} IS NOT NULL
), old AS MATERIALIZED (
    SELECT last, seqs FROM ends, LATERAL (
        SELECT * FROM postroom.offsets WHERE stream = $1 AND last >= first AND last < until
    ) page
    WHERE page.published < {NOW} - $2 OR page.bytes <= ends.bytes
), entries AS (
    DELETE FROM postroom.entries WHERE stream = $1 AND seq = ANY (ARRAY(SELECT unnest(seqs) FROM old))
      AND seq >= (SELECT min(seq) FROM old, unnest(seqs) seq) AND seq <= (SELECT max(seq) FROM old, unnest(seqs) seq)
), pages AS (
    DELETE FROM postroom.offsets WHERE stream = $1 AND last >= (SELECT min(last) FROM old)
      AND last <= (SELECT max(last) FROM old)
)
INSERT INTO postroom.shortened (stream, last) SELECT $1, max(last) FROM old HAVING count(*) > 0
ON CONFLICT (stream) DO UPDATE SET last = greatest(shortened.last, excluded.last)
RETURNING last
"""  # noqa: S608

_DELETE_REPLIES: Final = f"""
DELETE FROM postroom.replies WHERE seq = ANY (ARRAY(
    SELECT seq FROM postroom.replies WHERE expires < {NOW}
    ORDER BY expires LIMIT {REPLY_BATCH_SIZE} FOR UPDATE SKIP LOCKED))
RETURNING seq
"""  # noqa: S608
_DELETE_QUESTIONS: Final = f"""
DELETE FROM postroom.questions WHERE seq = ANY (ARRAY(
    SELECT seq FROM postroom.questions WHERE expires < {NOW} FOR UPDATE SKIP LOCKED))
"""  # noqa: S608


def delete_expired(connection: PostgreSQLConnection) -> float:
    """Deletes a batch of expired data, and returns the seconds until it should be called again. Sessions and stream
    readers call it. Raises psycopg.Error."""
    with connection.round_trip() as trip:
        replies = trip.execute(_DELETE_REPLIES)
        trip.execute(_DELETE_QUESTIONS)
        trip.commit()
        streams = trip.execute(_STREAMS)
        trip.commit()
    has_more = len(replies.fetchall()) == REPLY_BATCH_SIZE
    for (stream,) in streams.fetchall():
        lock = lock_number(connection.server.schema, f"shorten {stream}")
        try:
            newly_numbered, deleted = numbered(
                connection, stream, _SHORTEN, stream_retention(stream), max_stream_size(stream), lock
            )
        except errors.LockNotAvailable:
            continue  # a later call shortens this stream
        has_more = has_more or bool(deleted) or newly_numbered >= NUMBERING_BATCH_SIZE
    return _BUSY_INTERVAL if has_more else _IDLE_INTERVAL
