"""Classifies SQLite's errors, and turns them into messages with the file's name and a remedy."""

import errno
import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from postroom.base.system.files import is_absent
from postroom.base.text.shell import shell_command
from postroom.brokers import mounts
from postroom.errors import BrokerError

_REFUSED_CODES = (sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY)
_PERMANENT_CODES = (sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CORRUPT, *_REFUSED_CODES)
_SIDECAR_SUFFIXES = ("-wal", "-shm", "-consumers", "-sockets", "-history")


def kind(error: Exception) -> int:
    """Returns SQLite's primary result code, such as ``sqlite3.SQLITE_BUSY``, or 0 for an error without one."""
    code = getattr(error, "sqlite_errorcode", 0)
    return int(code) & 0xFF


def busy(error: Exception) -> bool:
    """Returns whether another connection has the file locked, so that a retry may succeed."""
    return kind(error) in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_PROTOCOL)


def is_permanent(error: Exception) -> bool:
    """Returns whether the error is permanent, so that retrying is pointless."""
    return kind(error) in _PERMANENT_CODES


def explain(error: Exception, path: str) -> str:
    """Returns a message that explains an error of the file at ``path``, with a remedy."""
    if isinstance(error, BrokerError):
        return str(error)
    if _too_many_open(error):
        return f"{path} cannot be opened, as this process has too many files open: raise the limit (ulimit -n)"
    if _is_mounted_read_only(error, path):
        return f"{path} cannot be written, because its file system is mounted read-only: mount it with write access"
    file = Path(path)
    if file.is_dir():
        # Docker makes a folder if the file to be mounted does not exist.
        return mounts.find_location_problem(path) or f"{path} is a folder: the broker's URL must name a file"
    if is_absent(file.parent) or file.parent.is_file():
        return f"the folder {file.parent} does not exist: create it, or correct the broker's URL"
    if advice := explain_unshared_files(error, path):
        return advice
    code = sqlite3.SQLITE_CANTOPEN if isinstance(error, PermissionError) else kind(error)
    match code:
        case sqlite3.SQLITE_FULL:
            return f"the disk that holds {path} is full: make room"
        case sqlite3.SQLITE_BUSY | sqlite3.SQLITE_LOCKED | sqlite3.SQLITE_PROTOCOL:
            return f"{path} is locked by another program: find out which (lsof {path}) and let it finish"
        case sqlite3.SQLITE_READONLY | sqlite3.SQLITE_PERM | sqlite3.SQLITE_AUTH:
            return f"{path} cannot be written: give this user write access to the file and to its folder"
        case sqlite3.SQLITE_CANTOPEN:
            return f"{path} cannot be opened: give this user read and write access to it and to its folder"
        case sqlite3.SQLITE_NOTADB:
            return f"{path} is not a database: move the file away, or correct the broker's URL"
        case sqlite3.SQLITE_CORRUPT:
            return (
                f"{path} is damaged ({error}): stop all processes, keep a copy, then restore a backup or "
                f"rebuild it with {shell_command(t'sqlite3 {path} .recover')}"
            )
        case sqlite3.SQLITE_IOERR:
            return f"the disk that holds {path} failed ({error}): look at the system's log"
        case sqlite3.SQLITE_TOOBIG:
            return f"a job is larger than {path} can keep ({error}): make its payload smaller"
    return f"{path}: {error}"


def explain_unshared_files(error: Exception, path: str) -> str:
    """Returns a message with all files beside the database that this user may not write, and the command that repairs
    them. Returns "" if there are none, or if they do not explain the error."""
    is_refused = isinstance(error, PermissionError) or kind(error) in _REFUSED_CODES
    if not is_refused or not usable(path):
        return ""
    sidecars = [f"{path}{suffix}" for suffix in _SIDECAR_SUFFIXES]
    unshared = [file for file in sidecars if Path(file).exists() and not usable(file)]
    if not unshared:
        return ""
    return f"this user may not write {', '.join(unshared)}: run as root  {_repair_command(path, unshared)}"


def _is_mounted_read_only(error: Exception, path: str) -> bool:
    """Returns whether the cause is a read-only file system, which SQLite does not tell from missing permissions."""
    if kind(error) in _REFUSED_CODES:
        with suppress(OSError):
            return bool(os.statvfs(Path(path).parent).f_flag & os.ST_RDONLY)
    return isinstance(error, OSError) and error.errno == errno.EROFS


def _too_many_open(error: Exception) -> bool:
    """Returns whether the cause is that this process is out of file descriptors, which SQLite does not report."""
    # Try to open as many files as a connection needs: the database, its log, its index and Postroom's lock.
    opened: list[int] = []
    try:
        while kind(error) == sqlite3.SQLITE_CANTOPEN and len(opened) < 4:
            opened.append(os.open(os.devnull, os.O_RDONLY))
    except OSError as refused:
        error = refused
    for descriptor in opened:
        os.close(descriptor)
    return isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE)


def _repair_command(path: str, sidecars: list[str]) -> str:
    """Returns the shell command that gives the ``sidecars`` the ownership and the permissions of the database."""
    database = Path(path).stat()
    read_write_bits = {"u": 0o600, "g": 0o060, "o": 0o006}
    user_classes = "".join(letter for letter, bits in read_write_bits.items() if database.st_mode & bits == bits)
    return shell_command(t"chown -R --reference={path} {sidecars} && chmod -R {user_classes}+rwX {sidecars}")


def usable(file: str) -> bool:
    """Returns whether this user may read and write the file."""
    return os.access(file, os.R_OK | os.W_OK, effective_ids=os.access in os.supports_effective_ids)


@contextmanager
def as_broker_error(path: str) -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        raise BrokerError(explain(error, path)) from error
