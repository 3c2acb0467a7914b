"""A Celery project that knows nothing of Postroom, and its worker as a user runs it."""

import json
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from textwrap import dedent
from typing import Any

from postroom.base.wire import headers as h
from postroom.brokers.connect import connect
from postroom.brokers.interface.dead_letters import SweepAction
from testbed.waiting import TIMEOUT, eventually
from tests.project import Project

APP = """
import asyncio, json, os, signal, sys, time
from pathlib import Path
from celery import Celery, chord, exceptions, signals

app = Celery("tasks", broker="postroom://", backend="file://results")
app.conf.task_default_queue = {queue!r}
QUEUE = {queue!r}

def record(*values):
    with open("records", "a") as file:
        file.write(json.dumps(values) + "\\n")

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.01)

@app.task
def note(*values):
    record(*values)

"""

IMPATIENT = (
    "-c",
    "import runpy, postroom.core.consumer.recoveries.orphans as orphans; orphans.LOST_AFTER = 1.0;"
    "runpy.run_module('postroom', run_name='__main__')",
)
"""The command of a consumer that does not wait a minute for the tasks of a killed one."""


class Shop:
    """A Celery project with ``source`` in its module ``tasks``. ``queue`` is Celery's name of the default queue."""

    def __init__(self, project: Project, source: str) -> None:
        self.folder, self.broker, self.queue = project.folder, project.broker, project.invites
        (self.folder / "tasks.py").write_text(APP.format(queue=self.queue) + dedent(source))
        (self.folder / "results").mkdir()
        (self.folder / "records").touch()
        install_entry_points(self.folder)
        self.environment = {**project.environment, "POSTROOM_APP": "", "POSTROOM_CELERY": "tasks:app"}

    def python(self, source: str) -> Any:
        """Runs a script that has all names of the tasks' module, and returns the JSON that it prints."""
        output = self.run("-c", f"from tasks import *\n{dedent(source)}")
        return json.loads(output) if output else None

    def run(self, *arguments: str) -> str:
        result = subprocess.run(
            [sys.executable, *arguments], cwd=self.folder, env=self.environment, capture_output=True, timeout=TIMEOUT
        )
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout.decode()

    @contextmanager
    def worker(self, *options: str, command: tuple[str, ...] = ("-m", "postroom")) -> Iterator[subprocess.Popen]:
        with (self.folder / "log").open("a") as log:
            arguments = [sys.executable, *command, "process_queue", *(options or ["--all", "-c", "1"])]
            process = subprocess.Popen(
                arguments, cwd=self.folder, env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._worker = process
        try:
            yield process
            if process.poll() is None:
                process.terminate()
                assert process.wait(TIMEOUT) == 0, self.log()
        finally:
            process.kill()
            process.wait()

    def log(self) -> str:
        return (self.folder / "log").read_text()

    def records(self, kind: object = None) -> list[list[Any]]:
        """Returns the arguments of the tasks' calls to ``record``.

        With ``kind``, it returns the remaining arguments of the calls whose first argument is ``kind``.
        """
        lines = (self.folder / "records").read_text().split("\n")[:-1]
        records = [json.loads(line) for line in lines]
        return records if kind is None else [record[1:] for record in records if record[0] == kind]

    def until(self, condition) -> None:
        """Polls until ``condition()`` is true, and fails the test if the worker exits first."""

        def check() -> bool:
            assert self._worker.poll() is None or condition(), self.log()
            return condition()

        eventually(check, lambda: f"{self.records()}\n{self.log()}")

    def dead(self) -> dict[str, str]:
        """Returns the reasons of the default queue's dead letters, by id."""
        reasons = {}

        def collect(letter):
            reasons[letter.id] = h.text(letter.headers, h.REASON)
            return SweepAction.KEEP

        with closing(connect(self.broker)) as broker:
            broker.sweep_dead(f"celery.{self.queue}", collect)
        return reasons

    def result(self, task_id: str) -> tuple[str, Any]:
        """Returns a task's state, and its result or the name of its exception."""
        file = self.folder / "results" / f"celery-task-meta-{task_id}"
        try:
            metadata = json.loads(file.read_text())
        except FileNotFoundError, ValueError:
            return "PENDING", None
        result = metadata["result"]
        return metadata["status"], result.get("exc_type") if isinstance(result, dict) else result


def install_entry_points(folder: Path) -> None:
    """Gives programs in this folder the entry points of pyproject.toml, which an older installation may lack."""
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    (metadata := folder / "entry_points-0.dist-info").mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: entry-points\nVersion: 0\n")
    groups = {name: project["entry-points"][name] for name in ("kombu.serializers", "celery.result_backends")}
    text = "".join(f"[{name}]\npostroom = {entries['postroom']}\n" for name, entries in groups.items())
    (metadata / "entry_points.txt").write_text(text)
