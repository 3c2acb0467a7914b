"""Unix datagrams between the processes that use a database.

A publisher sends one to wake the sessions that wait for a queue. Losing it is harmless, because sessions also poll.
Questions and their answers are datagrams too (``questions``).

The sockets are in a folder beside the database, because processes that share the database may each have their own
/tmp, as in containers. They may also see that folder at different paths, so they find a socket by its name alone, the
last part of its address.

The whole address is a path in the user's private folder in /tmp. The socket is there if the database's file system
does not support sockets."""

import contextlib
import errno
import functools
import os
import random
import secrets
import socket
import sqlite3
import stat
from collections.abc import Callable, Sequence
from pathlib import Path
lazy import tempfile

from . import sidecar_files

SOCKETS = "-sockets"
"""The suffix that turns the database's path into that of the sockets' folder."""
MAX_FOLDER_LENGTH = 60  # bytes; macOS allows 104 for the whole path
MAX_WAKE_SIZE = 512
BUFFER_SIZE = 1 << 18
"""The bytes of each of a socket's buffers. By default, macOS sends at most 2 KB in a datagram, and holds 4 KB."""
ASKING = b"?"
"""The prefix of a datagram that carries a question."""
NO_ROOM = (errno.EAGAIN, errno.ENOBUFS)
"""The errors with which Linux and macOS refuse a datagram while the receiver's buffer is full."""
ANYTHING = 0
"""Sent instead of a queue's id, to make a session check for all changes."""


def new_address() -> str:
    name = secrets.token_hex(6)
    try:
        return os.fspath(_private_folder() / name)
    except OSError:
        return name


class WakeSocket:
    """A socket at which other processes reach this one, at ``address``. If it cannot be bound, ``address`` is None
    and ``trouble`` has the reason; a session then relies on polling."""

    def __init__(self, database: str, address: str = "") -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.setblocking(False)
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            with contextlib.suppress(OSError):  # the default is enough to be woken
                self.socket.setsockopt(socket.SOL_SOCKET, option, BUFFER_SIZE)
        self.address: str | None = None
        self.trouble = ""
        self._database = database
        self._file = Path()
        address = address or new_address()
        name = address.rpartition("/")[2]
        try:
            try:
                self._bind(sidecar_files.folder(database, SOCKETS), name)
            except OSError:
                self._bind(_private_folder(), name)
            else:
                sidecar_files.share(self._file, database)
            self.address = address
        except OSError as error:
            self.trouble = str(error)

    def _bind(self, folder: Path, name: str) -> None:
        _with_short_name(os.fspath(folder), _sweep)
        _with_short_name(os.fspath(folder), lambda short: self.socket.bind(f"{short}/{name}"))
        self._file = folder / name

    def receive(self) -> tuple[set[int], list[bytes]]:
        """Reads all pending datagrams. Returns the ids of the queues to check, and the encoded questions."""
        queues: set[int] = set()
        questions: list[bytes] = []
        with contextlib.suppress(BlockingIOError):
            while True:
                data = self.socket.recv(MAX_WAKE_SIZE)
                if data.startswith(ASKING):
                    questions.append(data.removeprefix(ASKING))
                else:
                    queues.add(int(data) if data.isdigit() else ANYTHING)
        return queues, questions

    def send(self, data: bytes, address: str) -> None:
        """Sends a datagram to another socket. Raises OSError if it cannot arrive."""
        _send(self.socket, data, self._database, address)

    def present(self) -> bool:
        """Returns whether the socket's file still exists. Programs that clean temporary folders may remove it."""
        return self.address is not None and self._file.exists()

    def close(self) -> None:
        self.socket.close()
        if self.address is not None:
            forget(self._database, self.address)


def waiting(connection: sqlite3.Connection, queue: int) -> list[str]:
    """Returns the socket addresses of the sessions that wait for events of this queue."""
    return subscribed(connection, queue, "AND waiting = 1")


def subscribed(connection: sqlite3.Connection, queue: int, which: str = "") -> list[str]:
    """Returns the socket addresses of the queue's subscribers. ``which`` is an additional SQL condition."""
    # In one row, because fetching each row releases the GIL.
    ((paths,),) = connection.execute(
        "SELECT group_concat(socket, char(10)) FROM subscriptions JOIN holds ON holds.id = subscriptions.hold"  # noqa: S608
        f" WHERE queue = ? {which}",
        (queue,),
    ).fetchall()
    return str(paths).split("\n") if paths else []


def notify(database: str, sockets: Sequence[str], queue: int, enough: int) -> None:
    """Sends the queue's id, or ``ANYTHING``, to these sockets until ``enough`` sessions are woken. Skips dead ones.
    The order is random, so that the sessions share the work."""
    data = str(queue).encode()
    addresses = random.sample(sockets, len(sockets)) if len(sockets) > 1 else sockets
    for address in addresses:
        try:
            _send(_sender(os.getpid()), data, database, address)
        except OSError as error:
            if error.errno not in NO_ROOM:
                continue  # dead
            # Its buffer is full, so it has been woken and will look.
        enough -= 1
        if enough <= 0:
            return


def _send(sender: socket.socket, data: bytes, database: str, address: str) -> None:
    folder, _, name = address.rpartition("/")
    try:
        _with_short_name(f"{database}{SOCKETS}", lambda short: sender.sendto(data, f"{short}/{name}"))
    except FileNotFoundError:
        if folder != os.fspath(_private_folder()):
            raise
        sender.sendto(data, address)


def forget(database: str, address: str) -> None:
    """Removes the socket that a session has left behind."""
    folder, _, name = address.rpartition("/")
    with contextlib.suppress(OSError):  # gone already
        Path(f"{database}{SOCKETS}", name).unlink(missing_ok=True)
        if folder == os.fspath(_private_folder()):
            Path(address).unlink(missing_ok=True)


def _with_short_name(folder: str, act: Callable[[str], object]) -> None:
    """Calls ``act`` with a name of this folder that fits into the address of a socket. Raises OSError."""
    if len(os.fsencode(folder)) <= MAX_FOLDER_LENGTH:
        act(folder)
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        act(f"/proc/self/fd/{descriptor}")  # macOS has no such thing
    finally:
        os.close(descriptor)


def _private_folder() -> Path:
    """Returns the user's private folder for sockets, which has a short path, creating it if necessary. Raises OSError
    if it is not private."""
    base = Path(tempfile.gettempdir())
    if len(os.fsencode(base)) > MAX_FOLDER_LENGTH:
        base = Path("/tmp")  # noqa: S108 - the folder beneath is private
    folder = base / f"postroom-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    status = folder.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise PermissionError(f"{folder} must be a folder that belongs to this user alone (mode 0700)")
    return folder


def _sweep(folder: str) -> None:
    """Removes the sockets in ``folder`` on which nobody listens, and broken links. Killed processes leave them
    behind, and their databases may never be opened again."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        probe.setblocking(False)
        for path in Path(folder).iterdir():
            try:
                probe.connect(os.fspath(path))
            except ConnectionRefusedError, FileNotFoundError:  # nobody listens, or a link leads nowhere
                path.unlink(missing_ok=True)
            except OSError:  # not one of Postroom's sockets
                continue


@functools.cache
def _sender(_process: int) -> socket.socket:
    """Returns the socket for sending. It is cached by process id, so a forked child gets its own."""
    sender = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    sender.setblocking(False)
    return sender
