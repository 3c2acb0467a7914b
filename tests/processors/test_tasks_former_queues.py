"""Turns ``queue_per_task`` off while calls wait. ``task_project/checks`` has the other tests of that option."""

from pathlib import Path

import pytest

from tests import forked
from tests.django_projects.projects import ROOT, TASKS, environment
from tests.project import Project

ENQUEUE = """
import django; django.setup()
from django.core.management import call_command
from postroom import Queue, queue_json_publish
from shop import tasks
call_command("migrate", verbosity=0)
for number in range(3):
    tasks.double.enqueue(number)
    tasks.export.enqueue()
    tasks.bill.enqueue(number)
queue_json_publish(Queue("task.shop.tasks.renamed"), {"task": "shop.tasks.renamed"})
from postroom.extend import broker
from testbed.waiting import eventually
queues = [f"task.shop.tasks.{name}" for name in ("double", "export", "bill")]
def are_relayed():
    return all(broker().has_queue(queue) and broker().figures(queue).ready == 3 for queue in queues)
eventually(are_relayed, lambda: broker().all_figures(queues))
"""

CLEAN_UP = """
import django, logging, threading; django.setup()
logging.basicConfig(level=logging.INFO)
from postroom.core.executor.housekeeping import Housekeeping
from postroom.extend import broker
done = threading.Event()
Housekeeping().clean_up(done.set)
done.wait()
print(broker().figures("tasks.default").ready)
"""


@pytest.mark.slow
def test_turning_the_option_off_strands_no_call(project: Project, tmp_path: Path) -> None:
    env = environment(
        DJANGO_SETTINGS_MODULE="shop.settings",
        PROJECT_DATABASE=str(tmp_path / "db.sqlite3"),
        POSTROOM_BROKER=project.broker,
        PYTHONPATH=f"{TASKS.folder}:{ROOT}",
    )
    enqueued = forked.run(["-c", ENQUEUE], TASKS.folder, env)
    assert enqueued.returncode == 0, enqueued.stderr
    cleaned = forked.run(["-c", CLEAN_UP], TASKS.folder, env | {"PROJECT_SHARED_QUEUES": "1"})
    assert cleaned.stdout.strip() == "9", cleaned.stderr
    if not project.broker.startswith("amqp"):  # It lists its queues only through the management API.
        assert "calls wait in the queue 'task.shop.tasks.renamed'" in cleaned.stderr
