"""Assigns offsets to the entries of a stream, and reads them.

Publishers may insert entries in transactions that stay open for hours, so sequence numbers are not in commit order.
Readers therefore assign the offsets: each read first numbers all entries that were committed since the previous one.
The offsets are on disk before they are read, or a crash could give the same ones to other entries.

An entry of the application's transaction counts as published when it gets its offset, as one from an outbox does when
it is relayed. That time is after the commit and the same for all readers, which revocations rely on."""

from typing import Any, Final

from postroom.base.wire.stream import Entry
from postroom.brokers.tables.columns import message

from .connection import PostgreSQLConnection
from .late_commits import late_rows
from .namespace import lock_number
from .schema import NOW

NUMBERING_BATCH_SIZE: Final = 5000
READ_BATCH_SIZE: Final = 1000
MAX_READ_BYTES: Final = 16 * 2**20
"""Bytes after which a round trip reads no further entries."""
PAGE: Final = 100
"""The maximum number of entries that share a row of ``offsets``."""
IN_TRANSACTION: Final = "postroom-in-transaction"
"""The header that marks an entry of the application's transaction. Readers remove it."""

# In a statement of its own, so that the next one sees what the lock's previous holder has committed.
_LOCK: Final = "SELECT pg_advisory_xact_lock($1)"

# A page's time is capped at the present, so a page with a marked entry gets the time at which it is numbered.
_SIZED: Final = f"""
seq, CASE WHEN strpos(headers, '"{IN_TRANSACTION}":') > 0 THEN 'Infinity' ELSE published END AS published,
octet_length(body) + coalesce(octet_length(headers), 0) AS size
FROM postroom.entries WHERE stream = $1"""

# $1 stream, $2 limit. Those that were committed late count beyond the limit. After a dump was restored elsewhere, the
# numbers of transactions have begun again: then those of restored entries say nothing.
# ``position`` is the newest page. If the database has ``moved``, its ``until`` is the highest possible transaction
# id. ``new`` numbers the late and the next entries, ``page`` groups them, and ``numbered`` stores the pages.
_NUMBER: Final = f"""
WITH position AS MATERIALIZED (
    SELECT *, CASE WHEN moved THEN '18446744073709551615' ELSE pg_snapshot_xmax(now) END AS until
    FROM (
        SELECT *, pg_current_snapshot() AS now,
               pg_snapshot_xmax(seen) > pg_snapshot_xmax(pg_current_snapshot()) AS moved
        FROM (
            (SELECT last, seq, restored, bytes, published, seen FROM postroom.offsets
             WHERE stream = $1 ORDER BY last DESC LIMIT 1)
            UNION ALL
            SELECT coalesce((SELECT last FROM postroom.shortened WHERE stream = $1), 0), 0, 0, 0, 0, '1:1:' LIMIT 1
        ) newest
    ) its
), new AS MATERIALIZED (
    SELECT seq, published, row_number() OVER in_order AS number, sum(size) OVER in_order AS bytes
    FROM (
        SELECT e.* FROM position,
            LATERAL {late_rows(f"SELECT {_SIZED} AND seq > restored", "position", until="until")} e
        UNION ALL
        SELECT e.* FROM position, LATERAL (SELECT {_SIZED} AND seq > position.seq ORDER BY seq LIMIT $2) e
    ) committed WINDOW in_order AS (ORDER BY seq)
), page AS (
    SELECT max(number) AS number, max(seq) AS seq, max(bytes) AS bytes, max(published) AS published,
           array_agg(seq ORDER BY number) AS seqs
    FROM new GROUP BY (number - 1) / {PAGE}
), numbered AS (
    INSERT INTO postroom.offsets (last, seq, restored, bytes, published, stream, seen, seqs)
    SELECT position.last + number, greatest(position.seq, page.seq),
           CASE WHEN moved THEN greatest(restored, (
               SELECT max(seq) FROM postroom.entries
               WHERE stream = $1 AND xid > '0' AND NOT pg_visible_in_snapshot(xid, now)
           )) ELSE restored END,
           position.bytes + page.bytes, greatest(position.published, least({NOW}, page.published)), $1, now, seqs
    FROM position, page
)
SELECT count(*) FROM new
"""  # noqa: S608

# The limit keeps the planner from reading all entries first: it may think that there are none.
_ENTRY: Final = "LATERAL (SELECT * FROM postroom.entries WHERE stream = $1 AND seq = its.seq LIMIT 1) e"

# $1 stream, $2 offset, $3 limit. The entry at the offset itself comes without its body.
_READ: Final = f"""
SELECT "offset", id, CASE WHEN "offset" > $2 THEN body END, headers, published, page_time
FROM (
    SELECT its."offset", page_time, e.*,
           sum(octet_length(body)) OVER (ORDER BY its."offset") - octet_length(body) AS before
    FROM (
        SELECT last - cardinality(seqs) + number AS "offset", seq, page_time
        FROM (
            SELECT last, seqs, published AS page_time FROM postroom.offsets
            WHERE stream = $1 AND last >= greatest($2, (SELECT last FROM postroom.shortened WHERE stream = $1))
            ORDER BY last LIMIT $3
        ) page, unnest(seqs) WITH ORDINALITY each (seq, number)
        WHERE last - cardinality(seqs) + number >= $2
        ORDER BY last, number LIMIT $3
    ) its, {_ENTRY}
) entry
WHERE before < {MAX_READ_BYTES} ORDER BY 1
"""  # noqa: S608

# $1 stream
_NEWEST: Final = f"""
SELECT last, id, body, headers, published, page_time
FROM (
    SELECT last, seqs[cardinality(seqs)] AS seq, published AS page_time FROM postroom.offsets
    WHERE stream = $1 ORDER BY last DESC LIMIT 1
) its, {_ENTRY}
"""  # noqa: S608
_INSERT_FIRST_ENTRY: Final = "INSERT INTO postroom.entries (stream, body) VALUES ($1, 'null')"

# $1 stream, $2 seconds
_OFFSET_BEFORE: Final = f"""
SELECT last FROM postroom.offsets
WHERE stream = $1 AND published < {NOW} - $2
  AND last > coalesce((SELECT last FROM postroom.shortened WHERE stream = $1), 0)
ORDER BY last DESC LIMIT 1
"""  # noqa: S608


def newest(connection: PostgreSQLConnection, stream: str) -> Entry:
    """Returns a stream's newest entry. Inserts one if the stream is empty."""
    while True:
        new, rows = numbered(connection, stream, _NEWEST)
        if new >= NUMBERING_BATCH_SIZE:  # a backlog of entries is still unnumbered
            continue
        for row in rows:
            return _entry(*row)
        connection.execute(_INSERT_FIRST_ENTRY, (stream,))


def read(connection: PostgreSQLConnection, stream: str, offset: int) -> list[Entry]:
    """Returns the entry at ``offset`` without its body, and about 1,000 later entries or 16 MB at most."""
    _, rows = numbered(connection, stream, _READ, offset, READ_BATCH_SIZE)
    return [_entry(*row) for row in rows]


def before(connection: PostgreSQLConnection, stream: str, seconds: float) -> int:
    """Returns the offset before the first entry that was published in the last ``seconds``."""
    _, rows = numbered(connection, stream, _OFFSET_BEFORE, seconds)
    return max((offset for (offset,) in rows), default=0)


def numbered(connection: PostgreSQLConnection, stream: str, statement: str, *values: object) -> tuple[int, list[Any]]:
    """Assigns offsets to a batch of new entries, and then runs ``statement`` with the stream as $1. Returns the
    number of new entries, and the statement's rows."""
    with connection.round_trip() as trip:
        trip.execute(_LOCK, (lock_number(connection.server.schema, f"offsets {stream}"),))
        new = trip.execute(_NUMBER, (stream, NUMBERING_BATCH_SIZE))
        trip.commit()
        rows = trip.execute(statement, (stream, *values), binary=True)
        trip.commit()
    return new.fetchall()[0][0], rows.fetchall()


def _entry(
    offset: int, event_id: str, body: bytes | None, headers: str | None, published: float, page_time: float
) -> Entry:
    stored_message = message(event_id, body or b"", headers, published)
    if stored_message.headers.pop(IN_TRANSACTION, False):
        stored_message.published = max(published, page_time)
    return Entry(offset, stored_message)
