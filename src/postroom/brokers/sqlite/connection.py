"""An SQLite connection that reopens after a fork, and after its files were deleted or replaced.

SQLite remembers each file's locks and index once for the whole process. So all connections of the process are closed
before a fork, and opened again when next used. This costs a few milliseconds. A fork that is part of starting another
program (``subprocess``) is not affected. A server that forks in C, as uWSGI does, skips that. Then the child closes
what it has inherited before it opens a connection of its own.

SQLite's own locks are POSIX locks. A process loses all of those that it has on a file when any of its code closes any
descriptor of that file, and a simple ``shutil.copy`` does. Then another process may delete the write-ahead log that
this one still writes to, or write to it at the same time, and events are lost without an error. So each connection
also takes locks of its own, on the same bytes where SQLite looks. They are open file description locks
(``F_OFD_SETLK``), which end only when their own descriptor is closed. They are used only on Linux. Elsewhere only the
check after each commit notices a deleted log.
"""

import fcntl
import functools
import os
import random
import sqlite3
import struct
import sys
import time
import weakref
from _queue import Empty, SimpleQueue  # queue's own may be gevent's
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final
lazy import ctypes

from postroom.base.system import process_hooks
from postroom.base.system.threads import ServiceThread, gate, new_lock, sleep
from postroom.brokers import mounts
from postroom.errors import BrokerError

from . import faults, schema, sidecar_files

# Bytes of SQLite's file format: https://www.sqlite.org/walformat.html and os_unix.c.
_SHARED: Final = (0x40000002, 510)
"""A byte range of the database. A process must lock all of it exclusively before it deletes the log."""
_WRITER: Final = (0x40000200, 1)
"""A byte of the database that SQLite does not use. A Postroom process locks it while it writes."""
_F_OFD_SETLK: Final[Any] = getattr(fcntl, "F_OFD_SETLK", 37) if sys.platform == "linux" else None
"""A Python that was built with old headers, as some of conda's are, lacks the constant. macOS may have it, but its
``struct flock`` is not the one that ``_set_lock`` packs."""
_IN_USE: Final = (128, 1)
"""A byte of the log's index (``-shm``). A process that finds it unlocked resets the index."""
_WAL_FORMAT: Final = b"\x02\x02"
"""Bytes 18 and 19 of a database that has a write-ahead log."""

CTIME_RESOLUTION: Final = 0.1
"""Seconds after which a further change to a folder is sure to get a new ctime. Linux needs 0.01 at most."""


class CommitUnknown(BrokerError):
    """It is unknown whether a transaction was committed."""


class Handle:
    """One connection to the file at ``path``, opened on first use. Hold ``lock`` while using it. ``reading`` and
    ``transaction`` wait up to ``timeout`` seconds for a locked file."""

    def __init__(self, path: str, timeout: float = 5.0) -> None:
        self.path = path
        self.timeout = timeout
        self.lock = new_lock()
        self.openings = 0
        """Counts the connections opened. If it has changed, data that was read earlier may be from another file."""
        self._folder = os.path.dirname(path)  # noqa: PTH120 - this runs for each event
        self._unchanged: tuple[int, int] | None = None
        """The folder's inode and ctime when our files were last verified."""
        self._files: list[tuple[int, int]] = []
        self._connection: sqlite3.Connection | None = None
        self._locks: DatabaseLocks | None = None
        self._index: IndexLock | None = None
        self._pid = 0
        _handles.add(self)

    def connection(self, deadline: float) -> sqlite3.Connection:
        """Returns the connection, opening a new one if there is none or it is ``outdated``. Waits for a locked file
        until ``deadline``. Raises sqlite3.Error or BrokerError, like ``connect``."""
        if self.outdated():
            self.close()
        if self._connection is None:
            self._open(deadline)
        assert self._connection is not None
        return self._connection

    def used(self) -> bool:
        """Returns whether a connection is open, or is being opened."""
        return self._connection is not None or self.lock.locked()

    def outdated(self) -> bool:
        """Returns whether the open connection is unusable, after a fork or because its files were replaced."""
        return self._connection is not None and (self._pid != os.getpid() or self._replaced())

    @contextmanager
    def reading(self) -> Iterator[sqlite3.Connection]:
        """Yields the connection while holding ``lock``."""
        with self.lock:
            yield self.connection(time.monotonic() + self.timeout)

    @contextmanager
    def transaction(self, durable: bool = True) -> Iterator[sqlite3.Connection]:
        """Yields the connection in a write transaction, while holding ``lock``. Commits after the block, or rolls
        back if it raises.

        Unless ``durable``, the commit does not wait for the disk. It then survives a crash of this process, but a
        power cut may undo it. Earlier durable commits are not affected."""
        deadline = time.monotonic() + self.timeout
        with self.lock:
            connection = self.connection(deadline)
            # https://www.sqlite.org/pragma.html#pragma_synchronous
            connection.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            try:
                self.begin(deadline)
                yield connection
                self.commit()
            finally:
                self.end()

    def run_alone(self, script: str) -> None:
        """Runs statements that write but cannot be part of a transaction, while holding ``lock`` and the write lock.
        Raises sqlite3.Error."""
        deadline = time.monotonic() + self.timeout
        with self.lock:
            connection = self.connection(deadline)
            assert self._locks is not None
            try:
                retry_while_locked(self._locks.write, deadline)
                retry_while_locked(functools.partial(connection.executescript, script), deadline)
            finally:
                self.end()

    def begin(self, deadline: float) -> None:
        """Begins a write transaction on the open connection. Always call ``end`` afterwards. Waits for the write lock
        until ``deadline`` (by ``time.monotonic``), then raises sqlite3.Error."""
        assert self._connection is not None
        assert self._locks is not None
        retry_while_locked(self._locks.write, deadline)
        # The lock of a transaction that this process has inherited is never released, so waiting would not help.
        is_stuck = self._index is not None and self._index.has_inherited_transaction
        try:
            begin = functools.partial(self._connection.execute, "BEGIN IMMEDIATE")
            retry_while_locked(begin, 0.0 if is_stuck else deadline)
        except sqlite3.Error as error:
            if is_stuck and faults.busy(error):
                raise BrokerError(
                    f"{self.path} is locked in this process, because its parent was writing when it forked: restart "
                    "this process"
                ) from error
            raise

    def commit(self) -> None:
        """Commits the transaction. Raises CommitUnknown after an I/O error or if the files were replaced, because
        other processes may then not see it. Raises sqlite3.Error if nothing was written."""
        assert self._connection is not None
        try:
            self._connection.execute("COMMIT")
        except sqlite3.Error as error:
            # A failed flush may have left a whole transaction in the log, which a later start would find. When the
            # disk is full the log lacks its last frame, and what lacks that is ignored.
            if faults.kind(error) == sqlite3.SQLITE_IOERR:
                raise CommitUnknown(faults.explain(error, self.path)) from error
            raise
        if self._replaced():
            raise CommitUnknown(f"{self.path}, or its -wal or -shm, was deleted or replaced while it was in use")

    def end(self) -> None:
        """Rolls back anything uncommitted, and releases the write lock."""
        try:
            if self._connection is not None and self._connection.in_transaction:  # some errors have ended it already
                self._connection.execute("ROLLBACK")
        finally:
            if self._locks is not None:
                self._locks.written()

    def mend(self, error: Exception) -> None:
        """Prepares the retry after an error: checkpoints the log if the disk is full, and otherwise closes the
        connection unless the file was only locked. The caller holds ``lock``."""
        if faults.kind(error) == sqlite3.SQLITE_FULL and self._connection is not None:
            assert self._locks is not None
            with suppress(DatabaseBusy):
                self._locks.write()
                # Restarting the log needs no space if the database already has its pages. Finished events can then
                # at least be deleted. It fails if there is no space even for that, or if others are reading.
                with suppress(sqlite3.Error):
                    self._connection.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
                self._locks.written()
        elif not faults.busy(error):
            self.close()

    def disconnect(self) -> None:
        with self.lock:
            self.close()

    def close(self) -> None:
        """Closes the connection; the next use opens another."""
        if self._connection is not None:
            if not self.outdated():
                self._close_locks()  # so that the last one to close the file can delete the log
            # With the locks still there, SQLite cannot write an outdated log into a file that others use.
            with suppress(sqlite3.Error):  # a damaged file cannot be closed tidily, and need not be
                self._connection.close()
            self._connection = None
        self._close_locks()

    def abandon(self) -> None:
        """Leaks a connection that a thread of the parent was using at the fork, so that it is never closed here.
        Records whether it was in a transaction, and closes this process's copy of the locks."""
        with suppress(sqlite3.ProgrammingError):  # the parent's thread had just closed it
            if self._index is not None and self._connection is not None and self._connection.in_transaction:
                self._index.has_inherited_transaction = True
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._connection))
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._index))
        self._connection = None
        self._close_locks()

    def _open(self, deadline: float) -> None:
        if not _opening.acquire(timeout=max(0.0, deadline - time.monotonic())):
            raise DatabaseBusy("another thread has not opened the database yet")
        try:
            if trouble := mounts.find_location_problem(self.path):
                raise BrokerError(trouble)
            if not Path(self.path).exists():  # readable by its owner alone, as the payloads may be private
                with suppress(FileExistsError):
                    os.close(os.open(self.path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))
            self._locks = DatabaseLocks(self.path)
            if self._locks.needs_tables():
                connect(self.path, deadline).close()
            retry_while_locked(self._locks.share, deadline)
            _close_outdated(self.path, deadline)
            self._connection = connect(self.path, deadline)
            self._index = retry_while_locked(lambda: index_lock(self.path), deadline)
            self._files, self._pid, self._unchanged = _identities(self.path), os.getpid(), None
            self.openings += 1
        except BaseException as error:
            self.close()
            if isinstance(error, OSError):
                raise BrokerError(faults.explain(error, self.path)) from error
            raise
        finally:
            _opening.release()

    def _replaced(self) -> bool:
        """Returns whether the database, its log or its index was deleted or replaced since it was opened."""
        try:
            folder = os.stat(self._folder)  # noqa: PTH116 - this runs twice for each event
        except OSError:
            return True
        state = folder.st_ino, folder.st_ctime_ns
        if state == self._unchanged:  # nothing in it was made, deleted or renamed
            return False
        if not self._files or self._files != _identities(self.path):  # one may have gone while it was being opened
            return True
        # Some file systems have the time in whole seconds: there, the next change might look like this one.
        settled = time.time() - folder.st_ctime > CTIME_RESOLUTION and folder.st_ctime_ns % 1_000_000_000
        self._unchanged = state if settled else None
        return False

    def _close_locks(self) -> None:
        self._index = None
        if self._locks is not None:
            self._locks.close()
            self._locks = None


def _identities(path: str) -> list[tuple[int, int]]:
    """Returns the device and inode of the database, its log and its index, or nothing if one is missing."""
    try:
        return [(status.st_dev, status.st_ino) for status in map(os.stat, (path, f"{path}-wal", f"{path}-shm"))]
    except OSError:
        return []


def _close_outdated(path: str, deadline: float) -> None:
    """Closes this process's outdated connections to ``path``: while one is open, SQLite gives its index to new ones
    too. Raises DatabaseBusy if another thread still uses one at ``deadline``."""
    for handle in list(_handles):
        # The thread that holds its lock may be waiting to open it again. Then it has closed it.
        while handle.path == path and handle.outdated():
            if handle.lock.acquire(timeout=0.01):
                try:
                    if handle.outdated():
                        handle.close()
                finally:
                    handle.lock.release()
            elif time.monotonic() > deadline:
                raise DatabaseBusy("another thread still uses a deleted database")


def connect(path: str, deadline: float) -> sqlite3.Connection:
    """Opens the file at ``path``, and creates any missing tables.

    Waits for a locked file until ``deadline`` (by ``time.monotonic``). Raises sqlite3.Error, or BrokerError for a
    file of another program or of a newer Postroom."""
    # SQLite's busy timeout is off: it sleeps up to 0.1 s at a time, and ``retry_while_locked`` reacts faster.
    connection = sqlite3.connect(path, timeout=0, isolation_level=None, check_same_thread=False)
    try:
        retry_while_locked(lambda: schema.prepare(connection, path), deadline)
    except BaseException:
        connection.close()
        raise
    for suffix in ("-wal", "-shm"):  # SQLite gives them the database's permissions, but not its group.
        sidecar_files.copy_ownership(Path(f"{path}{suffix}"), path)
    return connection


def retry_while_locked[T](act: Callable[[], T], deadline: float) -> T:
    """Calls ``act`` and returns its result. Retries until ``deadline`` while the file is locked."""
    pause = 0.0002  # It grows from 0.2 ms to 5 ms, with jitter so that waiting processes do not retry together.
    while True:
        try:
            return act()
        except sqlite3.Error as error:
            if not faults.busy(error) or time.monotonic() + pause > deadline:
                raise
        sleep(pause * (0.5 + random.random()))
        pause = min(pause * 1.5, 0.005)


class DatabaseBusy(sqlite3.OperationalError):
    """Another process has the lock."""

    sqlite_errorcode = sqlite3.SQLITE_BUSY


class DatabaseReadOnly(sqlite3.OperationalError):
    """This process may only read the file."""

    sqlite_errorcode = sqlite3.SQLITE_READONLY


class DatabaseLocks:
    """Postroom's own locks for one connection to the database at ``path``. Raises OSError if it is unreadable."""

    def __init__(self, path: str) -> None:
        self._descriptor: int | None = None
        self._is_read_only = False
        if locks_supported():
            try:
                self._descriptor = os.open(path, os.O_RDWR)
            except PermissionError:  # a process that may only read
                self._descriptor = os.open(path, os.O_RDONLY)
                self._is_read_only = True

    def needs_tables(self) -> bool:
        """Returns whether the file is new, that is, not in WAL mode yet; always False if locks are not supported.
        Creating its tables takes a lock that conflicts with ``share``."""
        return self._descriptor is not None and os.pread(self._descriptor, 2, 18) != _WAL_FORMAT

    def share(self) -> None:
        """Keeps other processes from deleting the log. Raises DatabaseBusy while one is deleting it."""
        if self._descriptor is not None:
            _set_lock(self._descriptor, fcntl.F_RDLCK, _SHARED)

    def write(self) -> None:
        """Takes the write lock. Raises DatabaseBusy while another Postroom process holds it, and
        DatabaseReadOnly."""
        if self._is_read_only:
            raise DatabaseReadOnly("attempt to write a readonly database")
        if self._descriptor is not None:
            _set_lock(self._descriptor, fcntl.F_WRLCK, _WRITER)

    def written(self) -> None:
        """Releases the write lock."""
        if self._descriptor is not None:
            _set_lock(self._descriptor, fcntl.F_UNLCK, _WRITER)

    def close(self) -> None:
        """Releases all locks. A child that was forked meanwhile may still hold them."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


class IndexLock:
    """Keeps the log's index from being emptied while this process uses it."""

    def __init__(self, path: str) -> None:
        self.has_inherited_transaction = False
        """Whether this process was forked in the middle of a transaction, whose locks SQLite still counts."""
        self._descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self._descriptor).atexit = False
        _set_lock(self._descriptor, fcntl.F_RDLCK, _IN_USE)

    def present(self) -> bool:
        """Returns whether the locked file has not been deleted."""
        return os.fstat(self._descriptor).st_nlink > 0


_indexes: weakref.WeakValueDictionary[str, IndexLock] = weakref.WeakValueDictionary()


def index_lock(path: str) -> IndexLock | None:
    """Returns the lock on the index of the database at ``path``, which lasts while it is referenced, or None if locks
    are not supported. Raises DatabaseBusy while another process resets the index, and BrokerError if it was deleted.

    All connections of a process share it, because closing its descriptor releases SQLite's locks for all of them."""
    if not locks_supported():
        return None
    lock = _indexes.get(path)
    if lock is not None and not lock.present():  # it has gone just now, or an inherited connection has it open
        del lock  # otherwise a traceback that is kept would keep it alive, and this error would never end
        raise BrokerError(
            f"{path}-shm was deleted, but SQLite still uses it in this process. If this error persists, the parent "
            "was writing when it forked: restart this process"
        )
    if lock is None:
        lock = _indexes[path] = IndexLock(f"{path}-shm")
    return lock


@functools.cache
def locks_supported() -> bool:
    """Returns whether this system has open file description locks."""
    if _F_OFD_SETLK is None:
        return False
    with Path(os.devnull).open("rb") as file:
        try:
            _set_lock(file.fileno(), fcntl.F_RDLCK, _WRITER)
        except OSError:
            return False
    return True


def lock_whole(descriptor: int) -> None:
    """Locks a file exclusively, until this descriptor and its copies in forked children are closed."""
    _set_lock(descriptor, fcntl.F_WRLCK, (0, 0))  # A length of 0 means up to the end of the file.


def _set_lock(descriptor: int, kind: int, byte_range: tuple[int, int]) -> None:
    try:
        # This is Linux's struct flock: type, whence, start, length, and a process id that must be 0.
        fcntl.fcntl(descriptor, _F_OFD_SETLK, struct.pack("hhqqi0q", kind, os.SEEK_SET, *byte_range, 0))
    except BlockingIOError as error:
        raise DatabaseBusy("database is locked") from error


_opening = new_lock()
_handles: weakref.WeakSet[Handle] = weakref.WeakSet()

FORK_TIMEOUT: Final = 5.0
"""Seconds that a fork waits for connections that are in use."""


class _PendingFork:
    """A pending fork. The connections are closed for it, and stay closed until it is complete."""

    def __init__(self) -> None:
        self.closed = gate()
        self.given_up = False
        """Whether the forking thread has stopped waiting, and may fork before the connections are closed."""


_closed: list[Handle] = []
_forked: SimpleQueue[None] = SimpleQueue()


def _before_fork() -> None:
    if any(handle.used() for handle in list(_handles)):
        fork, in_time = _PendingFork(), False
        try:
            _forking.put(fork)
            in_time = fork.closed.wait(FORK_TIMEOUT)
        finally:  # a signal handler may have raised
            fork.given_up = not in_time


def _keep_closed(forks: list[_PendingFork]) -> None:
    # Not on the thread that forks: a signal handler may raise there, and the locks would stay taken.
    for fork in forks:
        while not _forked.empty():  # forks for which nothing was open, or whose threads did not wait
            _forked.get()
        deadline = time.monotonic() + FORK_TIMEOUT
        for handle in list(_handles):
            if handle.lock.acquire(timeout=max(0.0, deadline - time.monotonic())):
                _closed.append(handle)
                handle.close()
        fork.closed.open()
        if not fork.given_up:  # read after draining _forked, which may have dropped this fork's signal
            with suppress(Empty):
                _forked.get(timeout=2 * FORK_TIMEOUT)
        while _closed:
            _closed.pop().lock.release()


_forking = ServiceThread("postroom-forks", _keep_closed, lambda: None)


def _after_fork_in_child() -> None:
    # The other threads are gone, so nobody would release their locks. A server that forks in C has not called
    # _before_fork.
    global _opening
    _opening = new_lock()
    for handle in list(_handles):
        if handle.lock.locked() and handle not in _closed:
            handle.abandon()
        handle.lock = new_lock()
    _closed.clear()


process_hooks.close_before_fork(_before_fork)
os.register_at_fork(
    after_in_parent=functools.partial(_forked.put, None),  # all in C, so that nothing can interrupt it
    after_in_child=_after_fork_in_child,
)
