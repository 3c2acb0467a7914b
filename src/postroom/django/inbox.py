"""The inbox records an event's id in the same transaction as the changes of its worker.

The ids are inserted first, so that a concurrent duplicate waits. A further row marks this run as unfinished; the last
statement deletes it. So the mark is committed only if the worker ends the transaction itself, by DDL on MariaDB or
``executescript`` on SQLite. As long as the mark exists, the ids of the run do not count as consumed: if the run fails
or is killed, its events run again.
"""

import hashlib
import json
import logging
import random
import re
import secrets
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from django.db import (
    DEFAULT_DB_ALIAS,
    Error,
    IntegrityError,
    InternalError,
    OperationalError,
    ProgrammingError,
    connections,
    transaction,
)
from django.db.backends.base.base import BaseDatabaseWrapper

from postroom.errors import DeclarationError, PostroomError, did_you_mean
from postroom.outbox.dialect import NOW, Dialect, code_of
from postroom.outbox.row_count import row_count
from postroom.queues.signals import Retry

from .inbox_cleanup import InboxCleanup

log = logging.getLogger("postroom")

TABLE: Final = "postroom_inbox"

# Error codes after which the same transaction can succeed if it runs again: a deadlock (40P01, 1213), or a conflict
# with another transaction at REPEATABLE READ and SERIALIZABLE (40001, and MariaDB's 1020).
_RETRYABLE: Final = ("40001", "40P01", 1213, 1020)
_LOCK_TIMEOUTS: Final = ("55P03", 1205, 5)  # the wait for another transaction took too long

_LONG: Final = 1.0  # seconds that a worker may lock SQLite before we warn
_WARNING_INTERVAL: Final = 60.0  # between two such warnings

# The database's clock, because a wrong clock on one machine would make all machines forget their events.
_INTO: Final = "INTO postroom_inbox (queue, event_id, at, run)"
# All keys of a batch are one text: they have no spaces.
_POSTGRESQL: Final = (
    f"INSERT {_INTO} SELECT %s, event, (SELECT {NOW['postgresql']}), %s"  # noqa: S608 - one time for all rows
    " FROM unnest(string_to_array(%s, ' ')) AS event"
)
# For one event, this is quicker to plan.
_POSTGRESQL_ROW: Final = f"(%s, %s, {NOW['postgresql']}, %s)"
_POSTGRESQL_ONE: Final = f"INSERT {_INTO} VALUES {_POSTGRESQL_ROW}, {_POSTGRESQL_ROW} ON CONFLICT DO NOTHING"  # noqa: S608
_SQLITE: Final = f"INSERT OR IGNORE {_INTO} SELECT %s, value, {NOW['sqlite']}, %s FROM json_each(%s)"  # noqa: S608
_MYSQL: Final = f"INSERT IGNORE {_INTO} VALUES "  # noqa: S608
_ROW: Final = f"(%s, %s, {NOW['mysql']}, %s)"

_UNFINISHED: Final = (
    "SELECT its.event_id, its.run FROM postroom_inbox its"
    " JOIN postroom_inbox begun ON begun.queue = its.queue AND begun.event_id = its.run"
    " WHERE its.queue = %s AND its.event_id IN "
)

# A collation may treat ids as equal that differ in case, accents or final spaces. So only plain ids are stored as
# they are; all others as a digest, which looks different from every plain id.
_PLAIN_ID = re.compile(r"[0-9A-Z_-]{1,64}")
_PLAIN_QUEUE = re.compile(r"[0-9a-z_.-]{1,100}")


class Inbox:
    """The inbox of one queue in one database. See ``runtime.database.Inbox``."""

    def __init__(self, queue: str, using: str | None) -> None:
        """Raises DeclarationError if the database is unknown or not supported."""
        self._alias = using or DEFAULT_DB_ALIAS
        self._named = queue
        self._queue = key(queue, _PLAIN_QUEUE)
        known = list(connections)
        if self._alias not in known:
            raise DeclarationError(
                f"queue {queue!r} records in database {self._alias!r}, which DATABASES does not have"
                f"{did_you_mean(self._alias, known)}"
            )
        database = connections[self._alias]
        if database.vendor not in NOW:
            raise DeclarationError(
                f"queue {queue!r}: once=True works on PostgreSQL, MariaDB and SQLite, and database "
                f"{self._alias!r} is {database.display_name}"
            )
        if not database.settings_dict["AUTOCOMMIT"]:
            raise DeclarationError(
                f"queue {queue!r}: database {self._alias!r} has AUTOCOMMIT off, so that the transaction of once=True "
                "would never be committed; use another alias"
            )
        self._cleanup = InboxCleanup(self._alias)
        self._warned = -_WARNING_INTERVAL

    def start(self) -> None:
        """Raises PostroomError if the table is missing, or the database cannot be reached."""
        database = connections[self._alias]
        idle = database.connection is None
        try:
            with database.cursor() as cursor:
                up_to_date = TABLE in database.introspection.table_names(cursor) and "run" in {
                    column.name for column in database.introspection.get_table_description(cursor, TABLE)
                }
            if idle:  # this thread may never consume
                database.close()
        except Error as error:
            raise PostroomError(
                f"queue {self._named!r} is once=True, and database {self._alias!r}, where it records, cannot be "
                f"used: {error}"
            ) from error
        if not up_to_date:
            raise PostroomError(
                f"queue {self._named!r} does something once, and database {self._alias!r} has no up-to-date table "
                f"{TABLE}: run manage.py migrate --database {self._alias}"
            )

    def recording(self, ids: Sequence[str], do: Callable[[list[int]], Any]) -> Any:
        """Calls ``do`` in a transaction that records the ids. A concurrent duplicate waits for it. If that takes too
        long, or the transaction must run again, raises Retry, which costs no attempt."""
        begun = False

        def begin(fresh: list[int]) -> Any:
            nonlocal begun
            begun = True
            return do(fresh)

        database = connections[self._alias]
        # Nearly always a whole batch is new, and without ON CONFLICT PostgreSQL inserts it faster.
        optimistic = database.vendor == "postgresql" and len(ids) > 1
        while True:
            try:
                return self._recording(database, ids, begin, optimistic)
            except IntegrityError:
                if begun or not optimistic:
                    raise
                optimistic = False
            except (OperationalError, ProgrammingError) as error:
                if not begun and Dialect(database.vendor, error=Error).is_missing_table(error):
                    self.start()  # a flow has not called this before
                code = code_of(error)
                if code in _RETRYABLE:
                    why = "wants the transaction run again"
                elif code in _LOCK_TIMEOUTS and not begun:
                    why = "is locked by another transaction"
                else:
                    raise
                raise Retry(f"database {self._alias!r} {why}: {error}", after=random.uniform(0.1, 1.0)) from error

    def _recording(
        self, database: BaseDatabaseWrapper, ids: Sequence[str], do: Callable[[list[int]], Any], optimistic: bool
    ) -> Any:
        run = f"?{secrets.token_hex(8)}"  # unlike any key
        with transaction.atomic(self._alias):
            fresh = self._begin(database, run, ids, optimistic)
            locked = time.monotonic()  # on SQLite, no other connection can write now
            try:
                done = do(fresh)
            finally:
                if database.vendor == "sqlite":
                    self._warn_if_long(time.monotonic() - locked)
            if not self._finish(database, run):
                raise transaction.TransactionManagementError(
                    f"the transaction of queue {self._named!r}, which is once=True, is rolled back already, or can "
                    "only be: its worker caught a database error, or called set_rollback(True). Put what may fail "
                    "into an atomic() of its own, and raise where nothing is to be written"
                )
        self._cleanup.recorded += len(fresh)
        return done

    def _begin(self, database: BaseDatabaseWrapper, run: str, ids: Sequence[str], optimistic: bool) -> list[int]:
        """Records the ids and the run. Returns the positions of the ids that no finished run has recorded. On
        PostgreSQL, an ``optimistic`` insert raises IntegrityError if an id is not new."""
        places: dict[str, int] = {}
        for place, each in enumerate(ids):
            places.setdefault(key(each, _PLAIN_ID), place)
        # Always in the same order, so that batches that share events cannot cause a deadlock.
        keys = sorted(places)
        rows = [*keys, run]
        with database.cursor() as cursor:
            if database.vendor == "postgresql" and len(keys) == 1:
                cursor.execute(_POSTGRESQL_ONE, (self._queue, keys[0], run, self._queue, run, run))
            elif database.vendor == "postgresql":
                statement = _POSTGRESQL if optimistic else f"{_POSTGRESQL} ON CONFLICT DO NOTHING"
                cursor.execute(statement, (self._queue, run, " ".join(rows)))
            elif database.vendor == "sqlite":
                cursor.execute(_SQLITE, (self._queue, run, json.dumps(rows)))
            else:
                values = [value for each in rows for value in (self._queue, each, run)]
                cursor.execute(_MYSQL + ", ".join([_ROW] * len(rows)), values)
            if row_count(cursor) < len(rows):
                keys = self._unfinished(cursor, run, keys)
        return sorted(places[each] for each in keys)

    def _unfinished(self, cursor: Any, run: str, keys: list[str]) -> list[str]:
        """Returns the keys that this run has recorded, and takes over those that an unfinished run has committed."""
        cursor.execute(f"{_UNFINISHED}({', '.join(['%s'] * len(keys))})", (self._queue, *keys))
        found = cursor.fetchall()
        taken = []
        for event, before in found:
            if before == run:
                continue
            cursor.execute(
                "UPDATE postroom_inbox SET run = %s WHERE queue = %s AND event_id = %s AND run = %s",
                (run, self._queue, event, before),
            )
            if row_count(cursor):  # otherwise a concurrent duplicate was faster
                taken.append(event)
        if taken:
            log.warning(
                "%s: the worker is once=True, but it committed its transaction itself and then failed or was killed. "
                "%d of its events run again, and what that run committed may be written twice. Take DDL, "
                "executescript() and COMMIT out of the worker",
                self._named,
                len(taken),
            )
        return [event for event, its in found if its == run] + taken

    def _finish(self, database: BaseDatabaseWrapper, run: str) -> bool:
        """Deletes the mark of the run. Returns False if a commit would not store the ids."""
        if database.needs_rollback:
            return False
        with database.cursor() as cursor:
            try:
                cursor.execute("DELETE FROM postroom_inbox WHERE queue = %s AND event_id = %s", (self._queue, run))
                return bool(row_count(cursor))
            except InternalError:  # PostgreSQL refuses every statement after an error
                return False

    def _warn_if_long(self, seconds: float) -> None:
        now = time.monotonic()
        if seconds < _LONG or now - self._warned < _WARNING_INTERVAL:
            return
        self._warned = now
        log.warning(
            "%s: the worker is once=True and kept SQLite database %r locked for %.1f s. Nobody else can write "
            'meanwhile, and web requests fail with "database is locked". Do the slow part in a worker without '
            "once=True, and let it publish an event for a once=True worker that only writes",
            self._named,
            self._alias,
            seconds,
        )

    def tidy(self) -> None:
        self._cleanup.run_if_due()


def key(text: str, plain: re.Pattern[str]) -> str:
    """Returns the stored form of a queue's name or an event's id, which is unique in every collation."""
    return text if plain.fullmatch(text) else "#" + hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()
