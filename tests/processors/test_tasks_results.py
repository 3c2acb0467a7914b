"""What storing the results of Django's tasks costs in real processes, outside Django's test environment."""

import json
from contextlib import closing

import pytest

from testbed.waiting import TIMEOUT
from tests import forked
from tests.django_projects.projects import environment
from tests.project import eventually

pytestmark = pytest.mark.slow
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
TASKS = {{"default": {{"BACKEND": "postroom.processors.tasks.PostroomBackend"}}}}
"""
TASKS = """
import time
import django
from django.db import connection, transaction
from postroom import Retry
from postroom.processors.tasks.models import StoredResult
if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task

running, postponed = set(), set()

@task
def wait(text, reads=False):
    if text.startswith("0") and text not in postponed:
        postponed.add(text)
        raise Retry(0.01)
    if reads:
        StoredResult.objects.count()
    running.add(text)
    time.sleep(0.1)
    seen = {"text": text, "running": len(running), "connected": connection.connection is not None}
    running.remove(text)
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
ASYNC_TASKS = """
import asyncio, threading
from shop import task  # This is the decorator of django.tasks.

@task
async def count_threads(number):
    await asyncio.sleep(0.1)
    return [number, sum(thread.name.startswith("postroom-django") for thread in threading.enumerate())]
"""
OWN_QUEUES = """
INSTALLED_APPS += ["crawler"]
TASKS["default"]["OPTIONS"] = {"queue_per_task": True}
"""
REFUSALS = """
import pytest
from django.db import DatabaseError
from postroom.errors import WrongPayload

with transaction.atomic(), connection.cursor() as cursor:
    cursor.execute("ALTER TABLE postroom_task_result RENAME TO missing")
    with pytest.raises(DatabaseError):
        wait.enqueue("without a table")
    cursor.execute("ALTER TABLE missing RENAME TO postroom_task_result")
    wait.enqueue("first")
    with pytest.raises(WrongPayload):
        wait.enqueue("x" * 20_000_000)
    with pytest.raises(TypeError):
        wait.enqueue(object())
    wait.enqueue("second")
with transaction.atomic():
    wait.enqueue("rolled back")
    transaction.set_rollback(True)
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


@pytest.fixture
def site(tmp_path, database):
    return Site(tmp_path, database)


def test_waiting_tasks_hold_no_connection_and_each_gets_its_own_result(site):
    site.migrate_and_run(r"""for number in range(60): wait.enqueue(f"{number} %s ' \\ \0 é")""")
    results = site.work()
    returned = [result["return_value"] for result in results]
    assert [[value["text"]] for value in returned] == [result["args"] for result in results]
    assert not any(value["connected"] for value in returned)
    assert max(value["running"] for value in returned) >= 4


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_storing_the_result_of_a_task_that_reads_does_not_make_it_a_writer(site):
    site.migrate_and_run("for number in range(60): wait.enqueue(str(number), reads=True)")
    assert max(result["return_value"]["running"] for result in site.work()) >= 4


@on_postgres
def test_a_task_does_not_run_again_if_the_shared_connection_breaks(site):
    site.migrate_and_run("end_other_sessions.enqueue()")
    (result,) = site.work()
    assert (result["return_value"], len(result["worker_ids"])) == (1, 1)


@on_postgres
def test_a_refused_enqueue_leaves_the_transaction_usable_and_no_row(site):
    site.migrate_and_run(REFUSALS)
    result_ids = site.column("SELECT id FROM postroom_task_result ORDER BY id")
    assert len(result_ids) == 2
    assert site.column("SELECT id FROM postroom.events ORDER BY id") == result_ids


@on_postgres
def test_async_tasks_store_their_results_without_threads(site):
    (site.folder / "crawler").mkdir()
    (site.folder / "crawler/__init__.py").touch()
    (site.folder / "crawler/tasks.py").write_text(ASYNC_TASKS)
    with (site.folder / "shop_settings.py").open("a") as settings:
        settings.write(OWN_QUEUES)
    site.migrate_and_run("from crawler.tasks import *\nfor number in range(40): count_threads.enqueue(number)")
    results = site.work()
    assert [result["return_value"] for result in results] == [[*result["args"], 0] for result in results]
    assert len(results) == 40
