"""The table ``results``, with the checkpoints of flows and the results of events (``extensions.results``)."""

import sqlite3
from collections.abc import Sequence
from typing import Any, Final

from postroom.base.system.threads import new_lock

SQLITE: Final = (
    """
CREATE TABLE IF NOT EXISTS results (
    queue TEXT NOT NULL,
    event TEXT NOT NULL,
    step TEXT NOT NULL,
    item INTEGER NOT NULL,
    state INTEGER NOT NULL,
    source TEXT NOT NULL,
    body BLOB NOT NULL,
    at REAL NOT NULL,
    expires REAL,
    PRIMARY KEY (queue, event, step, item)
)""",
    "CREATE INDEX IF NOT EXISTS results_expiring ON results (expires) WHERE expires IS NOT NULL",
    "CREATE INDEX IF NOT EXISTS results_of_flows ON results (queue, state, at) WHERE step = ''",
)
"""Creates the table in SQLite. Its columns are the fields of ``Row`` in ``extensions.results``."""


class InMemory:
    """The ``ResultsTable`` of the in-memory broker."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        for statement in SQLITE:
            self._database.execute(statement)

    def __call__(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        with self._lock:
            cursor = self._database.execute(statement.replace("%s", "?"), values)
            return cursor.rowcount if changes else cursor.fetchall()
