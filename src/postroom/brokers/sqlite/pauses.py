"""A queue delivers nothing while it is paused, or while a ``Retry`` holds it. A hold ends by itself."""

import sqlite3
from typing import Final

from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.tables.claims import Pause

from .schema import NOW

IS_PAUSED: Final = f"(paused = 1 OR EXISTS (SELECT 1 FROM queues WHERE name = '{ALL_QUEUES}' AND paused = 1))"  # noqa: S608
"""The condition that a row of ``queues`` is paused, by itself or with all queues."""
IS_OPEN: Final = f"""(NOT {IS_PAUSED} AND NOT EXISTS (
    SELECT 1 FROM held_queues WHERE held_queues.queue = queues.id AND until > {NOW}))"""  # noqa: S608
"""The condition that a row of ``queues`` may deliver events."""

_PAUSES: Final = f"""
SELECT queue, until, until - {NOW} FROM held_queues WHERE until > {NOW}
UNION ALL SELECT id, NULL, NULL FROM queues WHERE paused = 1
UNION ALL SELECT queues.id, NULL, NULL FROM queues AS marker CROSS JOIN queues
WHERE marker.name = '{ALL_QUEUES}' AND marker.paused = 1
"""  # noqa: S608

_HOLD: Final = f"""
INSERT INTO held_queues (queue, until) VALUES (?, {NOW} + ?)
ON CONFLICT (queue) DO UPDATE SET until = max(until, excluded.until)
"""  # noqa: S608


def pauses(connection: sqlite3.Connection) -> dict[int, Pause]:
    """Returns the current pauses and holds, by the id of their queue. A pause comes last, and so hides a hold."""
    rows = connection.execute(_PAUSES).fetchall()
    return {queue: Pause() if until is None else Pause(until, seconds) for queue, until, seconds in rows}


def hold(connection: sqlite3.Connection, queue: int, seconds: float) -> None:
    """Holds the queue for at least ``seconds`` from now. Call it in a transaction."""
    connection.execute(_HOLD, (queue, seconds))
