"""The common part of private database servers, and a database in one of them. See postgres.py and mariadb.py."""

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

# Reads until its standard input closes, which it does when the process that holds the other end is gone. The gentler
# signal first: PostgreSQL then removes its shared memory.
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
    """An empty database of a test's own."""

    kind: str  # "sqlite", "postgres" or "mariadb"
    django: dict[str, Any]  # an entry of Django's DATABASES; as JSON too
    connect: Callable[[], Any]  # a new DB-API connection, of sqlite3 or what drivers.py says, with its defaults
    url: str  # for SQLAlchemy's create_engine


def sqlite_database(path: Path) -> Database:
    """The one in this file, which need not exist."""
    django = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": str(path),
        "TEST": {"NAME": str(path.with_name(f"test-{path.name}"))},
        "OPTIONS": {"timeout": 20, "init_command": "PRAGMA journal_mode=wal"},
    }
    return Database("sqlite", django, partial(sqlite3.connect, path, timeout=20), f"sqlite:///{path}")


class DatabaseServer:
    """One server. It is not started until ``start``; its port is fixed from the beginning.

    ``fsync``: that a commit is on disk when it returns, which tests without crashes of the machine need not wait for.
    ``kill`` loses nothing either way: the system has what the server wrote.
    """

    kind = ""
    _stop = signal.SIGTERM  # ends it in order, without waiting for those who are connected
    _quit = signal.SIGKILL  # ends it at once, and leaves nothing outside its folder

    def __init__(self, fsync: bool = False) -> None:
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
                # Once more where it ended at once: what it left at a SIGKILL is not always gone by then.
                self._server = self._spawn(self._command())
                (self.folder / "pid").write_text(str(self._server.pid))
            if self._accepts():
                return
            if time.monotonic() > deadline:
                self.kill()
                raise RuntimeError(f"{self.kind} did not start:\n{self.log()[-3000:]}")
            time.sleep(0.05)

    def stop(self, timeout: float = TIMEOUT) -> None:
        """Stops the server in order, whoever is connected; the data stays."""
        if self._server is None:
            return
        self._server.send_signal(self._stop)
        try:
            self._server.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
        self._server = None

    def kill(self) -> None:
        """SIGKILL to the server and its children: no goodbye. What was committed stays."""
        if self._server is None:
            return
        # Stopped first, so that it makes no children meanwhile. They lead process groups of their own.
        self._server.send_signal(signal.SIGSTOP)
        for child in _children(self._server.pid):
            _kill(child)
        self._server.kill()
        self._server.wait()
        self._server = None

    def restart(self) -> None:
        """``stop``, ``start``."""
        self.stop()
        self.start()

    def destroy(self) -> None:
        """Ends the server and removes its folder. The object is of no use afterwards."""
        if self._server is not None:
            self._server.send_signal(self._quit)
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
        """What the server has said, over all its runs."""
        return (self.folder / "output").read_text(errors="replace")

    def create(self, name: str) -> Database:
        """Makes an empty database of this name."""
        raise NotImplementedError

    def drop(self, name: str) -> None:
        """Removes it, whoever is connected."""
        raise NotImplementedError

    def _initialise(self) -> None:
        """Makes the server's data, in ``folder``."""
        raise NotImplementedError

    def _command(self) -> list[str]:
        """What starts the server, as this process."""
        raise NotImplementedError

    def _accepts(self) -> bool:
        """Whether it can be used."""
        raise NotImplementedError

    def _user(self) -> str | None:
        """As whom the server runs, where not as we do."""
        return None

    def _spawn(self, command: list[str]) -> "subprocess.Popen[bytes]":
        with (self.folder / "output").open("ab") as output:
            return subprocess.Popen(
                command,
                cwd=self.folder,
                # In one that they share, a MariaDB that starts deletes what those beside it need.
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
        """Runs a program to its end."""
        if self._spawn(command).wait(STARTUP_TIMEOUT) != 0:
            raise RuntimeError(f"{command[0]} failed:\n{self.log()[-3000:]}")


def _children(pid: int) -> list[int]:
    """The process ids of its children, where the system tells them."""
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:
        return []


def _kill(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
