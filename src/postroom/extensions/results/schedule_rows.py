"""The rows of the schedules that are set at run time. The column ``event`` has a schedule's name.

A schedule is the own row of that name, and its ``at`` is when a consumer must look at it next. So the index of flows
finds those that are due. Its *marks* say when it was last changed, and a *pending change* is one that a transaction
has written. These two have queue names of their own, so that every row of the queue is a schedule.
"""

import re
import time
from enum import IntEnum
from typing import Any, Final

from msgspec import Struct

from postroom.base.databases.namespaces import FIRST, NAMESPACES, make_prefix
from postroom.base.databases.tables import RESULTS
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reserved_names import PENDING_SCHEDULES, SCHEDULES
from postroom.base.wire.tenants import MARK
from postroom.extend import Broker, Transaction, current

from .results import OWN, READ, SET_OWN, WRITE, require_results

FOR_EVER: Final = 1e10
"""A number of seconds that stands for no end."""
MARKS_RETENTION: Final = 30 * 86400.0
"""Seconds for which an older change is recognised as such."""

_MARKS_QUEUE: Final = f"{SCHEDULES}:marks"
SCHEDULE_QUEUES: Final = (SCHEDULES, _MARKS_QUEUE, PENDING_SCHEDULES)
_NO_STATE: Final = 103
"""The ``state`` of marks and pending changes. It is no ``ScheduleState``."""
_LAST_CHARACTER: Final = "\U0010ffff"

_COLUMNS: Final = "queue, event, step, item, state, source, body, at, expires"
_GET: Final = f"SELECT body, source FROM results WHERE {OWN}"  # noqa: S608
_ADD: Final = f"INSERT INTO results ({_COLUMNS}) VALUES (%s, %s, '', 0, %s, %s, %s, %s, %s) ON CONFLICT DO NOTHING"  # noqa: S608
_SWAP: Final = f"{SET_OWN} AND source = %s"
_DELETE: Final = f"DELETE FROM results WHERE {OWN} AND source = %s"  # noqa: S608
_IN_STATE: Final = "SELECT body, source, at FROM results WHERE queue = %s AND step = '' AND state = %s"
_CONTAINS: Final = "lower(event) LIKE lower(%s) ESCAPE '!'"
_SELECT_PENDING: Final = "SELECT event, step, body, source FROM results WHERE queue = %s AND event = %s ORDER BY at"
_DELETE_PENDING: Final = "DELETE FROM results WHERE queue = %s AND event = %s AND step = %s"


class ScheduleState(IntEnum):
    """The state of a schedule. The integers are stored, and differ from those of flows and results."""

    ACTIVE = 100
    STALLED = 101
    """It is broken or blocked, and is tried again at the row's time."""
    PAUSED = 102


class VersionedRow(Struct, frozen=True):
    """A stored schedule or its marks. ``version`` changes with each write. Only ``ScheduleRows.due`` sets ``at``."""

    body: bytes
    version: str
    at: float = 0.0


class PendingChange(Struct, frozen=True):
    """A copy of an event that changes the schedule ``name``."""

    name: str
    event_id: str
    body: bytes
    published: float


class ScheduleRows:
    """Reads and writes run-time schedules, their marks and their pending changes.

    A write that takes a ``version`` succeeds only if the row still has it, where None stands for no row, and returns
    whether it did. Raises BrokerError, and Unsupported if there is no table."""

    def __init__(self, broker: Broker) -> None:
        self._table = require_results(broker, SCHEDULES).table
        self._is_in_broker = broker.results is not None

    def get(self, name: str) -> VersionedRow | None:
        return self._get(SCHEDULES, name)

    def swap(self, name: str, version: str | None, state: ScheduleState, body: bytes, at: float) -> bool:
        return self._swap(
            SCHEDULES, name, version, state=int(state), body=body, at=at, expires=time.time() + FOR_EVER
        )

    def delete(self, name: str, version: str) -> bool:
        return bool(self._table(_DELETE, (SCHEDULES, name, version), WRITE))

    def page(self, prefix: str, after: str, limit: int, suffix: str = "") -> list[bytes]:
        """Returns the first schedules whose names begin with ``prefix`` and follow ``after``. With a ``suffix``, a
        name that has a tenant must contain it."""
        condition, values = self._name_range(prefix, after)
        if suffix:
            condition += f" AND ({_CONTAINS} OR NOT {_CONTAINS})"
            values += _make_like_pattern(suffix), _make_like_pattern(MARK)
        statement = f"SELECT body FROM results WHERE queue = %s AND {condition} ORDER BY event LIMIT %s"  # noqa: S608
        return [bytes(body) for (body,) in self._select(statement, SCHEDULES, *values, limit)]

    def due(self, state: ScheduleState, until: float, limit: int) -> list[VersionedRow]:
        """Returns the rows in this state whose times are the earliest, up to ``until``."""
        rows = self._select(f"{_IN_STATE} AND at <= %s ORDER BY at LIMIT %s", SCHEDULES, int(state), until, limit)
        return [VersionedRow(bytes(body), str(source), float(at)) for body, source, at in rows]

    def search(self, state: ScheduleState, text: str, limit: int) -> list[bytes]:
        """Returns the earliest schedules in this state whose names contain ``text``."""
        statement = f"{_IN_STATE} AND {_CONTAINS} ORDER BY at LIMIT %s"
        rows = self._select(statement, SCHEDULES, int(state), _make_like_pattern(text), limit)
        return [bytes(body) for body, _, _ in rows]

    def count(self, text: str) -> int:
        """Returns how many names contain ``text``."""
        statement = f"SELECT COUNT(*) FROM results WHERE queue = %s AND {_CONTAINS}"  # noqa: S608
        ((count,),) = self._select(statement, SCHEDULES, _make_like_pattern(text))
        return int(count)

    def marks(self, name: str) -> VersionedRow | None:
        return self._get(_MARKS_QUEUE, name)

    def swap_marks(self, name: str, version: str | None, body: bytes) -> bool:
        now = time.time()
        return self._swap(
            _MARKS_QUEUE, name, version, state=_NO_STATE, body=body, at=now, expires=now + MARKS_RETENTION
        )

    def read_pending(self, name: str) -> list[PendingChange]:
        """Returns the pending changes of one schedule, oldest first."""
        rows = self._select(_SELECT_PENDING, PENDING_SCHEDULES, name)
        return [
            PendingChange(str(event), str(step), bytes(body), float(source)) for event, step, body, source in rows
        ]

    def pending_names(self, prefix: str, limit: int) -> list[str]:
        """Returns the first names with this prefix that have pending changes."""
        condition, values = self._name_range(prefix, "")
        statement = f"SELECT DISTINCT event FROM results WHERE queue = %s AND {condition} ORDER BY event LIMIT %s"  # noqa: S608
        return [str(name) for (name,) in self._select(statement, PENDING_SCHEDULES, *values, limit)]

    def delete_pending(self, change: PendingChange) -> None:
        self._table(_DELETE_PENDING, (PENDING_SCHEDULES, change.name, change.event_id), WRITE)

    def _name_range(self, prefix: str, after: str) -> tuple[str, tuple[object, ...]]:
        """Returns a condition and its values for the names that begin with ``prefix`` and follow ``after``."""
        database = current().database
        if not self._is_in_broker and database is not None and database.vendor() == "postgresql":
            # This table sorts by the database's locale, in which the names with one prefix are no range.
            return "event > %s AND substr(event, 1, %s) = %s", (after, len(prefix), prefix)
        if after < prefix:
            return "event >= %s AND event < %s", (prefix, prefix + _LAST_CHARACTER)
        return "event > %s AND event < %s", (after, prefix + _LAST_CHARACTER)

    def _get(self, queue: str, name: str) -> VersionedRow | None:
        for body, source in self._select(_GET, queue, name):
            return VersionedRow(bytes(body), str(source))
        return None

    def _swap(
        self, queue: str, name: str, version: str | None, *, state: int, body: bytes, at: float, expires: float
    ) -> bool:
        new_version = new_id()
        columns = state, new_version, body, at, expires
        if version is None:
            return bool(self._table(_ADD, (queue, name, *columns), WRITE))
        return bool(self._table(_SWAP, (*columns, queue, name, version), WRITE))

    def _select(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        return list(self._table(statement, values, READ))


def add_pending(transaction: Transaction, table: str, name: str, message: Message) -> None:
    """Writes a pending change as part of the application's transaction, in whose database the table has the name
    ``table``. The row is a new one, so it locks nothing that others write."""
    if table == RESULTS and transaction.dialect.vendor == "sqlite" and transaction.core is not None:
        # With SQLAlchemy, tables are made at their first use. Another connection would wait for this transaction.
        for statement in transaction.dialect.create_statements([RESULTS]):
            transaction.execute(statement, ())
    # ``source`` has the exact time, because a server may round ``at`` when it sends it.
    columns = name, message.id, 0, _NO_STATE, repr(message.published), message.body, message.published
    mark = transaction.dialect.mark
    placeholders = ", ".join([mark] * len(columns))
    insert = f"INSERT INTO {table} ({_COLUMNS})"
    if table != RESULTS:
        transaction.execute(f"{insert} VALUES ({mark}, {placeholders}, NULL)", (PENDING_SCHEDULES, *columns))
        return
    # A ``Transaction`` returns no rows, so the statement itself finds out whether this namespace has a prefix.
    namespace = current().namespace()
    first = f"SELECT 1 FROM {table} WHERE queue = '{NAMESPACES}' AND event = '{FIRST}'"  # noqa: S608
    queue = f"CASE WHEN EXISTS ({first} AND source <> {mark}) THEN {mark} ELSE {mark} END"
    names = make_prefix(namespace) + PENDING_SCHEDULES, PENDING_SCHEDULES
    transaction.execute(f"{insert} SELECT {queue}, {placeholders}, NULL", (namespace, *names, *columns))


def _make_like_pattern(text: str) -> str:
    """Returns the pattern for ``_CONTAINS`` that matches the names which contain ``text``."""
    text = text.replace("\0", "\n")  # No name has either character, and PostgreSQL refuses NUL.
    escaped_text = re.sub("[!%_]", r"!\g<0>", text)
    return f"%{escaped_text}%"
