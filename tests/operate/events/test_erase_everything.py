"""Plants markers wherever a job's data can be, erases a customer by an id, and searches the raw stores."""

import json
import random
import re
import sqlite3
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from postroom.base.wire.states import EventState
from postroom.brokers.connect import connect
from tests import forked
from tests.long_runs import size
from tests.project import MAIN, PATIENT_FLUSH, Project

pytestmark = pytest.mark.slow

MAX_ROUNDS = 10

SETTINGS = """
import os
SECRET_KEY = "for tests"
INSTALLED_APPS = ["postroom.django", "postroom.processors.tasks", "shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "shop.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL", "timeout": 20},
    }
}
POSTROOM = {"CELERY": "shop.jobs:app", "KEEP_DETAILS": os.environ["LEVEL"]}
TASKS = {"default": {"BACKEND": "postroom.processors.tasks.PostroomBackend"}}
"""

INTERRUPTED_ERASURES = """
from django.db.models import QuerySet
from postroom import erase
from postroom.core.history.store import HistoryStore
from postroom.extensions.results.results import Results

def interrupt_after(delete):
    def interrupting(*arguments):
        delete(*arguments)
        raise KeyboardInterrupt
    return interrupting

Results.forget = interrupt_after(Results.forget)
HistoryStore._erase = interrupt_after(HistoryStore._erase)
QuerySet.delete = interrupt_after(QuerySet.delete)
for interruptions in range(200):
    try:
        erase(VALUE)
        break
    except KeyboardInterrupt:
        pass
assert 10 < interruptions < 199, interruptions
"""

FORGETTING_JOB = """
from postroom import erase, job

@job(keep_details=False, max_attempts=1)
def forget(value: str) -> None:
    with open("left", "w") as file:
        file.write(repr(erase(value).left))
"""

ERASING_CALLS = {
    "erase": "left = postroom.erase('customer_id=4711').left",
    "aerase": "left = asyncio.run(postroom.aerase('customer_id=4711')).left",
}

WORKS = ("job", "handler", "flow", "child", "grandchild", "django0", "django1", "django_text", "celery0", "celery1")
PLACES = {
    *(f"result.{work}" for work in (*WORKS, "dead", "waiting_flow", "waiting_child")),
    *(f"output.{work}" for work in ("job", "dead", "flow", "child", "grandchild", "step_job", "waiting_child")),
    *(f"arguments.{api}" for api in ("job", "django", "celery")),
}
LOGS = {f"log.{work}" for work in (*WORKS, "dead", "parallel", "step_job", "waiting_flow", "waiting_child")}


class Shop:
    """The project ``marked_shop``."""

    def __init__(self, project: Project, level: str, backend: str = "postroom://") -> None:
        self.project = project
        package = project.folder / "shop"
        (package / "queues.py").unlink()
        (package / "workers.py").unlink()
        (package / "jobs.py").write_text(Path(__file__).with_name("marked_shop.py").read_text())
        (package / "tasks.py").write_text("from .jobs import *")
        (package / "settings.py").write_text(SETTINGS)
        project.environment |= {"DJANGO_SETTINGS_MODULE": "shop.settings", "POSTROOM_APP": "django"}
        project.environment["POSTROOM_BROKER"] = project.broker
        project.environment |= {"LEVEL": level, "CELERY_BACKEND": backend}
        self.run("from django.core.management import call_command; call_command('migrate')")

    def run(self, code: str) -> None:
        program = f"import django; django.setup()\nfrom shop.jobs import *\n{code}"
        done = forked.run(["-c", program], self.project.folder, self.project.environment)
        assert done.returncode == 0, done.stderr

    def work(self) -> None:
        command = ["-c", PATIENT_FLUSH + MAIN, "worker", "--until-empty"]
        done = forked.run(command, self.project.folder, self.project.environment)
        assert done.returncode == 0, done.stderr

    def erase(self, value: str, flag: str = "--yes") -> list[str]:
        """Returns what the command has left."""
        done = self.project.command("erase", value, flag, "--json")
        assert done.out, done
        left = json.loads(done.out)["left"]
        assert done.status == bool(left)
        return left

    def erase_after_flows(self, value: str) -> list[str]:
        """Lets the cancelled flows end, and erases again. A parent that waits for its child is retried later."""
        for _ in range(MAX_ROUNDS):
            self.work()
            left = self.erase(value)
            if not any("must end first" in each for each in left):
                break
        return left

    def markers(self) -> Counter[tuple[int, str]]:
        """Counts the markers in all stores, by customer and place."""
        markers = Counter()
        for cell in self._cells():
            data = bytes(cell) if isinstance(cell, bytes | memoryview) else str(cell).encode()
            with suppress(zlib.error):
                data = zlib.decompress(data)
            for customer, place in re.findall(rb"secret-(\d+)-([a-z]+\.[a-z_]+[01]?)", data):
                markers[int(customer), place.decode()] += 1
        return markers

    def _cells(self) -> Iterator[object]:
        folder = self.project.folder
        for path in folder.glob("celery_results/*"):
            yield path.read_bytes()
        for path in folder.rglob("*.db"):
            with closing(sqlite3.connect(path)) as database:
                yield from _cells_of(database, "SELECT name FROM sqlite_master WHERE type = 'table'")
        if self.project.broker.startswith("postgres"):
            import psycopg

            with psycopg.connect(self.project.broker) as database:
                yield from _cells_of(database, "SELECT relid::regclass::text FROM pg_stat_user_tables")
        if self.project.broker.startswith("amqp"):
            messages = []
            with closing(connect(self.project.broker)) as broker:
                for queue in ("remind", "celery.celery"):
                    broker.browse(queue, EventState.DELAYED, lambda event: messages.append(event.message))
                broker.browse("refund", EventState.DEAD, lambda event: messages.append(event.message))
            yield from map(repr, messages)


def _cells_of(database, tables_query: str) -> Iterator[object]:
    for (table,) in database.execute(tables_query).fetchall():
        for row in database.execute(f"SELECT * FROM {table}").fetchall():
            yield from row


def places_of(customer: int, markers: Counter[tuple[int, str]]) -> set[str]:
    return {place for owner, place in markers if owner == customer}


def without(customer: int, markers: Counter[tuple[int, str]]) -> dict[tuple[int, str], int]:
    return {key: count for key, count in markers.items() if key[0] != customer}


def plant(shop: Shop, seed: int) -> int:
    """Runs the jobs of several customers in a random order, and returns one of them. The orders of each have the id
    of another as their number, and one id begins with another."""
    chance = random.Random(seed)
    customer = chance.randrange(1000, 9999, 10)
    customers = [customer, customer * 10, chance.randrange(100, 999, 2)]
    chance.shuffle(customers)
    shop.run("\n".join(f"enqueue_all({each}, {customers[index - 1]})" for index, each in enumerate(customers)))
    shop.work()
    return customer


@pytest.mark.parametrize("level", ["ids", "all"])
@pytest.mark.parametrize("seed", range(size(1, 5)))
def test_nothing_is_left_of_a_customer_and_everything_of_the_others(project: Project, request, seed, level) -> None:
    is_rabbitmq = project.broker.startswith("amqp")
    if is_rabbitmq:  # The search would also find the events of other tests, and of this one's other cases.
        project.broker = request.getfixturevalue("rabbit_node").add_vhost(f"erase-{seed}-{level}")
    shop = Shop(project, level)
    customer = plant(shop, seed)
    before = shop.markers()
    assert places_of(customer, before) >= (PLACES | LOGS if level == "all" and not is_rabbitmq else PLACES)
    shop.erase(f"customer_id={customer}", "--dry-run")
    assert shop.markers() == before
    assert any("must end first" in each for each in shop.erase(f"customer_id={customer}"))
    left = shop.erase_after_flows(f"customer_id={customer}")
    if is_rabbitmq:  # Its history forgets nothing, not even the argument of a task whose result is erased.
        hashes, argument = left
        assert "keeps a hash" in hashes
        assert "1 call of shop.jobs.django_task_with_text" in argument
    else:
        assert left == []
    assert shop.markers() == without(customer, before)


def test_an_erasure_that_is_interrupted_after_each_deletion_can_be_repeated(local: Project) -> None:
    shop = Shop(local, "all")
    customer = plant(shop, seed=0)
    before = shop.markers()
    shop.run(f"VALUE = 'customer_id={customer}'\n{INTERRUPTED_ERASURES}")
    assert shop.erase_after_flows(f"customer_id={customer}") == []
    assert shop.markers() == without(customer, before)


def test_another_result_backend_of_celery_forgets_the_tasks(local: Project) -> None:
    (local.folder / "celery_results").mkdir()
    shop = Shop(local, "ids", backend=f"file://{local.folder}/celery_results")
    shop.run("celery_task.delay(4712, 4711); celery_task.delay(4711, 4712)")
    shop.work()
    before = shop.markers()
    assert before == {(4711, "result.celery0"): 1, (4712, "result.celery1"): 1}
    assert shop.erase("customer_id=4711", "--dry-run") == []
    assert shop.markers() == before
    assert shop.erase("customer_id=4711") == []
    assert shop.markers() == without(4711, before)


@pytest.mark.parametrize("has_django", [True, False], ids=["django", "plain"])
@pytest.mark.parametrize("caller", [*ERASING_CALLS, "job"])
def test_python_erases_the_tasks_that_its_process_has_not_imported(local: Project, caller, has_django) -> None:
    (local.folder / "celery_results").mkdir()
    shop = Shop(local, "ids", backend=f"file://{local.folder}/celery_results")
    (local.folder / "shop" / "workers.py").write_text(FORGETTING_JOB)
    shop.run("celery_task.delay(4712, 4711); celery_task.delay(4713, customer_id=4711); celery_task.delay(2, 4712)")
    if has_django:
        shop.run("django_task.enqueue(2, 4711)")
    shop.work()
    before = shop.markers()
    assert places_of(4711, before) >= {"result.celery0", "result.celery1"}
    setup = "import django; django.setup()"
    if not has_django:
        setup = "postroom.configure(app='shop')"
        del local.environment["DJANGO_SETTINGS_MODULE"]
        local.environment |= {"POSTROOM_APP": "shop", "POSTROOM_CELERY": "shop.jobs:app"}
        jobs = local.folder / "shop" / "jobs.py"
        jobs.write_text(re.sub(r"(?m)^@task.*\n", "", jobs.read_text()))
    if caller == "job":
        local.ok("publish", "forget", '{"value": "customer_id=4711"}')
        local.command("worker", "forget", "--until-empty")
        left = (local.folder / "left").read_text()
    else:
        del local.environment["POSTROOM_APP"]
        program = f"import asyncio, postroom\n{setup}\n{ERASING_CALLS[caller]}\nprint(left)"
        done = forked.run(["-c", program], local.folder, local.environment)
        assert done.returncode == 0, done.stderr
        left = done.stdout.strip()
    assert (left, shop.markers()) == ("[]", without(4711, before))


@pytest.mark.parametrize("call", ["celery_task.delay(2, customer_id=4711)", "onboard.enqueue(4711)"])
def test_python_reports_that_no_setting_names_the_application(local: Project, call: str) -> None:
    Shop(local, "ids").run(call)
    environment = {name: text for name, text in local.environment.items() if not name.endswith(("_APP", "_MODULE"))}
    done = forked.run(["-c", f"import postroom\n{ERASING_CALLS['erase']}\nprint(left)"], local.folder, environment)
    assert "Name the application in POSTROOM_APP" in done.stdout, done.stderr


def test_a_positional_argument_of_unknown_name_is_reported(local: Project) -> None:
    """The history keeps the id, but not which argument it was. Only Postroom's own backend would know that."""
    (local.folder / "celery_results").mkdir()
    shop = Shop(local, "ids", backend=f"file://{local.folder}/celery_results")
    shop.run("celery_task_with_text.delay(4711, 'hello')")
    shop.work()
    assert shop.erase("order=4711") == []
    (left,) = shop.erase("customer_id=4711")
    assert "1 call of shop.jobs.celery_task_with_text" in left
    assert shop.markers() == {(4711, "result.celery_text"): 1}
    assert shop.erase("args=4711") == []
    assert shop.markers() == {}


def test_the_history_keeps_its_link_while_a_store_cannot_be_reached(local: Project) -> None:
    shop = Shop(local, "ids")
    shop.run("django_task.enqueue(2, 4711)")
    shop.work()
    with closing(sqlite3.connect(local.folder / "shop.db")) as database:
        database.execute("ALTER TABLE postroom_task_result RENAME TO hidden")
        assert any("The history keeps the value" in each for each in shop.erase("customer_id=4711"))
        database.execute("ALTER TABLE hidden RENAME TO postroom_task_result")
    assert json.loads(local.ok("erase", "customer_id=4711", "--yes", "--json"))["erased"] == {
        "rows of postroom.processors.tasks": 1,
        "attempts in the history of tasks.default": 1,
    }


def test_the_history_keeps_its_link_to_a_task_while_the_application_is_not_named(local: Project) -> None:
    shop = Shop(local, "ids")
    shop.run("django_task.enqueue(2, customer_id=4711)")
    shop.work()
    environment = local.environment
    local.environment = {name: value for name, value in environment.items() if not name.endswith(("_APP", "_MODULE"))}
    left = shop.erase("customer_id=4711")
    assert "The history of tasks.default keeps the value until you erase again with --app MODULE." in left
    local.environment = environment
    assert "attempts in the history of tasks.default" in local.ok("erase", "customer_id=4711", "--yes")
    assert shop.markers() == {}
