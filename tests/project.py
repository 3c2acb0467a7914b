"""A small application in its own folder, and Postroom's commands as a user runs them there."""

import json
import os
import pty
from collections.abc import Callable
from pathlib import Path
from typing import Any

from postroom.base.wire.message import new_id
from postroom.brokers.connect import connect
from postroom.brokers.interface.inspection import Figures
from testbed import waiting
from testbed.waiting import CHILD_ENVIRONMENT, TIMEOUT
from tests import forked
from tests.forked import Process

QUEUES = """
from dataclasses import dataclass
from postroom import Queue

@dataclass
class Invite:
    email: str
    team: int

invites = Queue("{invites}", Invite, max_attempts=1)
idle = Queue("{idle}")
"""

WORKERS = """
from postroom import assign_queue
from .queues import Invite, invites

@assign_queue(invites)
def send(event: Invite) -> None:
    if event.team == 13:
        raise ValueError("no team \\x1b[31m13")
    if event.team == 14:
        raise KeyError("fourteen")
"""

WITHOUT_JITTER = """
from postroom.base.policy import verdict
backoff = verdict.backoff
verdict.backoff = lambda failures, first, chance, *ceiling: backoff(failures, first, 1.0, *ceiling)
"""

PATIENT_FLUSH = f"""
from postroom.core.consumer.recording import log
log.FLUSH_TIMEOUT = {TIMEOUT / 2}
"""
"""A consumer that stops waits for its last write to the history, also on a busy machine."""

MAIN = """
from postroom.__main__ import main
raise SystemExit(main())
"""


class Project:
    """The application ``shop``, in a temporary folder.

    ``invites`` is the name of a queue with a worker, and ``idle`` is the name of a queue without one. ``prelude``
    is Python code that ``start`` runs before each command.
    """

    def __init__(self, folder: Path, broker: str) -> None:
        self.folder = folder
        self.broker = broker
        self.prelude = ""
        suffix = new_id()[-8:].lower()
        self.invites, self.idle = f"invites-{suffix}", f"idle-{suffix}"
        package = folder / "shop"
        package.mkdir()
        (package / "__init__.py").write_text("")
        (package / "queues.py").write_text(QUEUES.format(invites=self.invites, idle=self.idle))
        (package / "workers.py").write_text(WORKERS)
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("POSTROOM_")},
            **CHILD_ENVIRONMENT,
            "POSTROOM_APP": "shop",
            "POSTROOM_BROKER": broker,
            "COLUMNS": "100",
        }

    def command(self, *arguments: str, stdin: str = "") -> Result:
        """Runs ``postroom ARGUMENTS`` without a terminal, and returns its result."""
        completed_process = forked.run(["-m", "postroom", *arguments], self.folder, self.environment, stdin)
        return Result(completed_process.returncode, completed_process.stdout, completed_process.stderr)

    def ok(self, *arguments: str, stdin: str = "") -> str:
        """Runs a command, asserts that it succeeds with an empty stderr, and returns its stdout."""
        result = self.command(*arguments, stdin=stdin)
        assert result.status == 0, result
        assert result.err == "", result.err
        return result.out

    def on_terminal(self, *arguments: str, typed: str = "") -> Result:
        """Runs a command on a pseudo-terminal, with ``typed`` as its input. All its output is in ``Result.out``."""
        screen, terminal = pty.openpty()
        with os.fdopen(terminal, "r+b", 0) as streams:
            process = Process(["-m", "postroom", *arguments], self.folder, self.environment, [streams] * 3)
        os.write(screen, typed.encode())
        output = b""
        while True:
            try:
                data = os.read(screen, 65536)
            except OSError:  # Linux raises EIO once the terminal is closed
                break
            if not data:
                break
            output += data
        os.close(screen)
        return Result(process.wait(TIMEOUT), output.decode().replace("\r\n", "\n"), "")

    def start(self, *arguments: str) -> Process:
        """Starts a command in the background, and returns its process."""
        program = ["-c", self.prelude + MAIN] if self.prelude else ["-m", "postroom"]
        return forked.start([*program, *arguments], self.folder, self.environment)

    def retry_after_an_hour(self) -> None:
        """Makes the failed events of ``invites`` wait for an hour. With its jitter, a backoff can end at any time."""
        queues = self.folder / "shop" / "queues.py"
        queues.write_text(queues.read_text().replace("max_attempts=1", "backoff=3600"))
        self.prelude += WITHOUT_JITTER

    def figures(self, queue: str) -> dict[str, Any]:
        """Returns the queue's entry in the output of ``postroom queues --json``."""
        listing = json.loads(self.ok("queues", queue, "--json"))
        figures: dict[str, Any] = listing["queues"][0]
        return figures

    def broker_figures(self, queue: str) -> Figures:
        """Returns the queue's figures from the broker. This starts no process, so it suits polling."""
        broker = connect(self.broker)
        try:
            return broker.figures(queue)
        finally:
            broker.close()

    def empty(self, queue: str) -> bool:
        """Returns whether the broker reports no event that is ready or in hand."""
        figures = self.broker_figures(queue)
        return not (figures.ready or figures.in_hand)

    def consume_until(self, condition: Callable[[], bool], *options: str) -> Result:
        """Runs ``process_queue`` until ``condition()`` is true, then stops it with SIGTERM."""
        process = self.start("process_queue", "--queue", self.invites, *options)
        try:
            eventually(condition, process)
            process.terminate()
            out, err = process.communicate(timeout=TIMEOUT)
        finally:
            process.kill()
        return Result(process.returncode, out, err)

    def bury(self, *teams: int) -> None:
        """Creates a dead letter for each team by running the worker, which fails for the teams 13 and 14."""
        lines = "".join(
            json.dumps({"email": f"{number}@example.com", "team": team}) + "\n" for number, team in enumerate(teams)
        )
        self.ok("publish", self.invites, stdin=lines)
        dead_count = self.broker_figures(self.invites).dead
        self.consume_until(lambda: self.broker_figures(self.invites).dead == dead_count + len(teams))


class Result:
    """The exit status, stdout and stderr of a command."""

    def __init__(self, status: int, out: str, err: str) -> None:
        self.status, self.out, self.err = status, out, err

    def __repr__(self) -> str:
        return f"status {self.status}\n--- out\n{self.out}\n--- err\n{self.err}"


def eventually(condition: Callable[[], bool], process: Process) -> None:
    """Polls until ``condition()`` is true. Fails with the output of the process if that exits first."""

    def check_condition() -> bool:
        if condition():
            return True
        assert process.poll() is None, process.communicate()
        return False

    waiting.eventually(check_condition)
