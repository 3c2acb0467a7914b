"""A Celery application whose broker and result backend are Postroom, with real consumers."""

import os
import textwrap
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT, eventually
from testbed.written import whole_lines
from tests import forked

from .shop import install_entry_points

BROKERS = [
    "sqlite",
    pytest.param("postgresql", marks=pytest.mark.postgres),
    pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
]

APP = """
import os, signal, time
from celery import Celery, chain, chord, group, signals
from testbed.waiting import TIMEOUT, eventually

if url := os.environ.get("APPLICATION_DATABASE"):
    import postroom.sqlalchemy, sqlalchemy
    postroom.sqlalchemy.bind(sqlalchemy.create_engine(url))

app = Celery("tasks", broker="postroom://", backend="postroom://")

def note(line):
    with open("notes", "a") as file:
        file.write(f"{line}\\n")

def first_time(name):
    try:
        os.mkdir(name)
    except FileExistsError:
        return False
    return True

@app.task
def same(value):
    return value

@app.task
def noted(value):
    note(value)
    return value
"""


class Site:
    """A folder with the module ``tasks``."""

    def __init__(self, folder: Path, broker: str) -> None:
        self.folder = folder
        self._processes: list[forked.Process] = []
        root = Path(__file__).parents[2]
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("POSTROOM_")}
        self.environment |= {"POSTROOM_BROKER": broker, "POSTROOM_CELERY": "tasks:app", "COLUMNS": "500"}
        (folder / "testbed").symlink_to(root / "testbed")
        install_entry_points(folder)

    def write(self, code: str = "") -> None:
        (self.folder / "tasks.py").write_text(APP + textwrap.dedent(code))

    def start(self, *arguments: str) -> forked.Process:
        self._processes.append(forked.start(["-m", *arguments], self.folder, self.environment))
        return self._processes[-1]

    def consume(self, *flags: str) -> forked.Process:
        return self.start("postroom", "process_queue", *(flags or ("--all", "--processes", "2")))

    def command(self, *arguments: str) -> str:
        result = forked.run(["-m", "postroom", *arguments], self.folder, self.environment, timeout=TIMEOUT)
        return result.stdout + result.stderr

    def client(self, code: str) -> str:
        """Runs code that has the names of ``tasks``, and returns its output."""
        arguments = ["-c", "from tasks import *\n" + textwrap.dedent(code)]
        result = forked.run(arguments, self.folder, self.environment, timeout=2 * TIMEOUT)
        assert result.returncode == 0, result.stderr + self.stop()
        return result.stdout.strip()

    def notes(self) -> list[str]:
        return whole_lines(self.folder / "notes")

    def wait_until_empty(self) -> None:
        eventually(lambda: self.client(_IS_EMPTY) == "True")

    def stop(self) -> str:
        """Stops the processes, and returns their output."""
        processes, self._processes = self._processes, []
        for process in processes:
            process.terminate()
        return "".join("".join(process.communicate(TIMEOUT)) for process in processes)


_IS_EMPTY = """
from postroom.core.runtime.runtime import broker
figures = broker().figures("celery.celery")
print(not (figures.ready or figures.in_hand or figures.delayed))
"""
