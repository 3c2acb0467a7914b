"""Keeps a copy of a database from running the work of its original.

The table ``results`` records its *origin*: the database's name and the setting ``environment``, or an SQLite file's
path. The broker's tables and the application's each have such a table, and each is a ``Store``.

There is one rule. While a store has another origin and unfinished work, workers and relays start nothing from it.
``postroom adopt`` records the new origin, and so does the first write to a store without such work. No row is moved.

The statements have no parameters, so every driver runs them alike.
"""

import math
import time
from collections.abc import Callable, Collection, Sequence
from functools import cache
from typing import Any, Final
lazy import logging

from msgspec import Struct

from postroom.base.wire.reserved_names import PENDING_SCHEDULES, SCHEDULES
from postroom.base.wire.stream import STREAM_SUFFIX
from postroom.errors import BrokerError

from .namespaces import without_prefix_sql
from .restores import BEING_RESTORED, lacks_key_sql
from .tables import HEARTBEAT_TIMEOUT, OUTBOX, RELAY, RESULTS
lazy from .sqlite_original import has_original

Execute = Callable[[str], Sequence[Any]]
"""Runs a statement, and returns its rows."""

ORIGIN: Final = "origin" + STREAM_SUFFIX
"""The ``queue`` of the origin, whose ``event`` is ``present``. ``source`` is the database's name, and ``body`` the
environment. For SQLite, ``body`` is the file's path, and ``at`` its id."""
IS_ORIGIN: Final = f"queue = '{ORIGIN}' AND event = 'present'"
ADVICE: Final = (
    "If the copy is for tests, run postroom adopt --discard to delete that work. If it has replaced "
    "the original, run postroom adopt to start it."
)

_NAME: Final = {
    "postgresql": "current_database()",
    "mysql": "DATABASE()",
    "sqlite": "(SELECT CAST(file AS BLOB) FROM pragma_database_list WHERE name = 'main')",
}


class HeldBack(BrokerError):
    """No work may start from a database, because it is a copy or is being restored. The message says what to do."""


class Work(Struct, frozen=True):
    """A kind of unfinished work: the rows of ``table`` that meet ``condition``. ``discard`` is the statement that
    ends it, unless that only deletes these rows."""

    name: str
    table: str
    condition: str = "1 = 1"
    discard: str = ""

    @property
    def rows(self) -> str:
        return f"FROM {self.table} WHERE {self.condition}"


class _Origin(Struct, frozen=True):
    """A store's origin, as compared with the place where it is now.

    Attributes:
        tables: Those of the store's tables that exist, and that this role may read.
        is_outdated: Whether the record is missing, or differs from what this process would write.
        original: Names the original, if the store is a copy.
        is_restoring: Whether the store's rows are still arriving.
        is_foreign: Whether it is no copy, but the original, which workers of another environment are using.
        moved_file: The path and the id of an SQLite file that is no copy, but has another path than it had.
    """

    tables: Collection[str]
    is_outdated: bool = False
    original: str = ""
    is_restoring: bool = False
    is_foreign: bool = False
    moved_file: tuple[bytes, float] | None = None


_moved_files: set[tuple[bytes, float]] = set()
"""The SQLite files whose new path this process has recorded."""


class Store(Struct, frozen=True):
    """The tables that share an origin. ``in_use`` is a query that has a row while a worker or a relay uses them. The
    statements ``reset`` delete what was derived from work that is discarded."""

    vendor: str
    results: str
    work: tuple[Work, ...]
    in_use: str = ""
    reset: tuple[str, ...] = ()

    def describe_copy(self, execute: Execute, environment: str | None) -> str:
        """Says why no work may start from the store, or returns an empty string. It changes nothing."""
        origin = self._read_origin(execute, environment)
        return "" if origin.is_foreign else self._describe(execute, origin)

    def claim(self, execute: Execute, environment: str | None, *, avoids_writes: bool = False) -> str:
        """Records the origin before a write, unless that would adopt the work of an original. Returns why no work may
        start from the store, or an empty string. With ``avoids_writes``, it changes only the origin of a copy."""
        origin = self._read_origin(execute, environment)
        if reason := self._describe(execute, origin):
            # Another process may have adopted the store meanwhile, and added work of its own.
            return reason if self._read_origin(execute, environment) == origin else self.claim(execute, environment)
        if avoids_writes and not origin.original:
            return ""
        if origin.is_outdated:
            self._record(execute, environment)
        if origin.moved_file is not None:
            _moved_files.add(origin.moved_file)
        return ""

    def count_inherited(self, execute: Execute, environment: str | None) -> dict[str, int]:
        """Returns the number of each kind of unfinished work if the store is a copy, and otherwise nothing. Raises
        HeldBack if it cannot be adopted now."""
        origin = self._read_origin(execute, environment)
        if origin.is_restoring or origin.is_foreign:
            raise HeldBack(self._describe(execute, origin))
        counts = {work.name: execute(f"SELECT COUNT(*) {work.rows}")[0][0] for work in self._inherited(origin)}
        return {name: int(count) for name, count in counts.items() if count}

    def adopt(self, execute: Execute, environment: str | None, *, discard: bool) -> None:
        """Makes a copy an original, with or without its unfinished work. It can be interrupted and called again."""
        origin = self._read_origin(execute, environment)
        if not origin.original or origin.is_foreign:
            return
        if discard:
            for work in self._inherited(origin):
                execute(work.discard or f"DELETE {work.rows}")
            for statement in self.reset:
                execute(statement)
        self._record(execute, environment)

    def _inherited(self, origin: _Origin) -> list[Work]:
        return [work for work in self.work if origin.original and work.table in origin.tables]

    def _describe(self, execute: Execute, origin: _Origin) -> str:
        if origin.is_restoring:
            return BEING_RESTORED
        if origin.is_foreign:
            return f"Workers of {origin.original} use this database. Stop them, or correct the setting environment."
        if any(execute(f"SELECT 1 {work.rows} LIMIT 1") for work in self._inherited(origin)):
            return f"Work is held back, because this database is a copy with work of {origin.original}. {ADVICE}"
        return ""

    def _read_origin(self, execute: Execute, environment: str | None) -> _Origin:
        tables = execute(self._list_tables_sql())
        names = frozenset(name for name, is_readable, _ in tables if is_readable)
        if any(lacks_key for _, _, lacks_key in tables):
            return _Origin(names, is_restoring=True)
        if self.results not in names:
            return _Origin(names)
        rows = execute(f"SELECT {_NAME[self.vendor]}, source, body, at FROM {self.results} WHERE {IS_ORIGIN}")  # noqa: S608
        if not rows:
            return _Origin(names, is_outdated=True)
        ((name, stored_name, body, file_id),) = rows
        if self.vendor == "sqlite":
            path = bytes(body).decode(errors="surrogateescape")
            id_query = f"SELECT at FROM {self.results} WHERE {IS_ORIGIN}"  # noqa: S608
            if name == body:
                return _Origin(names)
            if has_original(name, path, id_query, file_id):
                return _Origin(names, is_outdated=True, original=f"the file {path}")
            # Containers may know one file under different paths, and must not keep replacing each other's.
            is_new = (name, file_id) not in _moved_files
            return _Origin(names, is_outdated=is_new, moved_file=(name, file_id))
        if name != stored_name:
            return _Origin(names, is_outdated=True, original=f"the database {stored_name}")
        stored_environment = bytes(body).decode()
        if not environment or environment == stored_environment:
            return _Origin(names)
        if not stored_environment:
            return _Origin(names, is_outdated=True)
        original = f"the environment {stored_environment}"
        return _Origin(names, is_outdated=True, original=original, is_foreign=bool(execute(self.in_use)))

    def _list_tables_sql(self) -> str:
        """Returns a query for each table's name, whether this role may read it, and whether it lacks its key."""
        own_tables = sorted({work.table for work in self.work})
        names = ", ".join(f"'{table}'" for table in own_tables)
        if self.vendor == "sqlite":
            return f"SELECT name, 1, 0 FROM sqlite_master WHERE name IN ({names})"  # noqa: S608
        if self.vendor == "mysql":
            tables = "information_schema.tables WHERE table_schema = DATABASE()"
            return f"SELECT table_name, 1, 0 FROM {tables} AND table_name IN ({names})"  # noqa: S608
        rows = ", ".join(f"({_text_sql(self.vendor, table)}, to_regclass('{table}'))" for table in own_tables)
        return f"""SELECT name, has_table_privilege(own, 'SELECT'), {lacks_key_sql("own")}
FROM (VALUES {rows}) AS tables (name, own) WHERE own IS NOT NULL"""  # noqa: S608

    def _record(self, execute: Execute, environment: str | None) -> None:
        if self.vendor == "postgresql" and not execute(_may_write_sql(self.results)):
            return
        name, body = _NAME[self.vendor], _bytes_sql(self.vendor, environment or "")
        if self.vendor == "sqlite":
            name, body = "''", name
        execute(_insert_origin_sql(self.vendor, self.results, name, body, time.time()))
        execute(f"UPDATE {self.results} SET source = {name}, body = {body} WHERE {IS_ORIGIN}")  # noqa: S608


def record_origin(results: str) -> str:
    """Returns the statement that records a PostgreSQL database's name in a new table ``results``."""
    return _insert_origin_sql("postgresql", results, _NAME["postgresql"], "''", 0.0)


def _insert_origin_sql(vendor: str, results: str, name: str, body: str, file_id: float) -> str:
    row = f"""INTO {results} (queue, event, step, item, state, source, body, at)
SELECT '{ORIGIN}', 'present', '', 0, 2, {name}, {body}, {file_id!r}"""
    if vendor == "postgresql":  # During a restore, the original's row is yet to come.
        return f"INSERT {row} WHERE NOT {lacks_key_sql(f"'{results}'::regclass")} ON CONFLICT DO NOTHING"
    return f"INSERT IGNORE {row}" if vendor == "mysql" else f"INSERT OR IGNORE {row}"


def _may_write_sql(table: str) -> str:
    privileges = f"has_table_privilege('{table}', 'INSERT') AND has_table_privilege('{table}', 'UPDATE')"
    return f"SELECT 1 WHERE {privileges} AND NOT current_setting('transaction_read_only')::boolean"


@cache
def log_held_back(reason: str) -> None:
    """Logs why work is held back, once in this process."""
    logging.getLogger("postroom").error("%s", reason)


def work_in_results(vendor: str, table: str) -> tuple[Work, ...]:
    """Returns the unfinished work in a table ``results``. The states are those of ``extensions.results``. A flow that
    is dead and a schedule that is paused start nothing."""
    is_flow = "step = '' AND state IN (0, 1, 5)"
    flow_ids = f"SELECT * FROM (SELECT queue, event FROM {table} WHERE {is_flow}) AS flows"  # noqa: S608
    queue = without_prefix_sql("queue")
    return (
        Work("flows", table, is_flow, f"DELETE FROM {table} WHERE (queue, event) IN ({flow_ids})"),  # noqa: S608
        Work("schedules", table, f"{queue} = {_text_sql(vendor, SCHEDULES)} AND state IN (100, 101)"),
        Work("changes of schedules", table, f"{queue} = {_text_sql(vendor, PENDING_SCHEDULES)}"),
    )


def application_store(vendor: str, own_rows_since: float = math.inf) -> Store:
    """Returns the store of the tables in the application's database. The rows of the outbox that were published at
    ``own_rows_since`` or later are known to be new."""
    is_old = "1 = 1" if own_rows_since == math.inf else f"published < {own_rows_since!r}"
    disable = "UPDATE postroom_schedule SET enabled = false WHERE enabled"
    work = (
        Work("jobs in the outbox", OUTBOX, is_old),
        *work_in_results(vendor, RESULTS),
        Work("schedules of the Django admin", "postroom_schedule", "enabled", disable),
    )
    return Store(vendor, RESULTS, work, f"SELECT 1 FROM {RELAY} WHERE seen > {time.time() - HEARTBEAT_TIMEOUT!r}")  # noqa: S608


def _bytes_sql(vendor: str, text: str) -> str:
    return f"decode('{text.encode().hex()}', 'hex')" if vendor == "postgresql" else f"X'{text.encode().hex()}'"


def _text_sql(vendor: str, text: str) -> str:
    """Returns an SQL expression for one of Postroom's own names. On PostgreSQL, it is not taken for a schema."""
    return f"convert_from({_bytes_sql(vendor, text)}, 'UTF8')" if vendor == "postgresql" else f"'{text}'"
