"""What storing the results of Django's tasks costs in real processes, outside Django's test environment."""

import pytest

from tests.processors.task_site import Site, on_postgres

pytestmark = pytest.mark.slow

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
TASKS["default"]["OPTIONS"].clear()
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
