"""Runs commands in a copy of the tests' Django project."""

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from postroom.brokers.connect import connect
from testbed.waiting import TIMEOUT
from tests import forked

PROJECT = Path(__file__).parent / "project"
NOTHING: Mapping[str, str] = {}
CommandResult = subprocess.CompletedProcess[str]


class Site:
    """The project, with data of its own."""

    def __init__(self, data: Path) -> None:
        self.data = data
        self.env = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("DJANGO_", "POSTROOM_")) or name == "POSTROOM_TEST_DRIVERS"
        }
        self.env |= {"PROJECT_DATA": str(data), "HOME": str(data), "PYTHONDONTWRITEBYTECODE": "1"}

    def python(
        self, *words: str, cwd: Path = PROJECT, env: Mapping[str, str] = NOTHING, lines: str = ""
    ) -> CommandResult:
        """Runs Python to its end, with ``lines`` to read."""
        return forked.run(words, cwd, self.env | dict(env), lines, 2 * TIMEOUT)

    def manage(self, *words: str, lines: str = "") -> str:
        """Runs ``manage.py``, which must succeed, from a folder that is not the project's."""
        result = self.python(str(PROJECT / "manage.py"), *words, cwd=self.data, lines=lines)
        assert result.returncode == 0, result.stderr
        return result.stdout

    @contextlib.contextmanager
    def running(self, *command: str, cwd: Path) -> "Iterator[subprocess.Popen[str]]":
        """A process that is told to stop at the end, and must with status 0."""
        with (self.data / "log").open("a+") as log:
            process = subprocess.Popen(command, cwd=cwd, env=self.env, stdout=log, stderr=log, text=True)
            try:
                yield process
                process.send_signal(signal.SIGTERM)
                assert process.wait(TIMEOUT) == 0, (self.data / "log").read_text()
            except BaseException:
                sys.stderr.write((self.data / "log").read_text())
                raise
            finally:
                process.kill()
                process.wait()

    def guests(self) -> list[tuple[str, bool]]:
        """Who is in the database: address, greeted."""
        with contextlib.closing(sqlite3.connect(self.data / "default.db", timeout=20)) as database:
            rows = database.execute("SELECT email, greeted FROM guests_guest ORDER BY email").fetchall()
        return [(email, bool(greeted)) for email, greeted in rows]

    def ready(self, queue: str) -> int:
        """How many events wait."""
        return connect(f"sqlite:///{self.data}/postroom.db").figures(queue).ready
