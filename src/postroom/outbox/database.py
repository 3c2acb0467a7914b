"""Reads, locks and empties an outbox, over a connection of its own."""

import errno
import fcntl
import hashlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

from msgspec import Struct

from postroom.brokers.base import Transactions
from postroom.brokers.mounts import trouble
from postroom.brokers.sqlite.beside import share
from postroom.errors import OutboxError
from postroom.threads import sleep

from .dialect import NOW, OUTBOX, RELAY, Dialect, schema
from .rows import Row, place_of, row

PATIENCE = 60.0
"""Seconds to wait for a transaction of others on SQLite, after a publish."""

LOCK_PATIENCE = 3600
"""Seconds to wait for a queue's lock at most."""

AGAIN = 0.01
"""Seconds before a lock is tried again."""

SUFFIX = "-postroom-lock"
"""Of the file beside an SQLite database that has its locks."""

BEAT = 5.0
"""Seconds after which a relay writes again that it runs."""

GONE = 30.0
"""Seconds without a sign of life after which a relay counts as ended."""

MOST_BYTES = 16 << 20
"""Of bodies that are read together."""

_BEGIN = """
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL lock_timeout = 0; SET LOCAL statement_timeout = 0;
SET LOCAL idle_in_transaction_session_timeout = {silence:.0f};
SET LOCAL enable_sort = off;
SELECT set_config('transaction_timeout', '0', true) WHERE current_setting('transaction_timeout', true) IS NOT NULL
"""
# READ COMMITTED, so that what is read after waiting for the lock is what is there then. What limits a request's
# transaction does not limit this one: its time is that of a publish. Of a table that was empty when it was last
# analysed, PostgreSQL believes that a queue's rows are few, and would read and sort all of them for each window.
# transaction_timeout exists since PostgreSQL 17.

_LIMITS = (
    "max_statement_time",
    "idle_transaction_timeout",
    "idle_readonly_transaction_timeout",
    "idle_write_transaction_timeout",
    "max_execution_time",
)
"""The same for MariaDB and, the last one, MySQL. There they are set for the session."""


class MissingTables(OutboxError):
    """The database has no outbox, or not yet."""


class Waiting(Struct, frozen=True):
    """What waits of one queue: how many events, and when the oldest was published, in seconds since the epoch."""

    queue: str
    depth: int
    since: float

    @property
    def age(self) -> float:
        """Seconds that the oldest has waited."""
        return max(0.0, time.time() - self.since)


class Database:
    """One database that has an outbox. For one thread.

    ``connection`` is a DB-API connection that nobody else uses, in autocommit. ``close`` ends it. Every method raises
    OutboxError if the database reports an error. Then the connection must be closed.
    """

    def __init__(self, name: str, connection: Any, dialect: Dialect, close: Callable[[], None]) -> None:
        self.name = name
        self.patience = PATIENCE
        self._close = close
        self._connection = connection
        self.dialect = dialect
        self._session: dict[str, str] = {}  # MariaDB's and MySQL's variables that were changed, with their old values

    def close(self) -> None:
        """Ends the connection. Logs errors, because it is gone in any case."""
        if self._session:
            # A pool gives the connection to the application.
            with suppress(OutboxError):
                self._set_session(self._session)
        try:
            self._close()
        except Exception as error:  # noqa: BLE001 - a pool may raise anything
            import logging  # postroom queues --help does without

            logging.getLogger("postroom").warning("closing the outbox in database %r: %s", self.name, error)

    def writable(self) -> bool:
        """False for a replica: its outbox is emptied on its primary."""
        if self.dialect.vendor == "postgresql":
            return not self.one("SELECT pg_is_in_recovery() OR current_setting('transaction_read_only')::boolean")
        if self.dialect.vendor == "mysql":
            return str(self.one("SELECT @@global.read_only")).upper() in ("0", "OFF")  # a word from MariaDB 12 on
        return True

    def has_broker(self, transactions: Transactions) -> bool:
        """Whether the broker is in this database. Raises BrokerError."""
        return self.dialect.vendor == "postgresql" and transactions.reaches(
            place_of(self._connection), lambda statement, values: len(self.do(statement, values))
        )

    def file(self) -> str:
        """The file of an SQLite database. Empty if it has none."""
        if self.dialect.vendor != "sqlite":
            return ""
        return next((name for _, schema, name in self.do("PRAGMA database_list") if schema == "main"), "")

    def in_lost_log(self) -> bool:
        """Whether this is an SQLite file whose write-ahead log other containers do not see."""
        return trouble(self.file()) != "" and self.one("PRAGMA journal_mode") == "wal"

    def create_tables(self) -> None:
        """Makes the tables where they are missing."""
        for statement in schema(self.dialect.vendor):
            self.do(statement)

    def queues(self) -> list[str]:
        """The queues with events that wait."""
        # From one to the next by the index, however many rows there are.
        statement = f"SELECT queue FROM {OUTBOX} WHERE queue > {self.dialect.mark} ORDER BY queue LIMIT 1"  # noqa: S608
        names: list[str] = []
        while rows := self.do(statement, [names[-1] if names else ""]):
            names.append(rows[0][0])
        return names

    def waiting(self) -> list[Waiting]:
        """What waits, by queue. The first row of a queue counts as its oldest."""
        # The index alone is read for this, but for one row of each queue.
        counted = self.do(f"SELECT queue, COUNT(*) FROM {OUTBOX} GROUP BY queue ORDER BY queue")  # noqa: S608
        first = f"SELECT published FROM {OUTBOX} WHERE queue = {self.dialect.mark} ORDER BY id LIMIT 1"  # noqa: S608
        oldest = [(queue, depth, self.do(first, [queue])) for queue, depth in counted]
        return [Waiting(queue, depth, rows[0][0]) for queue, depth, rows in oldest if rows]

    def locked(self, queue: str, wait: bool, silence: float) -> AbstractContextManager[bool]:
        """Holds the queue's lock, of which there is one in the database, and ends with it. Where another process
        has it: waits if ``wait``, otherwise False. Deletions inside are kept, unless an exception is raised.

        A server takes the lock from who has asked nothing of it for ``silence`` seconds: of a machine that is gone
        without a word it would not know for hours."""
        if self.dialect.vendor == "postgresql":
            return self._locked_in_transaction(queue, wait, silence)
        if self.dialect.vendor == "mysql":
            return self._locked_by_name(queue, wait, silence)
        return self._locked_by_file(queue, wait)

    def oldest(self, queue: str, most: int) -> list[Row]:
        """The first rows of the queue, in order: ``most`` of them, or fewer that hold MOST_BYTES or more."""
        mark = self.dialect.mark
        sizes = f"SELECT id, LENGTH(body) AS size FROM {OUTBOX} WHERE queue = {mark} ORDER BY id LIMIT {most}"  # noqa: S608
        sums = f"SELECT id, SUM(size) OVER (ORDER BY id) - size AS earlier FROM ({sizes}) AS sizes"  # noqa: S608
        ((last,),) = self.do(f"SELECT MAX(id) FROM ({sums}) AS sums WHERE earlier < {MOST_BYTES}", [queue])  # noqa: S608
        if last is None:
            return []
        # Numbers are given when a row is written and seen when its transaction commits, so that an earlier one may
        # still come. It is of another session: those of one come in their order.
        rows = self.do(
            f"SELECT id, queue, published, meta, body FROM {OUTBOX} "  # noqa: S608
            f"WHERE queue = {mark} AND id <= {mark} ORDER BY id LIMIT {most}",
            [queue, last],
        )
        return [row(columns) for columns in rows]

    def delete(self, numbers: Sequence[int]) -> None:
        """These are published."""
        if not numbers:
            return
        deletion = _deletion(self.dialect.vendor, [str(number) for number in numbers])
        if self.dialect.vendor != "sqlite":
            self.do(deletion)
            return
        # Otherwise they would be published again. So this waits also for a long transaction.
        before = self.one("PRAGMA busy_timeout")
        self.do(f"PRAGMA busy_timeout = {self.patience * 1000:.0f}")
        try:
            self.do(deletion)
        finally:
            self.do(f"PRAGMA busy_timeout = {before}")  # the connection may be a pool's

    # Relays. Each writes again and again into the database that it does.

    def beat(self, relay: str) -> None:
        """The relay of this name runs. Those that have ended are forgotten."""
        # In one statement, so that nobody misses it meanwhile.
        into = f"INTO {RELAY} (name, seen) VALUES ({self.dialect.mark}, {NOW[self.dialect.vendor]})"
        if self.dialect.vendor == "postgresql":
            self.do(f"INSERT {into} ON CONFLICT (name) DO UPDATE SET seen = excluded.seen", [relay])
        else:
            self.do(f"REPLACE {into}", [relay])
        self.do(f"DELETE FROM {RELAY} WHERE NOT {self._seen()}")  # noqa: S608

    def leave(self, relay: str) -> None:
        """The relay of this name ends."""
        self.do(f"DELETE FROM {RELAY} WHERE name = {self.dialect.mark}", [relay])  # noqa: S608

    def relays(self) -> int:
        """How many relays run."""
        return int(self.one(f"SELECT COUNT(*) FROM {RELAY} WHERE {self._seen()}"))  # noqa: S608

    def _seen(self) -> str:
        # Nor far ahead, where a clock was set back.
        now = NOW[self.dialect.vendor]
        return f"(seen BETWEEN {now} - {GONE} AND {now} + {GONE})"

    # Locks --------------------------------------------------------------------------------------------

    @contextmanager
    def _locked_in_transaction(self, queue: str, wait: bool, silence: float) -> Iterator[bool]:
        # Of a transaction, not of a session: a pooler may put sessions together.
        self.do(_BEGIN.format(silence=silence * 1000))
        try:
            key = _lock_number(queue)
            if wait:
                self.do(f"SELECT pg_advisory_xact_lock({key})")
            yield wait or bool(self.one(f"SELECT pg_try_advisory_xact_lock({key})"))
        except BaseException:
            self._roll_back()
            raise
        self.do("COMMIT")

    @contextmanager
    def _locked_by_name(self, queue: str, wait: bool, silence: float) -> Iterator[bool]:
        if not self._session:
            names = ", ".join(f"'{name}'" for name in ("wait_timeout", *_LIMITS))
            self._session = dict(self.do(f"SHOW SESSION VARIABLES WHERE Variable_name IN ({names})"))
        self._set_session(dict.fromkeys(self._session, "0") | {"wait_timeout": str(math.ceil(silence))})
        # To this server names that differ in case alone are one: who reads the rows of one gets those of the other.
        database = hashlib.md5(str(self.one("SELECT DATABASE()")).encode(), usedforsecurity=False).hexdigest()
        name = f"'postroom:{database}{_lock_number(queue.lower()):x}'"
        locked = self.one(f"SELECT GET_LOCK({name}, {LOCK_PATIENCE if wait else 0})")
        if locked is None or (wait and not locked):
            # NULL: somebody has ended the wait, which says nothing about who has the lock.
            raise OutboxError(f"the outbox in database {self.name!r}: waited in vain for the lock of queue {queue!r}")
        if not locked:
            yield False
            return
        try:
            # Whatever level the connection has, READ UNCOMMITTED too: what is not committed is not there yet.
            self.do("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            self.do("START TRANSACTION")
            try:
                yield True
            except BaseException:
                self._roll_back()
                raise
            self.do("COMMIT")
        finally:
            self.one(f"SELECT RELEASE_LOCK({name})")

    @contextmanager
    def _locked_by_file(self, queue: str, wait: bool) -> Iterator[bool]:
        """By a byte in a file beside the database. It is free when its process has ended, however that ended. A
        database in memory has no file, and no other process."""
        # Not by a transaction, which would keep everybody from writing while the broker is waited for.
        database, place = self.file(), _lock_number(queue)
        mine = _threads.setdefault((database, place), threading.Lock())
        if not mine.acquire(blocking=wait):
            yield False
            return
        with ExitStack() as stack:
            stack.callback(mine.release)
            try:
                locked = not database or _take(_open(database), place, wait)
            except OSError as error:
                raise OutboxError(f"the lock of the outbox in {database}: {error}") from error
            if database and locked:
                stack.callback(fcntl.lockf, _open(database), fcntl.LOCK_UN, 1, place)
            yield locked

    def _set_session(self, variables: dict[str, str]) -> None:
        self.do("SET SESSION " + ", ".join(f"{name} = {value}" for name, value in variables.items()))

    def _roll_back(self) -> None:
        try:
            self.do("ROLLBACK")
        except OutboxError:
            self.close()  # which ends the transaction as well

    # Statements ---------------------------------------------------------------------------------------

    def one(self, statement: str, values: Sequence[Any] = ()) -> Any:
        """The first column of the first row."""
        return self.do(statement, values)[0][0]

    def do(self, statement: str, values: Sequence[Any] = ()) -> Sequence[Any]:
        """Executes a statement, and returns its rows."""
        try:
            cursor = self._connection.cursor()
            try:
                # Without values, so that several statements may go together.
                cursor.execute(*((statement, tuple(values)) if values else (statement,)))
                fetched = cursor.fetchall() if cursor.description else ()
                # The application may have chosen dicts for its rows.
                return [tuple(each.values()) if isinstance(each, dict) else each for each in fetched]
            finally:
                cursor.close()
        except self.dialect.error as error:
            where = f"the outbox in database {self.name!r}"
            if self.dialect.is_missing_table(error):
                raise MissingTables(
                    f"{where}: no tables; make them: `manage.py migrate --database {self.name}` in Django, "
                    "`postroom relay --create-tables` elsewhere"
                ) from error
            what = str(error).strip().partition("\n")[0]
            raise OutboxError(f"{where}: {what}") from error


def _deletion(vendor: str, numbers: list[str]) -> str:
    if vendor == "mysql":
        # Each is looked up. For a list it may read the whole table, and wait for all transactions that have written
        # to it.
        listed = " UNION ALL SELECT ".join([f"{numbers[0]} AS id", *numbers[1:]])
        return f"DELETE its FROM (SELECT {listed}) AS gone STRAIGHT_JOIN {OUTBOX} AS its ON its.id = gone.id"
    listed = ",".join(numbers)
    # PostgreSQL reads an array in a third of the time of a list.
    among = f"= ANY('{{{listed}}}')" if vendor == "postgresql" else f"IN ({listed})"
    return f"DELETE FROM {OUTBOX} WHERE id {among}"  # noqa: S608 - whole numbers


# The locks of queues, where the database itself has none that lasts while a broker is waited for.


def _lock_number(queue: str) -> int:
    """The lock's number: 63 bits of a hash."""
    digest = hashlib.sha256(f"postroom outbox {queue}".encode()).digest()
    return int.from_bytes(digest[:8], "big") >> 1


# These locks are a process's, not a thread's, and all go when it closes any descriptor of the file: so there is one
# for each file, never closed, and a lock of the process's own for its threads.
_threads: dict[tuple[str, int], threading.Lock] = {}


@cache
def _open(database: str) -> int:
    file = Path(f"{database}{SUFFIX}")
    try:
        descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
    except FileExistsError:
        return os.open(file, os.O_RDWR)
    share(file, database)  # all who may write to it use the lock too
    return descriptor


def _take(file: int, place: int, wait: bool) -> bool:
    while True:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB), 1, place)
        except (BlockingIOError, PermissionError):
            return False
        except OSError as error:
            # To Linux, the threads of a process are one: if those of two processes wait for locks of different
            # queues, it sees a deadlock where there is none.
            if error.errno != errno.EDEADLK:
                raise
            sleep(AGAIN)
        else:
            return True


os.register_at_fork(after_in_child=_threads.clear)  # the threads that held them are not in this process
