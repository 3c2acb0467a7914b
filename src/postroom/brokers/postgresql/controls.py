"""The limits and pauses that are set at run time, in PostgreSQL."""

import math
from collections.abc import Sequence
from typing import Final

import msgspec

from postroom.base.policy.controls import Control
from postroom.brokers.tables.controls import TableControls, columns_of

from .control_statements import CONTROL_STATEMENTS, request
from .line_statements import ONE_ROW
from .pauses import is_paused
from .schema import NOW

_QUEUE_CLOSURE: Final = f"""
SELECT {is_paused("$1")}, until FROM postroom.queues LEFT JOIN postroom.held_queues ON queue = name WHERE name = $1
"""  # noqa: S608
_TIMED_LINES: Final = """
SELECT key, state FROM postroom.lines WHERE queue = $1 AND timer IS NOT NULL ORDER BY timer DESC LIMIT $2
"""


class PostgreSQLControls(TableControls):
    statements = CONTROL_STATEMENTS

    def change(self, controls: Sequence[Control]) -> None:
        self._rows(request("$1"), encoded_controls(controls))

    def now(self) -> float:
        return float(self._rows(f"SELECT {NOW}")[0][0])

    def queue_closed_until(self, queue: str) -> float:
        rows = self._rows(_QUEUE_CLOSURE, queue)
        return max((math.inf if is_paused else until or 0.0 for is_paused, until in rows), default=0.0)

    def line_row(self, queue: str, name: str) -> bytes | None:
        rows = self._rows(ONE_ROW, queue, name.encode())
        return rows[0][0] if rows else None

    def timed_lines(self, queue: str, most: int) -> dict[str, bytes]:
        return {name.decode(): state for name, state in self._rows(_TIMED_LINES, queue, most)}


def encoded_controls(controls: Sequence[Control]) -> str:
    """Returns the parameter of ``request``."""
    return msgspec.json.encode([columns_of(control) for control in controls]).decode()
