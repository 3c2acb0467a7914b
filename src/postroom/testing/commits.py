"""Takes the place of the outbox and the relay in a test, so that the test's database needs no tables.

What a transaction publishes or cancels is kept in memory. A watcher tells when the transaction has committed:
``commits_sqlalchemy`` has the one for SQLAlchemy, and ``commits_driver`` those for the connections of drivers.

A connection that is passed instead of a session must commit; releasing a savepoint is not enough. A driver's own
connection to MariaDB or MySQL needs the outbox's table and the setting ``outbox``, as in production. If a test
neither publishes in a session nor binds one to a connection, ``once=True`` uses the bound engine.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from postroom.base.system.libraries import imported
from postroom.core.outbox.rows import OutboxRow, Transaction
from postroom.core.publish.publish import deliver
from postroom.core.queues.deleted_events import cancel_now
from postroom.core.runtime.runtime import broker

from .commits_driver import PostgreSQLWatcher, SQLiteWatcher
from .mysql_outbox import HandedOver
from .outbox_write import OutboxWrite
lazy from .commits_sqlalchemy import SQLAlchemyWatcher

log = logging.getLogger("postroom")


class Commits:
    """Implements ``runtime.database.TestRelay``. Any thread may use it."""

    may_use_outbox = True

    def __init__(self, commit: Callable[[], None]) -> None:
        self.commit = commit
        self._lock = threading.RLock()
        self._writes: list[OutboxWrite] = []
        self._at_end = ExitStack()
        self._postgresql = PostgreSQLWatcher(self._at_end)
        self._sqlite = SQLiteWatcher()
        self._mysql = HandedOver()
        self._sqlalchemy: SQLAlchemyWatcher | None = None
        if imported("sqlalchemy.orm") and hasattr(imported("sqlalchemy"), "Connection"):  # version 2
            self._of_sqlalchemy()  # it also looks for the test's own transaction

    def take(self, transaction: Transaction, rows: Sequence[OutboxRow]) -> bool:
        write = OutboxWrite(rows)
        if transaction.core is not None:
            self._of_sqlalchemy().watch(transaction, write)
        elif transaction.connection is None:  # Django's, whose test databases have the outbox
            return False
        elif transaction.dialect.vendor == "postgresql":
            self._postgresql.watch(transaction, write)
        elif transaction.dialect.vendor == "sqlite":
            self._sqlite.watch(transaction, write)
        else:
            self._mysql.record(rows)
            return False
        with self._lock:
            self._writes.append(write)
        return True

    def take_as_committed(self, rows: Sequence[OutboxRow]) -> None:
        write = OutboxWrite(rows)
        write.commit()
        with self._lock:
            self._writes.append(write)

    def database(self, binding: Any) -> Any:
        return self._of_sqlalchemy().database(binding)

    def on_loop[T](self, act: Callable[[], T]) -> T:
        return self._of_sqlalchemy().on_loop(act)

    def publish(self) -> None:
        """Publishes what has been committed, and what sessions hold since their commit. Raises OutboxError."""
        self.publish_committed()
        if (held := imported("postroom.sqlalchemy.held_operations")) is not None:
            held.release_unchanged()

    def publish_committed(self) -> None:
        """Publishes everything that has been committed. Raises OutboxError."""
        self.publish_watched()
        self._mysql.publish()

    def publish_watched(self) -> None:
        """Publishes the writes that the watchers have seen committed, in the order of their commits. It uses no
        database of the test."""
        if not self._writes:
            return
        with self._lock:
            self._postgresql.poll()
            self._sqlite.poll()
            committed = {write: write.committed for write in self._writes if write.committed}
            self._writes = [write for write in self._writes if write not in committed]
            for write in sorted(committed, key=committed.__getitem__):
                for row in write.rows:
                    _publish(row)

    def warn_of_held(self) -> None:
        """Logs the events that wait for the commit of a session, which the test may not know that they joined."""
        if (held := imported("postroom.sqlalchemy.held_operations")) is not None:
            for name in held.names():
                log.warning(
                    "drain() leaves out %s, because the session that it has joined has not committed. Commit first",
                    name,
                )

    def end(self) -> None:
        self._at_end.close()

    def _of_sqlalchemy(self) -> SQLAlchemyWatcher:
        with self._lock:
            if self._sqlalchemy is None:
                self._sqlalchemy = SQLAlchemyWatcher(self._at_end)
            return self._sqlalchemy


def _publish(row: OutboxRow) -> None:
    if row.meta.cancel:
        cancel_now(broker(), row.queue, row.message.id, running=row.meta.running)
    else:
        delay = row.meta.due - row.message.published if row.meta.due else 0.0
        deliver(row.queue, [row.message], delay, is_forwarded=True)
