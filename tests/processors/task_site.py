"""A Django project with a few tasks, whose scripts and workers run in real processes."""

import json
from contextlib import closing

import pytest

from testbed.waiting import TIMEOUT
from tests import forked
from tests.django_projects.projects import environment
from tests.project import eventually

on_postgres = pytest.mark.parametrize(
    "database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True
)

SETTINGS = """
SECRET_KEY = "for tests"
DATABASES = {{"default": {database!r}}}
if "mysql" in DATABASES["default"]["ENGINE"]:
    import pymysql
    pymysql.version_info = (2, 2, 1)
    pymysql.install_as_MySQLdb()
INSTALLED_APPS = ["postroom.django", "postroom.processors.tasks"]
POSTROOM = {{"BROKER": {broker!r}}}
TASKS = {{"default": {{"BACKEND": "postroom.processors.tasks.PostroomBackend", "OPTIONS": {{"max_attempts": 10}}}}}}
"""
TASKS = """
import time
from django.db import connection, transaction
from postroom.processors.tasks.models import StoredResult
from django.tasks import task

running, postponed = set(), set()

@task
def wait(text, reads=False):
    if text.startswith("0") and text not in postponed:
        postponed.add(text)
        raise ConnectionError
    if reads:
        StoredResult.objects.count()
    running.add(text)
    time.sleep(0.1)
    seen = {"text": text, "running": len(running), "connected": connection.connection is not None}
    running.discard(text)
    return seen

@task
def end_other_sessions():
    other = connection.copy()
    with other.cursor() as cursor:
        cursor.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = current_database()"
            " AND pid <> pg_backend_pid() AND query LIKE 'UPDATE postroom_task_result%'"
        )
        ended = cursor.rowcount
    other.close()
    return ended
"""


class Site:
    def __init__(self, folder, database):
        self.folder = folder
        self.database = database
        self.env = environment(DJANGO_SETTINGS_MODULE="shop_settings", PYTHONPATH=str(folder))
        broker = "database" if "postgresql" in database.django["ENGINE"] else f"sqlite:///{folder}/queues.db"
        (folder / "shop_settings.py").write_text(SETTINGS.format(database=database.django, broker=broker))
        (folder / "shop.py").write_text(TASKS)

    def migrate_and_run(self, code):
        setup = "import django.core.management as m, django; django.setup(); m.call_command('migrate')"
        result = forked.run(["-c", f"{setup}\nfrom shop import *\n{code}"], self.folder, self.env)
        assert result.returncode == 0, result.stderr

    def column(self, query):
        with closing(self.database.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(query)
            return [value for (value,) in cursor.fetchall()]

    def work(self):
        """Runs a worker until all tasks have succeeded, and returns the data of their results."""
        unfinished = "SELECT id FROM postroom_task_result WHERE status <> 'SUCCESSFUL'"
        with forked.start(["-m", "postroom", "worker", "--app", "django"], self.folder, self.env) as worker:
            try:
                eventually(lambda: not self.column(unfinished), worker)
                worker.terminate()
                worker.wait(TIMEOUT)
            finally:
                worker.kill()
        return [json.loads(data) for data in self.column("SELECT data FROM postroom_task_result")]
