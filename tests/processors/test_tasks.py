"""Django's tasks that kill their process. The others are tested by ``checks/check_tasks.py`` in the project."""

import subprocess
import sys
from pathlib import Path

import pytest

from postroom.brokers.connect import connect
from testbed.waiting import TIMEOUT
from tests import forked
from tests.django_projects.projects import PROCESSORS, environment
from tests.project import eventually

PROJECT = PROCESSORS.folder

ENQUEUE = """
import django; django.setup()
from site_ import tasks
print(tasks.die.enqueue().id, tasks.fail_once.enqueue("die").id)
"""

SHOW = """
import django, sys; django.setup()
from django.tasks import task_backends
for id in sys.argv[1:]:
    result = task_backends["default"].get_result(id)
    print(result.status, result.attempts, *(error.traceback.splitlines()[-1] for error in result.errors), sep="|")
"""


@pytest.mark.slow
def test_a_task_that_kills_its_process_does_not_run_for_ever(tmp_path: Path) -> None:
    env = environment(
        DJANGO_SETTINGS_MODULE="site_.settings",
        DATABASE=str(tmp_path / "db.sqlite3"),
        POSTROOM_BROKER=f"sqlite:///{tmp_path}/postroom.db",
        PYTHONPATH=str(PROJECT),
    )

    def python(*words: str) -> str:
        ended = forked.run(list(words), PROJECT, env)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    python("-m", "django", "migrate", "--verbosity", "0")
    ids = python("-c", ENQUEUE).split()
    command = [sys.executable, "-m", "postroom", "process_queue", "--app", "django", "--queue", "tasks.default"]
    worker = subprocess.Popen(
        command, cwd=PROJECT, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    broker = connect(env["POSTROOM_BROKER"])

    def ended() -> bool:
        figures = broker.figures("tasks.default")
        return not (figures.ready or figures.in_hand or figures.delayed)

    try:
        eventually(ended, worker)
    finally:
        worker.terminate()
        worker.communicate(timeout=TIMEOUT)
        broker.close()
    shown = python("-c", SHOW, *ids).splitlines()
    killed = (
        "postroom.queues.signals.Bury: it killed 3 executors; the last was killed by signal SIGKILL (out of memory?)"
    )
    assert shown == [f"FAILED|3|{killed}", "SUCCESSFUL|2"]
