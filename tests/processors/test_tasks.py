"""Django's tasks in real consumers. The rest is tested by ``checks/check_tasks.py`` in the project."""

import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import postroom
from postroom.brokers.connect import connect
from testbed.database import Database
from testbed.drivers import named
from testbed.waiting import PATIENCE
from tests import forked
from tests.django_projects.projects import PROCESSORS, environment
from tests.project import eventually

PROJECT = PROCESSORS.folder
PATH = os.pathsep.join([str(PROJECT), str(Path(postroom.__file__).parents[1])])
WORKER = [sys.executable, "-m", "postroom", "process_queue", "--app", "django", "--queue", "tasks.default"]

ENQUEUE = """
import django; django.setup()
from site_ import tasks
print(tasks.die.enqueue().id, tasks.fail_once.enqueue("die").id)
"""

SHOW = """
import django, sys; django.setup()
from postroom.processors.tasks.api import task_backends
for id in sys.argv[1:]:
    result = task_backends["default"].get_result(id)
    print(result.status, result.attempts, *(error.traceback.splitlines()[-1] for error in result.errors), sep="|")
"""


def test_a_task_that_kills_its_process_does_not_run_for_ever(tmp_path: Path) -> None:
    env = environment(
        DJANGO_SETTINGS_MODULE="site_.settings",
        DATABASE=str(tmp_path / "db.sqlite3"),
        POSTROOM_BROKER=f"sqlite:///{tmp_path}/postroom.db",
        PYTHONPATH=PATH,
    )

    def python(*words: str) -> str:
        ended = forked.run(list(words), PROJECT, env)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    python("-m", "django", "migrate", "--verbosity", "0")
    ids = python("-c", ENQUEUE).split()
    worker = subprocess.Popen(WORKER, cwd=PROJECT, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    broker = connect(env["POSTROOM_BROKER"])

    def ended() -> bool:
        figures = broker.figures("tasks.default")
        return not (figures.ready or figures.in_hand or figures.delayed)

    try:
        eventually(ended, worker)
    finally:
        worker.terminate()
        worker.communicate(timeout=PATIENCE)
        broker.close()
    shown = python("-c", SHOW, *ids).splitlines()
    killed = (
        "postroom.queues.signals.Bury: it killed 3 executors; the last was killed by signal SIGKILL (out of memory?)"
    )
    assert shown == [f"FAILED|3|{killed}", "SUCCESSFUL|2"]


NOTE_COMMITS = """
CREATE TABLE commits (status text, waits text);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN INSERT INTO commits VALUES (NEW.status, current_setting(''synchronous_commit'')); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER note AFTER UPDATE ON postroom_task_result INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION note();
"""


@pytest.mark.postgres
@pytest.mark.skipif(named("postgres") != "psycopg", reason="the broker needs psycopg")
@pytest.mark.parametrize("database", ["postgres"], indirect=True)
def test_a_result_waits_for_the_disk_unless_its_database_is_the_broker(tmp_path: Path, database: Database) -> None:
    script = """
import django, sys; django.setup()
from django.core.management import call_command
from django.db import connection
from site_ import tasks
if sys.argv[1:]:
    call_command("migrate", verbosity=0)
    connection.cursor().execute(sys.argv[1])
tasks.add.enqueue(1)
"""

    def commits_of_a_task(broker: str, *set_up: str) -> list[tuple[str, str]]:
        env = environment(
            DJANGO_SETTINGS_MODULE="site_.settings",
            PROJECT_DATABASES=json.dumps({"default": database.django}),
            POSTROOM_BROKER=broker,
            PYTHONPATH=PATH,
        )
        ended = forked.run(["-c", script, *set_up], PROJECT, env)
        assert ended.returncode == 0, ended.stderr
        worker = subprocess.Popen(WORKER, cwd=PROJECT, env=env, stderr=subprocess.PIPE, text=True)
        try:
            with closing(database.connect()) as connection, connection:
                eventually(lambda: connection.execute("SELECT count(*) FROM commits").fetchone() == (2,), worker)
                return sorted(connection.execute("DELETE FROM commits RETURNING *"))
        finally:
            worker.terminate()
            worker.communicate(timeout=PATIENCE)

    assert commits_of_a_task("database", NOTE_COMMITS) == [("RUNNING", "off"), ("SUCCESSFUL", "off")]
    assert commits_of_a_task(f"sqlite:///{tmp_path}/postroom.db") == [("RUNNING", "off"), ("SUCCESSFUL", "on")]
