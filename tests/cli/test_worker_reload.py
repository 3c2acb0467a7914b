"""``postroom worker --reload`` in a terminal: saved code runs, and a debugger has all the time that it needs."""

import os
import pty
import select
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from testbed.waiting import TIMEOUT, eventually
from tests.project import Process, Project

JOBS = """
import pdb, time
from postroom import Run, flow, job

@job(timeout=0.5, max_attempts=1)
def plain(cents: int) -> None:
    print("arrived")
    breakpoint()
    print("priced", cents)

@job(timeout=0.5, max_attempts=1)
async def awaited(cents: int) -> None:
    pdb.set_trace()
    print("priced", cents)

def say(word: str, cents: int) -> None:
    print(word, cents)

@flow
def stepped(run: Run, order: dict) -> None:
    cents = order["cents"]
    breakpoint()
    run.step(say, "checked", cents)
    run.step(say, "priced", cents)

@job(timeout=1, max_attempts=1)
def hangs(cents: int) -> None:
    time.sleep(600)
"""


class Terminal:
    """A project, and the terminal of its worker."""

    def __init__(self, folder: Path) -> None:
        self.project = Project(folder, f"sqlite:///{folder}/postroom.db")
        self.project.environment.pop("PYTHONBREAKPOINT", None)
        self.screen = ""
        self.save("jobs.py", JOBS)

    def start(self, *options: str) -> None:
        self.keyboard, terminal = pty.openpty()
        command = ["-m", "postroom", "worker", "--reload", *options]
        with os.fdopen(terminal, "r+b", 0) as stream:
            self.worker = Process(command, self.project.folder, self.project.environment, [stream] * 3)

    def save(self, name: str, text: str) -> None:
        (self.project.folder / "shop" / name).write_text(text)

    def enqueue(self, job: str, cents: int = 1234) -> None:
        broker = connect(self.project.broker)
        broker.publish(job, [Message(new_id(), b'{"cents": %d}' % cents, {}, time.time())], 0, TIMEOUT)
        broker.close()

    def type(self, line: str) -> None:
        os.write(self.keyboard, f"{line}\n".encode())

    def wait_for(self, text: str, times: int = 1) -> None:
        eventually(lambda: self._read().count(text) >= times, lambda: self.screen)

    def _read(self) -> str:
        while select.select([self.keyboard], [], [], 0)[0]:
            self.screen += os.read(self.keyboard, 65536).decode(errors="replace")
        return self.screen


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    terminal = Terminal(tmp_path)
    yield terminal
    terminal.worker.kill()
    terminal.worker.wait(TIMEOUT)
    os.close(terminal.keyboard)


@pytest.mark.slow
def test_saved_code_runs_or_the_worker_says_why_not(terminal: Terminal) -> None:
    terminal.save("jobs.py", JOBS + "def (")
    terminal.start()
    terminal.wait_for("waiting for a file to be saved")
    terminal.save("jobs.py", JOBS)
    terminal.wait_for("consuming")
    terminal.save("emails.py", "from postroom import job\n@job\ndef welcome(cents: int) -> None: print('hello')")
    terminal.enqueue("welcome")
    terminal.save("workers.py", "import shop.emails")
    terminal.wait_for("hello")


@pytest.mark.slow
def test_a_package_that_is_imported_lazily_from_another_folder_is_watched(
    terminal: Terminal, tmp_path_factory: pytest.TempPathFactory
) -> None:
    sibling = tmp_path_factory.mktemp("sibling") / "prices.py"
    sibling.write_text("print('the first prices')")
    terminal.save("workers.py", f"import sys\nsys.path.append({str(sibling.parent)!r})\nlazy import prices")
    terminal.start()
    terminal.wait_for("consuming")
    sibling.write_text("print('the corrected prices')")
    terminal.wait_for("the corrected prices")


@pytest.mark.parametrize(
    "job", ["plain", *(pytest.param(job, marks=pytest.mark.slow) for job in ("awaited", "stepped"))]
)
def test_a_debugger_outlasts_its_timeout_and_a_reload(terminal: Terminal, job: str) -> None:
    terminal.enqueue(job)
    terminal.start("--kill-after", "0.3")
    terminal.wait_for("(Pdb)")
    terminal.enqueue("hangs")
    terminal.wait_for("is a dead letter")
    assert "error hangs" in terminal.screen
    terminal.save("jobs.py", JOBS + "# saved")
    terminal.wait_for("loaded the new code")
    terminal.type("p cents * 2")
    terminal.wait_for("2468")
    terminal.type("continue")
    terminal.wait_for("priced 1234")


@pytest.mark.slow
def test_jobs_take_turns_at_the_terminal(terminal: Terminal) -> None:
    for cents in (1, 2, 3):
        terminal.enqueue("plain", cents)
    terminal.start()
    terminal.wait_for("arrived", times=3)  # A job that starts beside one of them would lose its timeout too.
    terminal.wait_for("(Pdb)")
    terminal.enqueue("hangs")
    terminal.wait_for("is a dead letter")
    assert terminal.screen.count(")plain()") == 1
    for turn in (1, 2, 3):
        terminal.wait_for("(Pdb)", times=turn)
        terminal.type("continue")
    terminal.wait_for("succeeded", times=3)


@pytest.mark.medium
def test_a_shutdown_does_not_wait_for_the_prompt(terminal: Terminal) -> None:
    terminal.enqueue("plain")
    terminal.start("--grace", "600")
    terminal.wait_for("(Pdb)")
    os.kill(terminal.worker.pid, signal.SIGINT)
    assert terminal.worker.wait(TIMEOUT) == 0
    assert terminal.project.figures("plain")["ready"] == 1


@pytest.mark.medium
def test_a_breakpoint_without_a_terminal_names_the_right_command(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path)
    terminal.enqueue("awaited")
    assert "run postroom worker --reload" in terminal.project.command("worker", "--until-empty").err


@pytest.mark.parametrize("option", ["--in-process", "--until-empty"])
def test_options_that_prevent_reloading_are_refused(tmp_path: Path, option: str) -> None:
    assert "--reload does not work with" in Terminal(tmp_path).project.command("worker", "--reload", option).err
