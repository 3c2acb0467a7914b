"""Detects dead sessions. Each session registers in the database and locks a file of its own, which the kernel
unlocks the moment its process dies.

The files are in a folder beside the database. Unlike process ids, locks mean the same in every container that
shares the folder. On Linux they end only with their descriptor (see ``connection``), which a forked child closes at
once. Elsewhere they are POSIX locks, which end when the process closes *any* descriptor of the file. So a process
never opens the files of its own sessions a second time: ``_held`` has their names.

A process that is stopped or hangs keeps its lock. So there is a lease too, renewed by the session's thread while it
holds events. A lease is in seconds of ``time.monotonic``, one clock for all processes of the machine that never
jumps and stands still while the machine sleeps. A reboot sets it back, but a reboot has also unlocked every file.
"""

import fcntl
import logging
import os
import random
import secrets
import sqlite3
import time
import weakref
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from postroom.brokers.tables.claims import LEASE

from . import connection as connections
from . import sidecar_files, wake
from .schema import IN_HAND, RETURNED_STATE

CONSUMERS = "-consumers"
"""The suffix that turns the database's path into that of the lock files' folder."""

RENEW_INTERVAL = 5.0
PROBE_INTERVAL = 0.5
PROBE_SAMPLE_SIZE = 8
"""If each session probes 8 others at random, all miss a dead one once in 3,000 rounds of half a second."""

log = logging.getLogger("postroom.sqlite")


class SessionRow(Struct, frozen=True):
    """A session's row in the table ``holds``."""

    id: int
    lock: str
    socket: str | None
    lease: float


class SQLiteRegistration:
    """The lock file, socket and database row of one session. ``id`` is the row's id. It is 0 before the first
    registration, and changes after each loss."""

    def __init__(self, path: str, name: str) -> None:
        self._path = path
        self._name = name
        self._lock: Lock | None = None
        self._checked = 0.0
        self._lenient_until = 0.0
        self.socket: wake.WakeSocket | None = None
        self.id = 0

    def prepare(self) -> tuple[str, str | None]:
        """Creates the lock and the socket if they are missing, and returns the lock's name and the socket's address.
        Raises OSError if the lock cannot be created."""
        if self._lock is None or not self._lock.present():
            if self._lock is not None:
                self._lock.release()
                self._lock = None
            self._lock = Lock(self._path)
        if self.socket is None or not self.socket.present():
            earlier_trouble = ""
            if self.socket is not None:
                earlier_trouble = self.socket.trouble
                self.socket.close()
            self.socket = wake.WakeSocket(self._path)
            if self.socket.trouble and not earlier_trouble:
                log.warning(
                    "the wake-up socket cannot be opened (%s), so this worker polls for new jobs instead. They "
                    "start up to 0.5 s later, and nothing else is affected",
                    self.socket.trouble,
                )
        return self._lock.name, self.socket.address

    def enter(self, connection: sqlite3.Connection) -> int:
        """Replaces this session's row with a new one, releasing any events that it still holds. Returns the new id,
        which the caller assigns to ``id`` after the commit. Call it in a transaction, after ``prepare``."""
        if self.id:
            remove(connection, self.id, returns=0)
        session_id = connection.execute(
            "INSERT INTO holds (name, lock, socket, lease) VALUES (?, ?, ?, ?)",
            (self._name, *self.prepare(), time.monotonic() + LEASE),
        ).lastrowid
        assert session_id is not None
        return session_id

    def complete(self) -> bool:
        """Returns whether the files of the lock and the socket still exist."""
        return self._lock is not None and self._lock.present() and self.socket is not None and self.socket.present()

    def mend(self, connection: sqlite3.Connection) -> None:
        """Recreates the lock and the socket if their files were removed, and stores their names in the session's row.
        Call it in a transaction."""
        connection.execute("UPDATE holds SET lock = ?, socket = ? WHERE id = ?", (*self.prepare(), self.id))

    def be_lenient(self) -> None:
        """Ignores expired leases for the next 5 s, because other sessions may have been unable to renew them."""
        self._lenient_until = time.monotonic() + RENEW_INTERVAL

    def dead(self, connection: sqlite3.Connection, everyone: bool) -> list[SessionRow]:
        """Returns the other sessions that are dead or hang. Without ``everyone``, it probes only a sample of the
        locks, and checks leases only every 5 s."""
        select = "SELECT id, lock, socket, lease FROM holds WHERE id != ?"
        others = [SessionRow(*row) for row in connection.execute(select, (self.id,)).fetchall()]
        probed = others
        if not everyone and len(probed) > PROBE_SAMPLE_SIZE:
            probed = random.sample(probed, PROBE_SAMPLE_SIZE)
        unresponsive = [other for other in probed if not alive(self._path, other.lock)]
        now = time.monotonic()
        if now >= self._lenient_until and (everyone or now >= self._checked + RENEW_INTERVAL):
            self._checked = now
            unresponsive += [other for other in others if other.lease < now and _hangs(connection, other.id)]
        return unresponsive

    def remove(self, connection: sqlite3.Connection, other: SessionRow) -> list[int]:
        """Removes a session if it is still dead or hanging, and returns the queues of the events that this releases.
        Call it in a transaction."""
        if not alive(self._path, other.lock):
            delete_files(self._path, other)
        elif time.monotonic() < self._lenient_until or not _hangs(connection, other.id):
            return []
        return remove(connection, other.id, returns=1)

    def close(self) -> None:
        if self._lock is not None:
            self._lock.release()
            self._lock = None
        if self.socket is not None:
            self.socket.close()
            self.socket = None


def remove(connection: sqlite3.Connection, session: int, returns: int) -> list[int]:
    """Removes a session, and makes its events ready again with ``returns`` added to their count of returns.

    Returns the queues of those events. Call it in a transaction. A session that finds its row missing knows that it
    has lost its events."""
    select = f"SELECT DISTINCT queue FROM events WHERE state = {IN_HAND} AND holder = ?"  # noqa: S608
    queues = [queue for (queue,) in connection.execute(select, (session,)).fetchall()]
    if queues:
        connection.execute(
            f"UPDATE events SET state = {RETURNED_STATE}, holder = NULL, returns = returns + ?"  # noqa: S608
            f" WHERE state = {IN_HAND} AND holder = ?",
            (returns, session),
        )
    connection.execute("DELETE FROM subscriptions WHERE hold = ?", (session,))
    connection.execute("DELETE FROM holds WHERE id = ?", (session,))
    return queues


def delete_files(path: str, session: SessionRow) -> None:
    """Removes the files that a dead session has left behind."""
    if session.socket is not None:
        wake.forget(path, session.socket)
    with suppress(OSError):  # another process has removed it
        Path(f"{path}{CONSUMERS}", session.lock).unlink()


def renew_if_due(connection: sqlite3.Connection, session: int) -> None:
    """Renews the session's lease if less than half of it is left. Call it in a transaction that claims events: an
    idle session's lease has expired, so it would seem to hang as soon as it holds one."""
    lease = time.monotonic() + LEASE
    connection.execute("UPDATE holds SET lease = ? WHERE id = ? AND lease < ?", (lease, session, lease - LEASE / 2))


def _hangs(connection: sqlite3.Connection, session: int) -> bool:
    """Returns whether a session holds events and its lease has expired."""
    return bool(
        connection.execute(
            "SELECT 1 FROM holds WHERE id = ? AND lease < ?"  # noqa: S608
            f" AND EXISTS (SELECT 1 FROM events WHERE state = {IN_HAND} AND holder = holds.id)",
            (session, time.monotonic()),
        ).fetchall()
    )


class Lock:
    """A file that this process keeps locked. Raises OSError if it cannot be created."""

    def __init__(self, path: str) -> None:
        self.name = secrets.token_hex(8)
        self.path = sidecar_files.folder(path, CONSUMERS) / self.name
        self._file = os.open(self.path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
        sidecar_files.share(self.path, path)  # all who may write the database must be able to probe the lock
        if connections.locks_supported():
            connections.lock_whole(self._file)
        else:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        self._key = os.getpid(), os.fspath(self.path)
        _held[self._key] = self

    def present(self) -> bool:
        return self.path.exists()

    def release(self) -> None:
        with suppress(FileNotFoundError):
            self.path.unlink()
        self.leave()

    def leave(self) -> None:
        """Closes the file without deleting it. Another process that has it open, as the parent of a fork does, keeps
        it locked."""
        if _held.pop(self._key, None) is not None:
            os.close(self._file)


_held: weakref.WeakValueDictionary[tuple[int, str], Lock] = weakref.WeakValueDictionary()


def _after_fork_in_child() -> None:
    for lock in list(_held.values()):
        lock.leave()


os.register_at_fork(after_in_child=_after_fork_in_child)


def alive(path: str, lock: str) -> bool:
    """Returns whether the lock's process is alive. If that is unknown, returns True, and the lease decides."""
    file = os.fspath(Path(f"{path}{CONSUMERS}", lock))
    if (os.getpid(), file) in _held:
        return True
    try:
        descriptor = os.open(file, os.O_RDWR)
    except FileNotFoundError:
        return False
    except OSError:
        return True
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return True
    else:
        return False
    finally:
        os.close(descriptor)
