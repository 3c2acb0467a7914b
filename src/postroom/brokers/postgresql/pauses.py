"""A queue delivers nothing while it is paused, or while a ``Retry`` holds it. A hold ends by itself."""

from typing import Final

from postroom.base.wire.reserved_names import ALL_QUEUES

from .schema import NOW

# Returns the current holds, each with its end and the seconds until then, and the pauses, which have neither.
PAUSES: Final = f"""
SELECT queue, until, until - {NOW} FROM postroom.held_queues WHERE until > {NOW}
UNION ALL SELECT name, NULL, NULL FROM postroom.queues WHERE paused
ORDER BY until NULLS LAST
"""  # noqa: S608

# $1 queue, $2 whether it is paused
SET_PAUSED: Final = """
WITH resumed AS (DELETE FROM postroom.held_queues WHERE queue = $1 AND NOT $2)
INSERT INTO postroom.queues (name, paused) VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET paused = $2
"""

# $1 queue, $2 seconds
HOLD: Final = f"""
INSERT INTO postroom.held_queues AS earlier (queue, until) VALUES ($1, {NOW} + $2)
ON CONFLICT (queue) DO UPDATE SET until = greatest(earlier.until, excluded.until)
"""  # noqa: S608


def is_paused(queue: str) -> str:
    """Returns the condition that a queue is paused, by itself or with all queues. ``queue`` is SQL for its name."""
    return f"EXISTS (SELECT FROM postroom.queues WHERE name IN ({queue}, '{ALL_QUEUES}') AND paused)"


def is_open(queue: str) -> str:
    """Returns the condition that a queue may deliver events. ``queue`` is SQL for its name."""
    return f"""(NOT {is_paused(queue)} AND NOT EXISTS (
        SELECT FROM postroom.held_queues WHERE queue = {queue} AND until > {NOW}))"""
