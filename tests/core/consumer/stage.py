"""A folder, a broker, and consumers that are started, signalled and watched."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from postroom.base.wire import headers as h
from postroom.base.wire.message import Header, Message, new_id
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.core.executor.fork import TEMPLATE_NAME
from testbed.waiting import CHILD_ENVIRONMENT, TIMEOUT, eventually
from testbed.written import whole_lines
from tests.forked import Process

ROOT = Path(__file__).resolve().parents[3]
DEFAULT_APPS = {"worker": "tests.apps.acting_jobs", "process_queue": "tests.apps.shapes"}


class Stage:
    """``folder`` is temporary; ``url`` is the broker's. ``consumer`` starts ``command``."""

    command = "process_queue"

    def __init__(self, folder: Path, url: str) -> None:
        self.folder = folder
        self.url = url
        self.broker: Broker = connect(url)
        self._processes: list[subprocess.Popen[bytes] | Process] = []
        self._logs: dict[int, Path] = {}

    def publish(self, queue: str, *payloads: Any, headers: dict[str, Header] | None = None) -> list[str]:
        """Publishes payloads as JSON, or bytes as they are. Returns their ids."""
        messages = [
            Message(new_id(), p if isinstance(p, bytes) else json.dumps(p).encode(), dict(headers or {}), time.time())
            for p in payloads
        ]
        self.broker.publish(queue, messages, 0, TIMEOUT)
        return [message.id for message in messages]

    def start(self, *arguments: str, **environment: str) -> "subprocess.Popen[bytes]":
        """``python ARGUMENTS``, which writes to a log."""
        with self._new_log().open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=ROOT,
                env=self._environment(environment),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        return self._started(process)

    def consumer(self, *flags: str, app: str | None = None, **more: Any) -> Process:
        """Starts the stage's command, for this application or the command's default one."""
        return self.fork("-m", "postroom", self.command, "--app", app or DEFAULT_APPS[self.command], *flags, **more)

    def fork(self, *arguments: str, terminal: int | None = None, **environment: str) -> Process:
        """As ``start``, for less processor time: see tests/forked.py. Its stdout may be a ``terminal``."""
        with Path(os.devnull).open() as nothing, self._new_log().open("wb") as log:
            output = log if terminal is None else os.fdopen(terminal, "wb", closefd=False)
            return self._started(Process(arguments, ROOT, self._environment(environment), (nothing, output, log)))

    def _new_log(self) -> Path:
        return self.folder / f"log-{len(self._processes)}"

    def _environment(self, more: dict[str, str]) -> dict[str, str]:
        ours = {"STAGE_FOLDER": str(self.folder), "POSTROOM_BROKER": self.url, "PYTHONPATH": f"{ROOT}/src:{ROOT}"}
        return {**os.environ, **CHILD_ENVIRONMENT, **ours, **more}

    def _started(self, process: Any) -> Any:
        self._logs[process.pid] = self._new_log()
        self._processes.append(process)
        return process

    def effects(self, what: str) -> list[dict[str, Any]]:
        """What the workers have noted under this word."""
        beginning = json.dumps({"what": what})[:-1]
        return [json.loads(line) for line in whole_lines(self.folder / "effects") if line.startswith(beginning)]

    def ns(self, what: str = "end") -> list[Any]:
        """The numbers of the events that workers noted under this word, in order."""
        return [effect["n"] for effect in self.effects(what)]

    def dead(self, queue: str) -> list[Message]:
        """The dead letters."""
        letters: list[Message] = []

        def look(letter: Message) -> SweepAction:
            letters.append(letter)
            return SweepAction.KEEP

        self.broker.sweep_dead(queue, look)
        return letters

    def reasons(self, queue: str) -> dict[str, str]:
        """Why each dead letter died, by its id."""
        return {letter.id: h.text(letter.headers, h.REASON) for letter in self.dead(queue)}

    def empty(self, queue: str) -> bool:
        """Nothing waits, is in hand or delayed."""
        figures = self.broker.figures(queue)
        return not (figures.ready or figures.in_hand or figures.delayed)

    def log(self, process: Process | None = None) -> str:
        """What one process has said, or all of them."""
        paths = [self._logs[process.pid]] if process is not None else list(self._logs.values())
        return "".join(path.read_text(errors="replace") for path in paths)

    def until(self, condition: Callable[[], Any], seconds: float = TIMEOUT) -> None:
        """Waits for the condition. Fails with all logs when it does not come."""
        eventually(condition, self._told, seconds)

    def _told(self) -> str:
        return f"the last effects:\n{self._last_effects()}\nthe logs:\n{self.log()[-8000:]}"

    def _last_effects(self) -> str:
        path = self.folder / "effects"
        return path.read_text()[-3000:] if path.exists() else ""

    def stop(self, process: Process) -> int:
        """SIGTERM; the exit status."""
        process.terminate()
        return process.wait(TIMEOUT)

    def open_gate(self, name: str = "gate") -> None:
        """Lets the workers on that wait at it."""
        (self.folder / name).touch()

    def meant_to_stumble(self, process: Process) -> None:
        """``end`` does not look at what this process has said."""
        del self._logs[process.pid]

    def end(self) -> None:
        """Kills whatever still runs. No consumer may have stumbled unnoticed."""
        for process in self._processes:
            if process.poll() is None:
                process.kill()
            process.wait()
        self.broker.close()
        log = self.log()
        assert "Exception in callback" not in log, log
        assert "exception was never retrieved" not in log, log


def children(pid: int) -> list[int]:
    """The child processes of this one, except a consumer's template."""
    return [child for child, name in _named_children(pid) if name != TEMPLATE_NAME]


def templates(pid: int) -> list[int]:
    """The processes from which this consumer forks its executors."""
    return [child for child, name in _named_children(pid) if name == TEMPLATE_NAME]


def _named_children(pid: int) -> Iterator[tuple[int, bytes]]:
    with contextlib.suppress(OSError):
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            with contextlib.suppress(OSError):
                yield int(child), Path(f"/proc/{child}/comm").read_bytes().strip()


def alive(pid: int) -> bool:
    """The process runs, and is no zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def kill(pid: int) -> None:
    """SIGKILL, to a process that may be gone."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
