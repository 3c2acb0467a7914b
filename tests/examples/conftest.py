"""The example chat, started as ``make run`` starts it."""

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually

CHAT = Path(__file__).parents[2] / "examples" / "chat"


class Run:
    """A process of the chat's ``run.py``, with ``tmp`` as its temporary folder."""

    def __init__(self, tmp: Path, *options: str, until: str = "", **environment: str) -> None:
        """Starts the chat and waits until it is ready, or until a file with the prefix ``until`` is in ``tmp``."""
        excluded_prefixes = ("CHAT_", "DJANGO_", "POSTROOM_", "PYTEST_")
        env = {name: value for name, value in os.environ.items() if not name.startswith(excluded_prefixes)}
        self.tmp = tmp
        with (tmp.parent / f"{tmp.name}.log").open("w") as log:
            self.log = Path(log.name)
            self.process = subprocess.Popen(
                [sys.executable, "-u", str(CHAT / "run.py"), *options],
                env=env | environment | {"TMPDIR": str(tmp)},
                cwd=tmp,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            eventually(lambda: self.process.poll() is not None or self._is_ready(until), timeout=STARTUP_TIMEOUT)
        except BaseException:
            self.end()
            raise

    def _is_ready(self, until: str) -> bool:
        return any(self.tmp.glob(f"{until}*")) if until else "Ctrl-C" in self.output()

    def output(self) -> str:
        return self.log.read_text()

    @property
    def url(self) -> str:
        match = re.search(r"The chat is at (\S+)", self.output())
        assert match is not None, self.output()
        return match[1]

    def end(self) -> None:
        """Stops the process and prints its output."""
        if self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(TIMEOUT)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        print(self.output())

    def files(self) -> list[Path]:
        """Returns its temporary files. The folder for sockets stays, because all programs of a user share it."""
        return [path for path in self.tmp.iterdir() if path.name != f"postroom-{os.getuid()}"]

    def processes(self) -> dict[int, str]:
        """Returns the command line of each process of this run, by process id."""
        command_by_pid = {}
        for folder in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if f"TMPDIR={self.tmp}\0".encode() in (folder / "environ").read_bytes():
                    command = (folder / "cmdline").read_bytes().replace(b"\0", b" ").decode()
                    if command:
                        command_by_pid[int(folder.name)] = command
        return command_by_pid


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Run]]:
    """Provides a function that starts the chat, and stops the chat after the test."""
    runs: list[Run] = []

    def start(*options: str, until: str = "", **environment: str) -> Run:
        tmp = tmp_path / "tmp"
        tmp.mkdir(exist_ok=True)
        runs.append(Run(tmp, *options, until=until, **environment))
        return runs[-1]

    yield start
    for run in runs:
        run.end()
