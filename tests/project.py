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
verdict.backoff = lambda failures, first, chance, its=verdict.backoff: its(failures, first, 1.0)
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
    """``shop``: a queue with a worker, and one without. ``invites`` and ``idle`` are their names. ``prelude`` is
    code that runs before each command that ``start`` starts."""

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

    def command(self, *words: str, stdin: str = "") -> "Result":
        """``postroom WORDS``, off a terminal."""
        done = forked.run(["-m", "postroom", *words], self.folder, self.environment, stdin)
        return Result(done.returncode, done.stdout, done.stderr)

    def ok(self, *words: str, stdin: str = "") -> str:
        """``command``, which must succeed: its output."""
        result = self.command(*words, stdin=stdin)
        assert result.status == 0, result
        assert result.err == ""
        return result.out

    def on_terminal(self, *words: str, typed: str = "") -> "Result":
        """``command`` on a terminal; what it prints there is in ``out``."""
        screen, terminal = pty.openpty()
        with os.fdopen(terminal, "r+b", 0) as streams:
            process = Process(["-m", "postroom", *words], self.folder, self.environment, [streams] * 3)
        os.write(screen, typed.encode())
        shown = b""
        while True:
            try:
                data = os.read(screen, 65536)
            except OSError:  # Linux tells the end of a terminal so
                break
            if not data:
                break
            shown += data
        os.close(screen)
        return Result(process.wait(TIMEOUT), shown.decode().replace("\r\n", "\n"), "")

    def start(self, *words: str) -> Process:
        """A command that goes on."""
        program = ["-c", self.prelude + MAIN] if self.prelude else ["-m", "postroom"]
        return forked.start([*program, *words], self.folder, self.environment)

    def retry_after_an_hour(self) -> None:
        """Makes the failed events of ``invites`` wait for an hour. With its jitter, a backoff can end at any time."""
        queues = self.folder / "shop" / "queues.py"
        queues.write_text(queues.read_text().replace("max_attempts=1", "backoff=3600"))
        self.prelude += WITHOUT_JITTER

    def figures(self, queue: str) -> dict[str, Any]:
        """What ``queues --json`` tells of one queue."""
        listing = json.loads(self.ok("queues", queue, "--json"))
        figures: dict[str, Any] = listing["queues"][0]
        return figures

    def look(self, queue: str) -> Figures:
        """The same from the broker itself, for who waits: a command starts a Python for each look."""
        broker = connect(self.broker)
        try:
            return broker.figures(queue)
        finally:
            broker.close()

    def empty(self, queue: str) -> bool:
        """No event waits or is in hand, as far as the broker tells what is in hand."""
        figures = self.look(queue)
        return not (figures.ready or figures.in_hand)

    def consume_until(self, true: Callable[[], bool], *options: str) -> "Result":
        """Runs ``process_queue`` until something is so, then stops it as a supervisor does."""
        process = self.start("process_queue", "--queue", self.invites, *options)
        try:
            eventually(true, process)
            process.terminate()
            out, err = process.communicate(timeout=TIMEOUT)
        finally:
            process.kill()
        return Result(process.returncode, out, err)

    def bury(self, *teams: int) -> None:
        """Dead letters, one for each team (13 or 14), made as they are made: by a worker that fails."""
        lines = "".join(
            json.dumps({"email": f"{n}@example.com", "team": team}) + "\n" for n, team in enumerate(teams)
        )
        self.ok("publish", self.invites, stdin=lines)
        before = self.look(self.invites).dead
        self.consume_until(lambda: self.look(self.invites).dead == before + len(teams))


class Result:
    """How a command ended and what it printed."""

    def __init__(self, status: int, out: str, err: str) -> None:
        self.status, self.out, self.err = status, out, err

    def __repr__(self) -> str:
        return f"status {self.status}\n--- out\n{self.out}\n--- err\n{self.err}"


def eventually(true: Callable[[], bool], process: Process) -> None:
    """Waits until something is so, as long as the process lives."""

    def so() -> bool:
        if true():
            return True
        assert process.poll() is None, process.communicate()
        return False

    waiting.eventually(so)
