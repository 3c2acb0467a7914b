"""The limits and pauses that are set at run time, in SQLite (see ``tables/controls.py``)."""

import math
import sqlite3
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final

from postroom.base.policy.controls import Control
from postroom.brokers.tables.controls import (
    BY_VERSION,
    COLUMNS,
    ON_CONFLICT,
    RESTORED_RETENTION,
    TableControls,
    columns_of,
)

from .lines import escaped_key, unescaped_key
from .pauses import IS_PAUSED
from .schema import CONTROL_STATEMENTS, declare
from .statements import LINE_ROW

# The version is the time in microseconds (?7), but always above the queue's highest version so far.
_UPSERT: Final = f"""
INSERT INTO controls ({COLUMNS})
VALUES (?1, ?2, ?3, ?4, ?5, ?6,
        max(?7, (SELECT coalesce(max(version), 0) + 1 FROM controls WHERE queue = ?1 AND {BY_VERSION})))
{ON_CONFLICT}
"""  # noqa: S608
_EXPIRE: Final = "DELETE FROM controls INDEXED BY controls_restored WHERE value IS NULL AND version < ? AND queue = ?"
_QUEUE_CLOSURE: Final = f"SELECT {IS_PAUSED}, until FROM queues LEFT JOIN held_queues ON queue = id WHERE name = ?"  # noqa: S608
_TIMED_LINES: Final = """
SELECT key, state FROM lines WHERE queue = (SELECT id FROM queues WHERE name = ?) AND timer IS NOT NULL
ORDER BY timer DESC LIMIT ?
"""


class SQLiteControls(TableControls):
    statements = CONTROL_STATEMENTS

    def __init__(
        self,
        rows: Callable[..., list[tuple[Any, ...]]],
        writing: Callable[[], AbstractContextManager[sqlite3.Connection]],
    ) -> None:
        super().__init__(rows)
        self._writing = writing

    def change(self, controls: Sequence[Control]) -> None:
        with self._writing() as connection:
            now = time.time_ns() // 1000
            for control in controls:
                connection.execute(_UPSERT, (*columns_of(control), now))
            for queue in {control.queue for control in controls}:
                declare(connection, queue)
                connection.execute(_EXPIRE, (now - RESTORED_RETENTION, queue))

    def now(self) -> float:
        return time.time()

    def queue_closed_until(self, queue: str) -> float:
        rows = self._rows(_QUEUE_CLOSURE, queue)
        return max((math.inf if is_paused else until or 0.0 for is_paused, until in rows), default=0.0)

    def line_row(self, queue: str, name: str) -> bytes | None:
        rows = self._rows(LINE_ROW, queue, escaped_key(name))
        return rows[0][0] if rows else None

    def timed_lines(self, queue: str, most: int) -> dict[str, bytes]:
        return {unescaped_key(name): state for name, state in self._rows(_TIMED_LINES, queue, most)}
