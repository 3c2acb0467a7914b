"""The base class of the private database servers, such as those in postgres.py and mariadb.py."""

import contextlib
import os
import shutil
import signal
import sqlite3
import subprocess
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from msgspec import Struct

from testbed.rabbit import free_ports
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT

# The watchdog's standard input closes when the test process exits. It then sends SIGQUIT before SIGKILL, so that
# PostgreSQL can remove its shared memory.
WATCHDOG = """
trap '' INT TERM HUP
cat >/dev/null
pid=$(cat "$1/pid")
if [ -n "$pid" ]; then
    kill -QUIT "$pid"
    sleep 0.5
    kill -9 "$pid"
    sleep 0.2
fi
rm -rf "$1"
"""


class Database(Struct):
    """The connection details of a database that was created for one test."""

    kind: str  # "sqlite", "postgres" or "mariadb"
    django: dict[str, Any]  # an entry of Django's DATABASES, which can be serialised as JSON
    connect: Callable[[], Any]  # opens a DB-API connection with the driver's defaults
    url: str  # for SQLAlchemy's create_engine


def sqlite_database(path: Path) -> Database:
    """Returns the SQLite database at this path. The file need not exist."""
    django = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": str(path),
        "TEST": {"NAME": str(path.with_name(f"test-{path.name}"))},
        "OPTIONS": {"timeout": 20, "init_command": "PRAGMA journal_mode=wal"},
    }
    return Database("sqlite", django, partial(sqlite3.connect, path, timeout=20), f"sqlite:///{path}")


class DatabaseServer:
    """A server with a temporary folder and a fixed port. Call ``start``, or use it as a context manager.

    With ``fsync``, each commit waits for the disk. Commits survive ``kill`` even without it, because they are in the
    operating system's cache."""

    kind = ""
    _stop_signal = signal.SIGTERM  # shuts down cleanly, without waiting for clients
    _quit_signal = signal.SIGKILL  # exits at once, and leaves nothing outside the folder

    def __init__(self, *, fsync: bool = False) -> None:
        (self.port,) = free_ports(1)
        self.folder = Path(tempfile.mkdtemp(prefix=f"postroom-{self.kind}-"))
        self._fsync = fsync
        self._server: subprocess.Popen[bytes] | None = None
        (self.folder / "pid").write_text("")
        self._watchdog = subprocess.Popen(
            ["sh", "-c", WATCHDOG, "watchdog", str(self.folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._initialise()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.destroy()

    @property
    def running(self) -> bool:
        """Whether it was started, and not stopped or killed since."""
        return self._server is not None

    def start(self, timeout: float = STARTUP_TIMEOUT) -> None:
        """Starts the server, with the data of its last run, and waits until it can be used."""
        assert self._server is None, "already started"
        deadline = time.monotonic() + timeout
        while True:
            if self._server is None or self._server.poll() is not None:
                # The server may exit at once if a killed run still holds its resources, so try again.
                self._server = self._spawn(self._command())
                (self.folder / "pid").write_text(str(self._server.pid))
            if self._is_ready():
                return
            if time.monotonic() > deadline:
                self.kill()
                raise RuntimeError(f"{self.kind} did not start:\n{self.log()[-3000:]}")
            time.sleep(0.05)

    def stop(self, timeout: float = TIMEOUT) -> None:
        """Shuts the server down cleanly, even if clients are connected, and keeps its data."""
        if self._server is None:
            return
        self._server.send_signal(self._stop_signal)
        try:
            self._server.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
        self._server = None

    def kill(self) -> None:
        """Sends SIGKILL to the server and its children. Committed data survives."""
        if self._server is None:
            return
        # Each child has its own process group. Suspend the server so that it forks no more of them.
        self._server.send_signal(signal.SIGSTOP)
        for child in _children(self._server.pid):
            _kill(child)
        self._server.kill()
        self._server.wait()
        self._server = None

    def restart(self) -> None:
        """Shuts the server down cleanly and starts it again."""
        self.stop()
        self.start()

    def destroy(self) -> None:
        """Stops the server and removes its folder. It cannot be started again."""
        if self._server is not None:
            self._server.send_signal(self._quit_signal)
            try:
                self._server.wait(TIMEOUT)
            except subprocess.TimeoutExpired:
                self.kill()
        (self.folder / "pid").write_text("")
        shutil.rmtree(self.folder, ignore_errors=True)
        assert self._watchdog.stdin is not None
        self._watchdog.stdin.close()
        self._watchdog.wait()

    def log(self) -> str:
        """Returns the output of all the server's runs."""
        return (self.folder / "output").read_text(errors="replace")

    def create(self, name: str) -> Database:
        """Creates and returns an empty database."""
        raise NotImplementedError

    def drop(self, name: str) -> None:
        """Drops a database, even if clients are connected to it."""
        raise NotImplementedError

    def _initialise(self) -> None:
        """Creates the server's initial files in ``folder``."""
        raise NotImplementedError

    def _command(self) -> list[str]:
        """Returns the command that runs the server in the foreground."""
        raise NotImplementedError

    def _is_ready(self) -> bool:
        """Returns whether the server accepts connections."""
        raise NotImplementedError

    def _user(self) -> str | None:
        """Returns the system user that runs the server, or None for the current user."""
        return None

    def _spawn(self, command: list[str]) -> subprocess.Popen[bytes]:
        with (self.folder / "output").open("ab") as output:
            return subprocess.Popen(
                command,
                cwd=self.folder,
                # TMPDIR is private, because a starting MariaDB deletes the temporary files of other servers.
                env={
                    "PATH": "/usr/bin:/bin:/usr/sbin",
                    "LC_ALL": "C",
                    "HOME": str(self.folder),
                    "TMPDIR": str(self.folder),
                },
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                user=self._user(),
                extra_groups=None if self._user() is None else [],
            )

    def _run(self, command: list[str]) -> None:
        """Runs a command, and raises RuntimeError if it fails."""
        if self._spawn(command).wait(STARTUP_TIMEOUT) != 0:
            raise RuntimeError(f"{command[0]} failed:\n{self.log()[-3000:]}")


def _children(pid: int) -> list[int]:
    """Returns the ids of a process's children, or an empty list if /proc does not have them."""
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:
        return []


def _kill(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
