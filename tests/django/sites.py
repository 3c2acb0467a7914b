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
    """The test project, with its databases and logs in the folder ``data``."""

    def __init__(self, data: Path) -> None:
        self.data = data
        self.env = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("DJANGO_", "POSTROOM_")) or name == "POSTROOM_TEST_DRIVERS"
        }
        self.env |= {"PROJECT_DATA": str(data), "HOME": str(data), "PYTHONDONTWRITEBYTECODE": "1"}

    def python(
        self, *arguments: str, cwd: Path = PROJECT, env: Mapping[str, str] = NOTHING, lines: str = ""
    ) -> CommandResult:
        """Runs Python with ``lines`` as its standard input, and returns the result."""
        return forked.run(arguments, cwd, self.env | dict(env), lines, 2 * TIMEOUT)

    def manage(self, *arguments: str, lines: str = "") -> str:
        """Runs ``manage.py``, which must succeed, from a folder that is not the project's."""
        result = self.python(str(PROJECT / "manage.py"), *arguments, cwd=self.data, lines=lines)
        assert result.returncode == 0, result.stderr
        return result.stdout

    @contextlib.contextmanager
    def running(self, *command: str, cwd: Path) -> Iterator[subprocess.Popen[str]]:
        """Runs a command during the block. Then it sends SIGTERM, and asserts that the exit status is 0."""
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
        """Returns the email address of each guest, and whether the guest was greeted."""
        with contextlib.closing(sqlite3.connect(self.data / "default.db", timeout=20)) as database:
            rows = database.execute("SELECT email, greeted FROM guests_guest ORDER BY email").fetchall()
        return [(email, bool(greeted)) for email, greeted in rows]

    def ready(self, queue: str) -> int:
        """Returns the number of ready events in the queue."""
        return connect(f"sqlite:///{self.data}/postroom.db").figures(queue).ready
