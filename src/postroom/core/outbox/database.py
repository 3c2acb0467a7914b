"""Reads, locks and empties an outbox, over a connection of its own."""

import errno
import hashlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import cache
from pathlib import Path
from typing import Any, Self
lazy import fcntl

from msgspec import Struct

from postroom.base.databases.connections import override_attributes, row_count
from postroom.base.databases.dialect import NOW, Dialect, dialect_of
from postroom.base.databases.origin import HeldBack, application_store
from postroom.base.databases.tables import HEARTBEAT_TIMEOUT, OUTBOX, RELAY, MissingTables
from postroom.base.system.threads import sleep
from postroom.base.system.windows import register_at_fork
from postroom.base.text.shell import shell_command
from postroom.brokers.mounts import find_location_problem
from postroom.brokers.sqlite.sidecar_files import share
from postroom.core.runtime.runtime import current, setting
from postroom.errors import OutboxError

from .heartbeat_files import HeartbeatFiles
from .rows import LABEL_START, OutboxRow, namespace_label, own_rows_since, row

DELETE_TIMEOUT = 60.0
"""Seconds for which the deletion of published rows waits for other transactions on SQLite."""

LOCK_TIMEOUT = 3600
"""Seconds to wait for a queue's lock on MariaDB and MySQL."""

LOCK_RETRY_INTERVAL = 0.01

SUFFIX = "-postroom-lock"
"""Appended to the path of an SQLite database to name its lock file."""

HEARTBEAT_INTERVAL = 5.0

TAKE_OVER_PAGE_SIZE = 500

MAX_WINDOW_BYTES = 16 << 20
"""No further row is read once the bodies in a window have this size."""

_BEGIN = """
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL lock_timeout = 0; SET LOCAL statement_timeout = 0;
SET LOCAL idle_in_transaction_session_timeout = {silence:.0f};
SET LOCAL enable_sort = off;
SELECT set_config('transaction_timeout', '0', true) WHERE current_setting('transaction_timeout', true) IS NOT NULL
"""
# READ COMMITTED makes rows visible that were committed during the wait for the lock. The application's timeouts are
# turned off, because this transaction lasts as long as a publish. Sorting is turned off, because if the table was
# empty when it was last analysed, PostgreSQL would read and sort all rows of a queue for each window.
# transaction_timeout exists since PostgreSQL 17.

_SESSION_TIMEOUTS = (
    "max_statement_time",
    "idle_transaction_timeout",
    "idle_readonly_transaction_timeout",
    "idle_write_transaction_timeout",
    "max_execution_time",
)
"""The timeouts that are turned off for the session on MariaDB. The last one is MySQL's."""


class OutboxBacklog(Struct, frozen=True):
    """A queue's backlog in the outbox: how many events, and when the oldest was published (seconds since the
    epoch)."""

    queue: str
    depth: int
    since: float

    @property
    def age(self) -> float:
        """The age of the oldest event, in seconds."""
        return max(0.0, time.time() - self.since)


class OutboxDatabase:
    """One database that has an outbox. For one thread.

    ``connection`` is a DB-API connection that nobody else uses, in autocommit. ``close`` ends it. Every method raises
    OutboxError if the database reports an error. Then the connection must be closed.
    """

    def __init__(self, name: str, connection: Any, dialect: Dialect, close: Callable[[], None]) -> None:
        self.name = name
        self._close = close
        self._connection = connection
        self.dialect = dialect
        self._session: dict[str, str] = {}  # MariaDB's and MySQL's variables that were changed, with their old values

    @classmethod
    def open(cls, name: str, connect: Callable[[], Any]) -> Self:
        """Opens an outbox on the DB-API connection that ``connect`` returns. Raises OutboxError."""
        try:
            connection = connect()
            # A pool wraps the driver's connection (SQLAlchemy's raw_connection).
            driver_connection = getattr(connection, "dbapi_connection", connection)
            dialect = dialect_of(driver_connection)
            restore = _to_autocommit(driver_connection, dialect)
        except Exception as error:
            raise OutboxError(f"{name} opened no connection to the outbox: {error}") from error

        def close() -> None:
            # A pool gets its connection back as the application expects it. It throws a broken one away.
            with suppress(dialect.error):
                restore()
            connection.close()

        return cls(name, connection, dialect, close)

    def close(self) -> None:
        """Restores the session's variables and closes the connection. An error is only logged, because the connection
        is unusable in any case."""
        if self._session:
            # A pool gives the connection to the application.
            with suppress(OutboxError):
                self._set_session(self._session)
        try:
            self._close()
        except Exception as error:  # noqa: BLE001 - a pool may raise anything
            import logging  # postroom queues --help does without

            logging.getLogger("postroom").warning(
                "the connection to the outbox in database %r could not be closed cleanly, which affects no job: %s",
                self.name,
                error,
            )

    def writable(self) -> bool:
        """Returns False for a read-only database, such as a replica, whose outbox is drained on its primary."""
        if self.dialect.vendor == "postgresql":
            return not self.one("SELECT pg_is_in_recovery() OR current_setting('transaction_read_only')::boolean")
        if self.dialect.vendor == "mysql":
            return str(self.one("SELECT @@global.read_only")).upper() in ("0", "OFF")  # a word from MariaDB 12 on
        return True

    def claim(self) -> None:
        """Records the database's origin. Raises HeldBack if its outbox must not be relayed, because it is a copy."""
        if current().test_relay is not None:
            return
        store = application_store(self.dialect.vendor, own_rows_since())
        # On SQLite, any write fails those of the application's transactions that have only read so far.
        is_idle_file = self.dialect.vendor == "sqlite" and not self.do(f"SELECT 1 FROM {OUTBOX} LIMIT 1")  # noqa: S608
        if reason := store.claim(self.do, setting("environment"), avoids_writes=is_idle_file):
            raise HeldBack(reason)

    def backend_pid(self) -> int | None:
        """Returns the process id that PostgreSQL or a pooler has announced, or None if the driver does not tell."""
        connection = getattr(self._connection, "driver_connection", self._connection)  # SQLAlchemy wraps it
        if hasattr(connection, "get_server_pid"):  # asyncpg
            return int(connection.get_server_pid())
        return getattr(getattr(connection, "info", None), "backend_pid", None)

    def file(self) -> str:
        """Returns the path of an SQLite database, or an empty string if it has none."""
        if self.dialect.vendor != "sqlite":
            return ""
        return next((name for _, schema, name in self.do("PRAGMA database_list") if schema == "main"), "")

    def in_lost_log(self) -> bool:
        """Returns whether this is an SQLite file in WAL mode on a mount where other containers cannot see the log."""
        return find_location_problem(self.file()) != "" and self.one("PRAGMA journal_mode") == "wal"

    def refuse_lost_log(self) -> None:
        """Raises OutboxError if this is an SQLite file whose write-ahead log other containers cannot see."""
        if self.in_lost_log():
            raise OutboxError(f"database {self.name!r}: {find_location_problem(self.file())}")

    def create_tables(self) -> None:
        """Creates those of Postroom's tables that are missing."""
        with self._transaction("BEGIN") if self.dialect.vendor == "postgresql" else nullcontext():
            self.dialect.create_tables(self.do)

    def queues(self) -> list[str]:
        # Each query jumps to the next queue in the index, however many rows there are.
        statement = f"SELECT queue FROM {OUTBOX} WHERE queue > {self.dialect.mark} ORDER BY queue LIMIT 1"  # noqa: S608
        names: list[str] = []
        while rows := self.do(statement, [names[-1] if names else ""]):
            names.append(rows[0][0])
        return names

    def waiting(self) -> list[OutboxBacklog]:
        """Returns the backlog of each queue. A queue's first row counts as its oldest."""
        # This reads only the index, and one row of each queue.
        depths = self.do(f"SELECT queue, COUNT(*) FROM {OUTBOX} GROUP BY queue ORDER BY queue")  # noqa: S608
        first_row_query = f"SELECT published FROM {OUTBOX} WHERE queue = {self.dialect.mark} ORDER BY id LIMIT 1"  # noqa: S608
        oldest = [(queue, depth, self.do(first_row_query, [queue])) for queue, depth in depths]
        return [OutboxBacklog(queue, depth, rows[0][0]) for queue, depth, rows in oldest if rows]

    def locked(self, queue: str, wait: bool, silence: float) -> AbstractContextManager[bool]:
        """Returns a context manager that holds the queue's lock. If another process has the lock, it waits if
        ``wait`` is set, and otherwise yields False. Deletions inside it are committed unless an exception is raised.

        A database server releases the lock after ``silence`` seconds without a statement. It would otherwise take
        hours to notice that a machine has disappeared.
        """
        if self.dialect.vendor == "postgresql":
            return self._locked_in_transaction(queue, wait=wait, silence=silence)
        if self.dialect.vendor == "mysql":
            return self._locked_by_name(queue, wait=wait, silence=silence)
        return self._locked_by_file(queue, wait=wait)

    def oldest(self, queue: str, limit: int, *, any_namespace: bool = False) -> list[OutboxRow]:
        """Returns the queue's first rows in order: up to ``limit``, and no more once they reach
        ``MAX_WINDOW_BYTES``. It leaves out those that a living process holds, and by default those of other
        namespaces."""
        mark = self.dialect.mark
        is_own, labels = ("TRUE", []) if any_namespace else self._select_namespace()
        of_queue = f"queue = {mark} AND {is_own}"
        # The first query finds the last row of the window. "earlier" is the total size of the rows before a row.
        sizes = f"SELECT id, LENGTH(body) AS size FROM {OUTBOX} WHERE {of_queue} ORDER BY id LIMIT {limit}"  # noqa: S608
        sums = f"SELECT id, SUM(size) OVER (ORDER BY id) - size AS earlier FROM ({sizes}) AS sizes"  # noqa: S608
        last_of_window = f"SELECT MAX(id) FROM ({sums}) AS sums WHERE earlier < {MAX_WINDOW_BYTES}"  # noqa: S608
        ((last,),) = self.do(last_of_window, [queue, *labels])
        if last is None:
            return []
        # A row gets its id at the insert but becomes visible at the commit, so a lower id may still appear. It is
        # then from another session, because the rows of one session appear in order.
        rows = self.do(
            f"SELECT id, queue, published, meta, body FROM {OUTBOX} "  # noqa: S608
            f"WHERE {of_queue} AND id <= {mark} ORDER BY id LIMIT {limit}",
            [queue, *labels, last],
        )
        is_alive = cache(self._is_alive)

        def is_held(candidate: OutboxRow) -> bool:
            is_young = candidate.message.published > time.time() - HEARTBEAT_TIMEOUT
            return is_young or is_alive(candidate.meta.holder.partition(" ")[0])

        return [candidate for candidate in map(row, rows) if not (candidate.meta.holder and is_held(candidate))]

    def rows_after(self, number: int, limit: int) -> list[OutboxRow]:
        """Returns up to ``limit`` rows of this namespace whose id is above ``number``, in order."""
        is_own, labels = self._select_namespace()
        columns = f"SELECT id, queue, published, meta, body FROM {OUTBOX}"  # noqa: S608
        statement = f"{columns} WHERE id > {self.dialect.mark} AND {is_own} ORDER BY id LIMIT {limit}"
        return list(map(row, self.do(statement, [number, *labels])))

    def take_over(self, namespace: str, queue: str) -> None:
        """Gives the queue's rows of another namespace to that of this process."""
        mark = self.dialect.mark
        old_label = namespace_label(namespace)
        new_label = namespace_label(current().namespace())
        is_old = f"queue = {mark} AND substr(meta, 1, {len(old_label)}) = {mark}"
        # A relay may publish each row at once, so they change in their order.
        select = f"SELECT id, meta FROM {OUTBOX} WHERE {is_old} ORDER BY id LIMIT {TAKE_OVER_PAGE_SIZE}"  # noqa: S608
        while rows := self.do(select, [queue, old_label]):
            for number, meta in rows:
                new_meta = new_label + bytes(meta).removeprefix(old_label)
                self.do(f"UPDATE {OUTBOX} SET meta = {mark} WHERE id = {mark}", [new_meta, number])  # noqa: S608

    def _select_namespace(self) -> tuple[str, list[bytes]]:
        """Returns a condition and its values for the rows that this process's namespace publishes."""
        mark = self.dialect.mark
        label = namespace_label(current().namespace())
        condition = f"(substr(meta, 1, {len(label)}) = {mark} OR substr(meta, 1, {len(LABEL_START)}) <> {mark})"
        return condition, [label, LABEL_START]

    def delete(self, numbers: Sequence[int]) -> None:
        """Deletes the rows with these ids, which have been published."""
        if not numbers:
            return
        deletion = _delete_statement(self.dialect.vendor, [str(number) for number in numbers])
        if self.dialect.vendor != "sqlite":
            self.do(deletion)
            return
        # This waits even for a long transaction, because the rows would otherwise be published again.
        previous_timeout = self.one("PRAGMA busy_timeout")
        self.do(f"PRAGMA busy_timeout = {DELETE_TIMEOUT * 1000:.0f}")
        try:
            self.do(deletion)
        finally:
            self.do(f"PRAGMA busy_timeout = {previous_timeout}")  # the connection may be a pool's

    # Heartbeats of relays

    def beat(self, relay: str) -> None:
        """Records a relay's heartbeat, and forgets dead relays. This never writes to an SQLite database."""
        if self.dialect.vendor == "sqlite":
            if files := self._heartbeat_files():
                files.beat(relay)
            return
        # This is one statement, so that the relay's row is never missing.
        into = f"INTO {RELAY} (name, seen) VALUES ({self.dialect.mark}, {NOW[self.dialect.vendor]})"
        if self.dialect.vendor == "postgresql":
            self.do(f"INSERT {into} ON CONFLICT (name) DO UPDATE SET seen = excluded.seen", [relay])
        else:
            self.do(f"REPLACE {into}", [relay])
        self.do(f"DELETE FROM {RELAY} WHERE NOT {self._recent_heartbeat_sql()}")  # noqa: S608

    def leave(self, relay: str) -> None:
        """Deletes the heartbeat of a relay that is stopping."""
        if self.dialect.vendor != "sqlite":
            self.do(f"DELETE FROM {RELAY} WHERE name = {self.dialect.mark}", [relay])  # noqa: S608
        elif files := self._heartbeat_files():
            files.leave(relay)

    def relays(self) -> int:
        """Returns how many relays have a recent heartbeat."""
        if files := self._heartbeat_files():
            return files.count()
        return int(self.one(f"SELECT COUNT(*) FROM {RELAY} WHERE {self._recent_heartbeat_sql()}"))  # noqa: S608

    def _is_alive(self, relay: str) -> bool:
        if files := self._heartbeat_files():
            return files.is_alive(relay)
        condition = f"name = {self.dialect.mark} AND {self._recent_heartbeat_sql()}"
        return bool(self.do(f"SELECT 1 FROM {RELAY} WHERE {condition}", [relay]))  # noqa: S608

    def _heartbeat_files(self) -> HeartbeatFiles | None:
        """Returns None for a database server, and for a database in memory, which no other process can check."""
        database = self.file()
        return HeartbeatFiles(database, HEARTBEAT_TIMEOUT) if database else None

    def _recent_heartbeat_sql(self) -> str:
        # A heartbeat far in the future does not count either: the clock was set back.
        now = NOW[self.dialect.vendor]
        return f"(seen BETWEEN {now} - {HEARTBEAT_TIMEOUT} AND {now} + {HEARTBEAT_TIMEOUT})"

    # Locks --------------------------------------------------------------------------------------------

    @contextmanager
    def _locked_in_transaction(self, queue: str, wait: bool, silence: float) -> Iterator[bool]:
        # The lock belongs to the transaction, because a pooler may share a session among clients.
        with self._transaction(_BEGIN.format(silence=silence * 1000)):
            key = _lock_number(queue)
            if wait:
                self.do(f"SELECT pg_advisory_xact_lock({key})")
            yield wait or bool(self.one(f"SELECT pg_try_advisory_xact_lock({key})"))

    @contextmanager
    def _locked_by_name(self, queue: str, wait: bool, silence: float) -> Iterator[bool]:
        if not self._session:
            names = ", ".join(f"'{name}'" for name in ("wait_timeout", *_SESSION_TIMEOUTS))
            self._session = dict(self.do(f"SHOW SESSION VARIABLES WHERE Variable_name IN ({names})"))
        self._set_session(dict.fromkeys(self._session, "0") | {"wait_timeout": str(math.ceil(silence))})
        # The server compares names without regard to case, so queues that differ only in case share a lock.
        database = hashlib.md5(str(self.one("SELECT DATABASE()")).encode(), usedforsecurity=False).hexdigest()
        name = f"'postroom:{database}{_lock_number(queue.lower()):x}'"
        locked = self.one(f"SELECT GET_LOCK({name}, {LOCK_TIMEOUT if wait else 0})")
        if locked is None or (wait and not locked):
            # NULL means that the wait was killed, and says nothing about the lock's holder.
            raise OutboxError(
                f"the outbox in database {self.name!r}: timed out waiting for the lock of queue {queue!r}"
            )
        if not locked:
            yield False
            return
        try:
            # The connection may be READ UNCOMMITTED, and uncommitted rows must not be published.
            self.do("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            with self._transaction("START TRANSACTION"):
                yield True
        finally:
            self.one(f"SELECT RELEASE_LOCK({name})")

    @contextmanager
    def _locked_by_file(self, queue: str, wait: bool) -> Iterator[bool]:
        """Holds the queue's lock on SQLite, and yields whether it has got it; with ``wait``, it blocks until then.
        The lock is one byte of a file beside the database, which the system releases when the process ends. An
        in-memory database needs only the lock among threads."""
        # A transaction would block all writers while the publish waits for the broker.
        database = self.file()
        offset = _lock_number(queue)
        thread_lock = _threads.setdefault((database, offset), threading.Lock())
        if not thread_lock.acquire(blocking=wait):
            yield False
            return
        with ExitStack() as stack:
            stack.callback(thread_lock.release)
            try:
                locked = not database or _lock_byte(_open(database), offset, wait=wait)
            except OSError as error:
                raise OutboxError(f"the lock of the outbox in {database}: {error}") from error
            if database and locked:
                stack.callback(_release, _open(database), offset)
            yield locked

    def _set_session(self, variables: dict[str, str]) -> None:
        self.do("SET SESSION " + ", ".join(f"{name} = {value}" for name, value in variables.items()))

    @contextmanager
    def _transaction(self, begin: str) -> Iterator[None]:
        self.do(begin)
        try:
            yield
        except BaseException:
            try:
                self.do("ROLLBACK")
            except OutboxError:
                self.close()  # which ends the transaction as well
            raise
        self.do("COMMIT")

    # Statements ---------------------------------------------------------------------------------------

    def one(self, statement: str, values: Sequence[Any] = ()) -> Any:
        """Executes a statement, and returns the first column of its first row."""
        return self.do(statement, values)[0][0]

    def do(self, statement: str, values: Sequence[Any] = ()) -> Sequence[Any]:
        """Executes a statement, and returns its rows."""
        rows: Sequence[Any] = self._execute(statement, values, _rows)
        return rows

    def execute(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        """Executes a statement whose placeholders are ``%s``. Returns the number of rows if it ``changes`` some, and
        otherwise the rows."""
        return self._execute(statement.replace("%s", self.dialect.mark), values, row_count if changes else _rows)

    def _execute(self, statement: str, values: Sequence[Any], read: Callable[[Any], Any]) -> Any:
        try:
            cursor = self._connection.cursor()
            try:
                if values:
                    cursor.execute(statement, tuple(values))
                else:
                    cursor.execute(statement)  # Only a call without values may contain several statements.
                return read(cursor)
            finally:
                cursor.close()
        except self.dialect.error as error:
            where = f"the outbox in database {self.name!r}"
            if self.dialect.is_missing_table(error):
                raise MissingTables(
                    f"{where}: no tables; create them: "
                    f"`{shell_command(t'manage.py migrate --database {self.name}')}` in Django, "
                    "`postroom relay --create-tables` elsewhere"
                ) from error
            reason = str(error).strip().partition("\n")[0]
            raise OutboxError(f"{where}: {reason}") from error


def _rows(cursor: Any) -> Sequence[Any]:
    fetched = cursor.fetchall() if cursor.description else ()
    # The application may have chosen dicts for its rows.
    return [tuple(columns.values()) if isinstance(columns, dict) else columns for columns in fetched]


def _to_autocommit(connection: Any, dialect: Dialect) -> Callable[[], None]:
    """Switches the connection to autocommit, and returns a function that restores it."""
    if dialect.vendor == "sqlite":
        # A pool for a database in memory has only one connection. With autocommit=False there always is a
        # transaction.
        if connection.in_transaction and connection.autocommit is not False:
            raise OutboxError("it is in a transaction of the application's, which this would commit")
        # autocommit may count in place of isolation_level.
        return override_attributes(connection, {"isolation_level": None, "autocommit": True})
    if callable(connection.autocommit):  # MySQLdb's and PyMySQL's
        was_autocommit = connection.get_autocommit()
        connection.autocommit(True)
        return lambda: connection.autocommit(was_autocommit)
    # Prepared statements are turned off, because a pooler may run each transaction on another connection.
    return override_attributes(connection, {"prepare_threshold": None, "autocommit": True})


def _delete_statement(vendor: str, numbers: list[str]) -> str:
    if vendor == "mysql":
        # The join looks up each id. For IN, MySQL may scan the table and wait for all transactions that wrote to it.
        id_list = " UNION ALL SELECT ".join([f"{numbers[0]} AS id", *numbers[1:]])
        return f"DELETE its FROM (SELECT {id_list}) AS gone STRAIGHT_JOIN {OUTBOX} AS its ON its.id = gone.id"
    id_list = ",".join(numbers)
    # PostgreSQL reads an array in a third of the time of a list.
    condition = f"= ANY('{{{id_list}}}')" if vendor == "postgresql" else f"IN ({id_list})"
    return f"DELETE FROM {OUTBOX} WHERE id {condition}"  # noqa: S608 - whole numbers


# File locks, for SQLite


def _lock_number(queue: str) -> int:
    """Returns the number of a queue's lock: 63 bits of a hash of its name."""
    digest = hashlib.sha256(f"postroom outbox {queue}".encode()).digest()
    return int.from_bytes(digest[:8], "big") >> 1


# File locks belong to the process, and closing any descriptor of the file releases them all. So each file is opened
# once and never closed, and threads exclude one another with these locks.
_threads: dict[tuple[str, int], threading.Lock] = {}


@cache
def _open(database: str) -> int:
    file = Path(f"{database}{SUFFIX}")
    try:
        descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
    except FileExistsError:
        return os.open(file, os.O_RDWR)
    share(file, database)  # every user who may write to the database needs the lock too
    return descriptor


def _lock_byte(file: int, offset: int, wait: bool) -> bool:
    while True:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB), 1, offset)
        except BlockingIOError, PermissionError:
            return False
        except OSError as error:
            # Linux detects deadlocks by process. So it reports a false one if threads of two processes wait for the
            # locks of different queues.
            if error.errno != errno.EDEADLK:
                raise
            sleep(LOCK_RETRY_INTERVAL)
        else:
            return True


def _release(file: int, offset: int) -> None:
    fcntl.lockf(file, fcntl.LOCK_UN, 1, offset)


register_at_fork(after_in_child=_threads.clear)  # the threads that held them are not in this process
