"""Deletes a queue by hiding its row.

Publishers remember a queue's id. Without the row, their events would be lost, or reach the next queue that gets this
id. So the row stays, and the queue is listed again as soon as something uses it."""

import sqlite3
from typing import Final

from .schema import DELAYED, IN_HAND, READY, queue_id

# Each state has its own index. A blocked event is always behind one in another state.
_IS_USED: Final = f"""(
    EXISTS (SELECT 1 FROM events WHERE state = {READY} AND queue = queues.id)
    OR EXISTS (SELECT 1 FROM events WHERE state = {DELAYED} AND queue = queues.id)
    OR EXISTS (SELECT 1 FROM events WHERE state = {IN_HAND} AND queue = queues.id)
    OR EXISTS (SELECT 1 FROM dead WHERE queue = queues.id)
    OR EXISTS (SELECT 1 FROM subscriptions WHERE queue = queues.id)
)"""  # noqa: S608

EXISTING_QUEUES: Final = f"SELECT name FROM queues WHERE id NOT IN deleted_queues OR {_IS_USED} ORDER BY name"  # noqa: S608
IS_DECLARED: Final = "SELECT 1 FROM queues WHERE name = ? AND id NOT IN deleted_queues"


def delete_queue(connection: sqlite3.Connection, queue: str) -> bool:
    """Implements ``Broker.delete_queue``. Call it in a transaction."""
    number = queue_id(connection, queue)
    if number is None:
        return True
    if connection.execute(f"SELECT 1 FROM queues WHERE id = ? AND {_IS_USED}", (number,)).fetchall():  # noqa: S608
        return False
    connection.execute("DELETE FROM lines WHERE queue = ?", (number,))
    connection.execute("DELETE FROM held_queues WHERE queue = ?", (number,))
    connection.execute("DELETE FROM controls WHERE queue = ?", (queue,))
    connection.execute("UPDATE queues SET paused = 0 WHERE id = ?", (number,))
    connection.execute("INSERT OR IGNORE INTO deleted_queues VALUES (?)", (number,))
    return True
