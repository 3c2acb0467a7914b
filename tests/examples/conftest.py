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
    """`run.py`, started with its temporary folder under ``tmp``."""

    def __init__(self, tmp: Path, *options: str, until: str = "", **environment: str) -> None:
        """Returns when it says that it has started, or when a file named ``until``… is in ``tmp``."""
        strange = ("CHAT_", "DJANGO_", "POSTROOM_", "PYTEST_")
        env = {name: value for name, value in os.environ.items() if not name.startswith(strange)}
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
            eventually(lambda: self.process.poll() is not None or self._is_there(until), timeout=STARTUP_TIMEOUT)
        except BaseException:
            self.end()
            raise

    def _is_there(self, until: str) -> bool:
        return any(self.tmp.glob(f"{until}*")) if until else "Ctrl-C" in self.said()

    def said(self) -> str:
        return self.log.read_text()

    @property
    def url(self) -> str:
        match = re.search(r"The chat is at (\S+)", self.said())
        assert match is not None, self.said()
        return match[1]

    def end(self) -> None:
        """Stops it, and prints what it has said."""
        if self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(TIMEOUT)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        print(self.said())

    def files(self) -> list[Path]:
        """Returns its temporary files. The folder for sockets stays, because all programs of a user share it."""
        return [each for each in self.tmp.iterdir() if each.name != f"postroom-{os.getuid()}"]

    def processes(self) -> dict[int, str]:
        """All processes of this run, by what their environment says."""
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
    runs: list[Run] = []

    def start(*options: str, until: str = "", **environment: str) -> Run:
        tmp = tmp_path / "tmp"
        tmp.mkdir(exist_ok=True)
        runs.append(Run(tmp, *options, until=until, **environment))
        return runs[-1]

    yield start
    for run in runs:
        run.end()
