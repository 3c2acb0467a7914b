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
    """Runs consumers against the broker at ``url``, and lets a test observe them.

    The temporary ``folder`` holds their logs and their *effects*, which are the records that workers write with
    ``tests.apps.acts.note``. ``command`` is the subcommand that ``consumer`` starts.
    """

    command = "process_queue"

    def __init__(self, folder: Path, url: str) -> None:
        self.folder = folder
        self.url = url
        self.broker: Broker = connect(url)
        self._processes: list[subprocess.Popen[bytes] | Process] = []
        self._logs: dict[int, Path] = {}

    def publish(self, queue: str, *payloads: Any, headers: dict[str, Header] | None = None) -> list[str]:
        """Publishes payloads as JSON, or bytes as they are. Returns their ids."""
        bodies = [payload if isinstance(payload, bytes) else json.dumps(payload).encode() for payload in payloads]
        messages = [Message(new_id(), body, dict(headers or {}), time.time()) for body in bodies]
        self.broker.publish(queue, messages, 0, TIMEOUT)
        return [message.id for message in messages]

    def start(self, *arguments: str, **environment: str) -> subprocess.Popen[bytes]:
        """Starts ``python ARGUMENTS`` in a new interpreter, and captures its output in a log."""
        with self._next_log_path().open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=ROOT,
                env=self._environment(environment),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        return self._register(process)

    def consumer(self, *flags: str, app: str | None = None, **options: Any) -> Process:
        """Starts the stage's command, for this application or the command's default one."""
        return self.fork(
            "-m", "postroom", self.command, "--app", app or DEFAULT_APPS[self.command], *flags, **options
        )

    def fork(self, *arguments: str, terminal: int | None = None, **environment: str) -> Process:
        """Starts ``python ARGUMENTS`` through ``tests.forked``, which is faster than ``start``.

        If ``terminal`` is given, stdout goes to that file descriptor instead of the log.
        """
        with Path(os.devnull).open() as devnull, self._next_log_path().open("wb") as log:
            output = log if terminal is None else os.fdopen(terminal, "wb", closefd=False)
            return self._register(Process(arguments, ROOT, self._environment(environment), (devnull, output, log)))

    def _next_log_path(self) -> Path:
        return self.folder / f"log-{len(self._processes)}"

    def _environment(self, overrides: dict[str, str]) -> dict[str, str]:
        stage_variables = {
            "STAGE_FOLDER": str(self.folder),
            "POSTROOM_BROKER": self.url,
            "PYTHONPATH": f"{ROOT}/src:{ROOT}",
        }
        return {**os.environ, **CHILD_ENVIRONMENT, **stage_variables, **overrides}

    def _register(self, process: Any) -> Any:
        self._logs[process.pid] = self._next_log_path()
        self._processes.append(process)
        return process

    def effects(self, kind: str) -> list[dict[str, Any]]:
        """Returns the effects of this kind, such as "begin" or "end", in the order in which they were recorded."""
        prefix = json.dumps({"what": kind})[:-1]
        return [json.loads(line) for line in whole_lines(self.folder / "effects") if line.startswith(prefix)]

    def ns(self, kind: str = "end") -> list[Any]:
        """Returns the event number ``n`` of each effect of this kind, in order."""
        return [effect["n"] for effect in self.effects(kind)]

    def dead(self, queue: str) -> list[Message]:
        """Returns the queue's dead letters."""
        letters: list[Message] = []

        def collect(letter: Message) -> SweepAction:
            letters.append(letter)
            return SweepAction.KEEP

        self.broker.sweep_dead(queue, collect)
        return letters

    def reasons(self, queue: str) -> dict[str, str]:
        """Returns the reason for each dead letter, by its id."""
        return {letter.id: h.text(letter.headers, h.REASON) for letter in self.dead(queue)}

    def empty(self, queue: str) -> bool:
        """Returns whether the queue has no event that is ready, in hand or delayed."""
        figures = self.broker.figures(queue)
        return not (figures.ready or figures.in_hand or figures.delayed)

    def log(self, process: Process | None = None) -> str:
        """Returns the output of one process, or of all processes."""
        paths = [self._logs[process.pid]] if process is not None else list(self._logs.values())
        return "".join(path.read_text(errors="replace") for path in paths)

    def until(self, condition: Callable[[], Any], seconds: float = TIMEOUT) -> None:
        """Polls until ``condition()`` is true. After ``seconds``, it fails with the latest effects and logs."""
        eventually(condition, self._failure_message, seconds)

    def _failure_message(self) -> str:
        return f"the last effects:\n{self._last_effects()}\nthe logs:\n{self.log()[-8000:]}"

    def _last_effects(self) -> str:
        path = self.folder / "effects"
        return path.read_text()[-3000:] if path.exists() else ""

    def stop(self, process: Process) -> int:
        """Sends SIGTERM, and returns the exit status."""
        process.terminate()
        return process.wait(TIMEOUT)

    def begin_stopping(self, process: Process) -> None:
        """Sends SIGTERM, and waits until the consumer has acted on it. Until then, it may start further jobs."""
        process.terminate()
        self.until(lambda: "info stopping: " in self.log(process))

    def open_gate(self, name: str = "gate") -> None:
        """Releases the workers that wait in ``tests.apps.acts.gate``."""
        (self.folder / name).touch()

    def ignore_log(self, process: Process) -> None:
        """Excludes a process from ``log``, so that ``end`` accepts its unhandled exceptions."""
        del self._logs[process.pid]

    def end(self) -> None:
        """Kills the remaining processes, and asserts that asyncio has logged no unhandled exception."""
        for process in self._processes:
            if process.poll() is None:
                process.kill()
            process.wait()
        self.broker.close()
        log = self.log()
        assert "Exception in callback" not in log, log
        assert "exception was never retrieved" not in log, log


def children(pid: int) -> list[int]:
    """Returns the pids of the children of a process, except a consumer's template."""
    return [child for child, name in _named_children(pid) if name != TEMPLATE_NAME]


def templates(pid: int) -> list[int]:
    """Returns the pids of the processes from which this consumer forks its executors."""
    return [child for child, name in _named_children(pid) if name == TEMPLATE_NAME]


def _named_children(pid: int) -> Iterator[tuple[int, bytes]]:
    with contextlib.suppress(OSError):
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            with contextlib.suppress(OSError):
                yield int(child), Path(f"/proc/{child}/comm").read_bytes().strip()


def alive(pid: int) -> bool:
    """Returns whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def kill(pid: int) -> None:
    """Sends SIGKILL to the process, if it still exists."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
