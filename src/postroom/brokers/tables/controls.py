"""The table ``controls``, which is the same in SQLite and PostgreSQL.

It has a row for each setting of a key. Keys are stored as hexadecimal UTF-8, because a text cannot have every
character. A restored setting keeps its row for ``RESTORED_RETENTION``, so that consumers see the change, and a late
one from the outbox does not undo it. A version is the time of the commit in microseconds, or above the previous one.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final

from postroom.base.policy.controls import Control, Setting, from_stored, stored_keys, stored_name
from postroom.brokers.interface.controls import ControlStore

RESTORED_RETENTION: Final = 30 * 86400 * 10**6
"""In microseconds, like versions."""

COLUMNS: Final = "queue, key, setting, value, fields, changed_at, version"

BY_VERSION: Final = "version > 0"
"""Selects the index ``controls_by_version``, which a planner without statistics would also use to find keys."""
_IS_PAUSE: Final = "setting = 'paused' AND value IS NOT NULL"
_IS_OF_KEY: Final = "setting IN ('limit', 'rate', 'paused') AND value IS NOT NULL"

ON_CONFLICT: Final = """
ON CONFLICT (queue, key, setting) DO UPDATE
SET value = excluded.value, fields = excluded.fields, changed_at = excluded.changed_at, version = excluded.version
WHERE controls.changed_at <= excluded.changed_at"""


class ControlStatements:
    """The SQL for one kind of database, in which ``mark`` begins a numbered placeholder. ``of_keys`` restricts
    ``{select}`` to the keys in the second parameter. The first parameter is the queue."""

    def __init__(self, table: str, mark: str, of_keys: str) -> None:
        select = f"SELECT {COLUMNS} FROM {table} WHERE queue = {mark}1"  # noqa: S608
        self.of_keys = of_keys.format(select=select)
        self.changed = f"{select} AND version > {mark}2 AND {BY_VERSION} ORDER BY version LIMIT {mark}3"
        self.of_queue = (
            f"{select} AND (key, setting) > ({mark}2, {mark}3) AND value IS NOT NULL"
            f" ORDER BY key, setting LIMIT {mark}4"
        )
        self.pauses = f"{select} AND {_IS_PAUSE} ORDER BY changed_at LIMIT {mark}2"
        # Two ranges can use the index, which ``<>`` cannot.
        self.with_other_fields = (
            f"{select} AND {_IS_OF_KEY} AND fields < {mark}2"
            f" UNION ALL {select} AND {_IS_OF_KEY} AND fields > {mark}2 LIMIT {mark}3"
        )
        # Like SELECT DISTINCT, but it jumps through the index from one queue to the next.
        self.queues = f"""
WITH RECURSIVE found (name) AS (
    SELECT min(queue) FROM {table}
    UNION ALL SELECT (SELECT min(queue) FROM {table} WHERE queue > name) FROM found WHERE name IS NOT NULL
) SELECT name FROM found WHERE name IS NOT NULL"""  # noqa: S608
        self.create_indexes = (
            f"CREATE INDEX IF NOT EXISTS controls_by_version ON {table} (queue, version) WHERE {BY_VERSION}",
            f"CREATE INDEX IF NOT EXISTS controls_by_fields ON {table} (queue, fields) WHERE {_IS_OF_KEY}",
            f"CREATE INDEX IF NOT EXISTS controls_paused ON {table} (queue, changed_at) WHERE {_IS_PAUSE}",
            f"CREATE INDEX IF NOT EXISTS controls_restored ON {table} (version) WHERE value IS NULL",
        )


class TableControls(ControlStore):
    """Reads the table with ``rows``, which runs a query."""

    statements: ControlStatements

    def __init__(self, rows: Callable[..., list[tuple[Any, ...]]]) -> None:
        self._rows = rows

    def of_keys(self, queue: str, keys: Collection[str]) -> list[Control]:
        return controls_in(self._rows(self.statements.of_keys, queue, key_columns(keys)))

    def of_queue(self, queue: str, most: int, after: tuple[str, str] = ("", "")) -> list[Control]:
        key, setting = after
        if setting:
            key, setting = stored_name(key, setting)
        return controls_in(self._rows(self.statements.of_queue, queue, _key_column(key), str(setting), most))

    def pauses(self, queue: str, most: int) -> list[Control]:
        return controls_in(self._rows(self.statements.pauses, queue, most))

    def with_other_fields(self, queue: str, fields: str, most: int) -> list[Control]:
        return controls_in(self._rows(self.statements.with_other_fields, queue, fields, most))

    def queues(self) -> list[str]:
        return [name for (name,) in self._rows(self.statements.queues)]


def key_columns(keys: Iterable[str]) -> list[str]:
    """Returns the values of the column ``key`` in the rows of these keys."""
    return [_key_column(key) for key in stored_keys(keys)]


def _key_column(key: str) -> str:
    return key.encode().hex()


def columns_of(control: Control) -> tuple[str, str, str, float | None, str, float]:
    """Returns the ``COLUMNS`` without the version."""
    key, setting = stored_name(control.key, control.setting)
    return control.queue, _key_column(key), setting.value, control.value, control.fields, control.changed_at


def controls_in(rows: Iterable[Sequence[Any]]) -> list[Control]:
    return [
        from_stored(Control(queue, bytes.fromhex(key).decode(), Setting(setting), *rest))
        for queue, key, setting, *rest in rows
    ]
