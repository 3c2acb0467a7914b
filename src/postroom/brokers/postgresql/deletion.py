"""Deletes a queue or a stream. An event that is committed later is safe, because it needs none of these rows."""

from typing import Final

from . import claims, liveness
from .connection import PostgreSQLConnection
from .lanes import LINES, lanes

# $1 queue, $2 its lanes. ``unused`` has a row only if the queue has no subscribers, events or dead letters. Each
# DELETE joins it, so a queue that is in use stays unchanged, and the statement then returns no row.
_DELETE_QUEUE: Final = f"""
WITH unused AS (
    SELECT WHERE NOT EXISTS (SELECT FROM postroom.subscriptions WHERE queue IN ($1, $1 || '{LINES}'))
    AND NOT EXISTS (SELECT FROM postroom.events WHERE lane = ANY ($2::text[]))
    AND NOT EXISTS (SELECT FROM postroom.delayed WHERE lane = ANY ($2::text[]))
    AND NOT EXISTS (SELECT FROM postroom.dead WHERE queue = $1)
), claims AS (
    DELETE FROM postroom.claims USING unused WHERE lane = ANY ($2::text[]) AND holder IS NULL
), positions AS (
    DELETE FROM postroom.positions USING unused WHERE lane = ANY ($2::text[])
), lines AS (
    DELETE FROM postroom.lines USING unused WHERE queue = $1
), holds AS (
    DELETE FROM postroom.held_queues USING unused WHERE queue = $1
), controls AS (
    DELETE FROM postroom.controls USING unused WHERE queue = $1
), queues AS (
    DELETE FROM postroom.queues USING unused WHERE name = $1
)
SELECT true FROM unused
"""  # noqa: S608

DELETE_STREAM: Final = """
WITH entries AS (
    DELETE FROM postroom.entries WHERE stream = $1
), offsets AS (
    DELETE FROM postroom.offsets WHERE stream = $1
)
DELETE FROM postroom.shortened WHERE stream = $1
"""


def delete_queue(connection: PostgreSQLConnection, queue: str) -> bool:
    """Implements ``Broker.delete_queue``."""
    liveness.remove_dead(connection)
    with connection.round_trip() as trip:
        trip.execute("SELECT pg_advisory_xact_lock($1)", (claims.lock_of_lines(connection.server.schema, queue),))
        deleted = trip.execute(_DELETE_QUEUE, (queue, lanes(queue)))
        trip.commit()
    return bool(deleted.fetchall())
