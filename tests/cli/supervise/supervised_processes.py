"""Starts a supervisor, and watches its processes."""

import re
import subprocess
import sys
import time
from pathlib import Path

from testbed.waiting import TIMEOUT
from tests.project import Project

SETTINGS = """
from postroom import configure
configure(programs={programs!r}, base_dir={folder!r})
"""


class SupervisorProcess:
    """A running ``postroom run`` whose output is captured."""

    launcher: tuple[str, ...] = ()

    def __init__(self, project: Project, *flags: str, **programs: list[str]) -> None:
        settings = SETTINGS.format(programs=programs, folder=str(project.folder))
        (project.folder / "shop" / "__init__.py").write_text(settings)
        self._output = project.folder / "output"
        with self._output.open("wb") as output:
            self.process = subprocess.Popen(
                [*self.launcher, sys.executable, "-m", "postroom", "run", *flags],
                cwd=project.folder,
                env=project.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def printed(self) -> str:
        return self._output.read_text(errors="replace")

    def until(self, pattern: str, seconds: float = TIMEOUT) -> re.Match[str]:
        """Waits until the output matches the regular expression, and returns the match."""
        deadline = time.monotonic() + seconds
        while (match := re.search(pattern, self.printed(), re.MULTILINE)) is None:
            assert time.monotonic() < deadline, f"no {pattern!r} in\n{self.printed()}"
            time.sleep(0.02)
        return match

    def end(self) -> int:
        """Sends SIGTERM, and returns the exit status."""
        self.process.terminate()
        return self.process.wait(TIMEOUT)


def has_exited(pid: int) -> bool:
    """Returns whether the process has exited. A zombie counts as exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def wait_for_exit(pids: list[int]) -> bool:
    """Waits for all these processes to exit, and returns whether they did so before the timeout."""
    deadline = time.monotonic() + TIMEOUT
    while not all(has_exited(pid) for pid in pids):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


def descendants(pid: int) -> list[int]:
    try:
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:
        return []
    return [int(child) for child in children] + [
        descendant for child in children for descendant in descendants(int(child))
    ]
