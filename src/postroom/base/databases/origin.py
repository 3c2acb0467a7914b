"""Holds back the work that a PostgreSQL database has inherited from its original.

The table ``results`` records its *origin*: the database's name, and the setting ``environment``. The broker's schema
and the application's tables each have such a table, and each is a ``Store``. The first process that finds another
origin there takes the stored work out of use, and records the new one. What it has taken becomes rows of ``results``,
as JSON, until ``postroom adopt`` puts it back or discards it.

The statements have no parameters, so every driver runs them alike.
"""

import math
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final

from msgspec import Struct

from postroom.base.wire.reserved_names import HELD_BACK_STEP, PENDING_SCHEDULES, SCHEDULES
from postroom.base.wire.stream import STREAM_SUFFIX

from .namespaces import without_prefix_sql
from .tables import HEARTBEAT_TIMEOUT, OUTBOX, RELAY, RESULTS

Execute = Callable[[str], Sequence[Any]]
"""Runs a statement, and returns its rows."""

ORIGIN: Final = "origin" + STREAM_SUFFIX
"""The ``queue`` of the origins. ``event`` is ``present``, or ``former`` while something is held back. ``source``
is the database's name, and ``body`` the environment."""
HELD_BACK: Final = "held-back" + STREAM_SUFFIX
"""The ``queue`` of the rows that are held back. ``event`` names their ``Work``, and ``step`` is when they were
taken."""

_LOCK: Final = "PERFORM pg_advisory_xact_lock(hashtext('postroom origin'));"
_REFUSE: Final = """RAISE USING MESSAGE = 'workers of the environment ' || convert_from(origin.body, 'UTF8')
    || ' use this database: stop them first, or correct the setting environment';"""
_COLUMNS: Final = "queue, event, step, item, state, source, body, at"


class Work(Struct, frozen=True):
    """A kind of stored work in ``table``. The statement ``take`` stops it, and returns its rows. ``adopt`` and
    ``discard`` are statements that read these rows from ``held``, which also has the column ``taken_at``."""

    name: str
    table: str
    take: str
    adopt: str
    discard: str = ""


class Store(Struct, frozen=True):
    """The tables that share an origin. ``in_use`` is a condition that holds while a worker or a relay uses them.
    The statements ``reset`` delete what was derived from the work that has been taken."""

    results: str
    work: tuple[Work, ...]
    in_use: str
    reset: str = ""

    def check(self, environment: str | None, *, refuses_others: bool = False) -> str:
        """Returns the statement that records the origin, and holds back the stored work if the origin has changed.

        A database that another environment is using is no copy. It stays as it is, and with ``refuses_others`` the
        statement fails. The statement does nothing if the table is missing, or if this role may not write."""
        present = f"queue = '{ORIGIN}' AND event = 'present'"
        return f"""DO $origin$
DECLARE
    wanted bytea := {_bytes(environment or "")};
    taken_at text := to_char(statement_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US');
    origin record;
BEGIN
PERFORM FROM {self.results} WHERE {present} AND source = current_database() AND wanted IN ('', body);
IF FOUND THEN RETURN; END IF;
{_LOCK}
{record_origin(self.results)};
SELECT source, body INTO origin FROM {self.results} WHERE {present};
IF origin.source = current_database() THEN
    IF wanted IN ('', origin.body) THEN RETURN; END IF;
    IF origin.body = '' THEN
        UPDATE {self.results} SET body = wanted WHERE {present};
        RETURN;
    END IF;
    IF {self.in_use} THEN {_REFUSE if refuses_others else "RETURN;"} END IF;
END IF;
{"".join(map(self._take, self.work))}
{self.reset}
INSERT INTO {self.results} ({_COLUMNS}) SELECT '{ORIGIN}', 'former', '', 0, 2, origin.source, origin.body, 0
WHERE EXISTS (SELECT FROM {self.results} WHERE queue = '{HELD_BACK}') ON CONFLICT DO NOTHING;
UPDATE {self.results} SET source = current_database(), body = wanted WHERE {present};
EXCEPTION WHEN undefined_table OR read_only_sql_transaction OR insufficient_privilege THEN NULL;
END
$origin$"""  # noqa: S608

    def describe_held_back(self, execute: Execute) -> str:
        """Returns sentences that say what is held back and what to do, or an empty string if nothing is."""
        query = f"SELECT source, body, current_database() FROM {self.results}"  # noqa: S608
        for name, environment, database in execute(f"{query} WHERE queue = '{ORIGIN}' AND event = 'former'"):
            origin = f"the environment {bytes(environment).decode()}" if name == database else f"the database {name}"
            return (
                f"Jobs, flows and schedules from {origin} are held back, because the database {database} seems to be "
                "a copy. New jobs run as usual. If it is a copy for tests, run postroom adopt --discard to delete "
                "them. If it has replaced the original, run postroom adopt to start them."
            )
        return ""

    def release(self, execute: Execute, *, discard: bool) -> dict[str, int]:
        """Adopts or discards all that is held back, in one transaction. Returns the number of each kind of work."""
        query = f"SELECT event, count(*) FROM {self.results} WHERE queue = '{HELD_BACK}' GROUP BY event"  # noqa: S608
        counts = {str(name): int(count) for name, count in execute(query)}
        statements = ""
        for work in self.work:
            statement = work.discard if discard else work.adopt
            if statement and work.name in counts:
                statements += f"WITH held AS ({self._held_rows(work)}) {statement};\n"
        execute(f"""DO $origin$ BEGIN
{_LOCK}
{statements}
DELETE FROM {self.results} WHERE queue = '{HELD_BACK}';
DELETE FROM {self.results} WHERE queue = '{ORIGIN}' AND event = 'former';
END $origin$""")  # noqa: S608
        return counts

    def _take(self, work: Work) -> str:
        return f"""IF to_regclass('{work.table}') IS NOT NULL THEN
WITH taken AS ({work.take}) INSERT INTO {self.results} ({_COLUMNS})
SELECT '{HELD_BACK}', '{work.name}', taken_at, row_number() OVER (), 2, '',
    convert_to(to_json(taken)::text, 'UTF8'), 0
FROM taken;
END IF;
"""  # noqa: S608

    def _held_rows(self, work: Work) -> str:
        return f"""
SELECT stored.step AS taken_at, its.*
FROM {self.results} stored, json_populate_record(NULL::{work.table}, convert_from(stored.body, 'UTF8')::json) its
WHERE stored.queue = '{HELD_BACK}' AND stored.event = '{work.name}'"""  # noqa: S608


@cache
def log_held_back(description: str) -> None:
    """Logs a result of ``describe_held_back`` once in this process."""
    if description:
        import logging  # `postroom --help` does without

        logging.getLogger("postroom").error("%s", description)


def record_origin(results: str) -> str:
    """Returns the statement that records the database's name, unless the table ``results`` has an origin."""
    values = f"'{ORIGIN}', 'present', '', 0, 2, current_database(), '', 0"
    return f"INSERT INTO {results} ({_COLUMNS}) VALUES ({values}) ON CONFLICT DO NOTHING"  # noqa: S608


def removed_rows(name: str, table: str, columns: str, order: str, condition: str = "true") -> Work:
    """Returns work that is held back by deleting its rows. Adopting inserts these ``columns`` again, in order."""
    return Work(
        name,
        table,
        take=f"DELETE FROM {table} WHERE {condition} RETURNING *",  # noqa: S608
        adopt=f"INSERT INTO {table} ({columns}) SELECT {columns} FROM held ORDER BY taken_at, {order}"  # noqa: S608
        " ON CONFLICT DO NOTHING",
    )


def work_in_results(table: str) -> tuple[Work, ...]:
    """Returns the work in a table ``results``. Flows and schedules stay there, so that the application can still
    cancel or change them. The states are those of ``extensions.results``."""
    flows = Work(
        "flows",
        table,
        take=f"""INSERT INTO {table} ({_COLUMNS}) SELECT queue, event, '{HELD_BACK_STEP}', 0, 2, '', 'null', at
FROM {table} WHERE step = '' AND state IN (0, 1, 5, 6)
ON CONFLICT DO NOTHING RETURNING queue, event""",  # noqa: S608
        adopt=f"DELETE FROM {table} WHERE step = '{HELD_BACK_STEP}'"  # noqa: S608
        " AND (queue, event) IN (SELECT queue, event FROM held)",
        discard=f"DELETE FROM {table} WHERE (queue, event) IN (SELECT queue, event FROM held)",  # noqa: S608
    )
    # Each write changes a schedule's ``source``, so a schedule that was set again in the meantime stays as it is.
    is_unchanged = "(own.queue, own.event, own.source) = (held.queue, held.event, held.source)"
    schedules = Work(
        "schedules",
        table,
        take=f"""UPDATE {table} own SET state = 102 FROM {table} held
WHERE {without_prefix_sql("held.queue")} = {_text(SCHEDULES)} AND held.state IN (100, 101) AND {is_unchanged}
RETURNING held.queue, held.event, held.source, held.state""",  # noqa: S608
        adopt=f"UPDATE {table} own SET state = held.state FROM held WHERE {is_unchanged}",  # noqa: S608
        discard=f"DELETE FROM {table} own USING held WHERE {is_unchanged}",  # noqa: S608
    )
    is_pending = f"{without_prefix_sql('queue')} = {_text(PENDING_SCHEDULES)}"
    changes = removed_rows("changes of schedules", table, _COLUMNS, "at", is_pending)
    return flows, schedules, changes


_DJANGO_SCHEDULES: Final = Work(
    "schedules of the Django admin",
    "postroom_schedule",
    take="UPDATE postroom_schedule SET enabled = false WHERE enabled RETURNING id, next",
    adopt="UPDATE postroom_schedule own SET enabled = true, next = held.next FROM held"
    " WHERE own.id = held.id AND NOT own.enabled",
)


def application_store(own_rows_since: float = math.inf) -> Store:
    """Returns the store of the tables in the application's database. The rows of the outbox that were published at
    ``own_rows_since`` or later are known to be new."""
    is_old = f"published < '{own_rows_since!r}'::float8"
    outbox = removed_rows("jobs in the outbox", OUTBOX, "queue, published, meta, body", "id", is_old)
    in_use = f"EXISTS (SELECT FROM {RELAY} WHERE seen > extract(epoch FROM now()) - {HEARTBEAT_TIMEOUT})"  # noqa: S608
    return Store(RESULTS, (outbox, *work_in_results(RESULTS), _DJANGO_SCHEDULES), in_use)


def _bytes(text: str) -> str:
    """Returns an SQL expression for the bytes of a text. Nothing in it needs escaping, or is taken for a schema."""
    return f"decode('{text.encode().hex()}', 'hex')"


def _text(text: str) -> str:
    return f"convert_from({_bytes(text)}, 'UTF8')"
