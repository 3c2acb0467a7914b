"""Projects with different namespaces keep Postroom's tables in one application database."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from postroom.base.wire.message import new_id
from testbed.database import Database
from testbed.rabbit import RabbitNode
from tests import forked
from tests.project import Project

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]

SQLALCHEMY = """
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker
from postroom.sqlalchemy import bind

sessions = sessionmaker(create_engine({url!r}))
bind(sessions)

@contextmanager
def atomic():
    with sessions.begin() as session:
        session.execute(text("SELECT 1"))
        yield
"""

DJANGO = """
import django
from django.db.transaction import atomic

django.setup()
"""

JOBS = """
import os
from contextlib import contextmanager
from postroom import Run, Schedules, flow, job, notify_flow, write_output

{framework}

schedules = Schedules()

def note(text: str) -> str:
    with open("ledger", "a") as file:
        print(os.environ["POSTROOM_NAMESPACE"].partition("_")[0], text, file=file)
    return text

def pack(item: str) -> str:
    write_output(item)
    return item.upper()

@flow
def sell(run: Run, shop: str) -> list[str]:
    booked = run.once(note, f"books {{shop}}")
    packed = run.each(pack, [shop, "box"])
    return [booked, *packed, run.wait_for("paid")]

@job(once=True, keep_results=600)
def add_points(shop: str) -> str:
    return note(f"points {{shop}}")

@job(name="n" * 100, once=True, keep_results=600)
def long_name(shop: str) -> str:
    return note(f"long {{shop}}")
"""

CELERY = """
from celery import Celery, chord

app = Celery("shop", broker="postroom://", backend="postroom://")

@app.task
def echo(value):
    return value
"""


class Shop:
    """The project's processes in one namespace."""

    def __init__(self, project: Project, name: str) -> None:
        self.name = name
        self.namespace = f"{name}_{new_id()[-8:]}"
        self._project = project

    def run(self, code: str) -> str:
        """Runs code that sees the jobs, and returns what it prints."""
        environment = self._project.environment | {"POSTROOM_NAMESPACE": self.namespace}
        done = forked.run(["-c", f"from shop.jobs import *\n{code}"], self._project.folder, environment, "")
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def command(self, *arguments: str) -> str:
        self._project.environment["POSTROOM_NAMESPACE"] = self.namespace
        result = self._project.command(*arguments)
        assert result.status == 0, result
        return result.out

    def work(self) -> None:
        self.command("worker", "--until-empty")

    def order(self) -> None:
        self.run(f"for it in (sell, add_points): it.with_options(job_id='order-1').enqueue({self.name!r})")
        self.work()

    def pay(self) -> list[str]:
        """Lets the flow end, and returns its result."""
        self.run(f"notify_flow(sell, 'order-1', 'paid', 'paid at {self.name}')")
        self.work()
        return list(json.loads(self.run("import json; print(json.dumps(sell.result('order-1', timeout=5)))")))


@pytest.fixture(params=["sqlalchemy", "django"])
def project(
    request: pytest.FixtureRequest, tmp_path: Path, database: Database, rabbit_node: RabbitNode
) -> Iterator[Project]:
    project = Project(tmp_path, rabbit_node.url)
    package = tmp_path / "shop"
    for unused in ("queues.py", "workers.py"):
        (package / unused).unlink()
    framework = SQLALCHEMY.format(url=database.url) if request.param == "sqlalchemy" else DJANGO
    (package / "jobs.py").write_text(JOBS.format(framework=framework))
    if request.param == "django":
        imports = "import pymysql; pymysql.install_as_MySQLdb()\n" if database.kind == "mariadb" else ""
        apps = ["postroom.django", "shop"]
        settings = f"{imports}INSTALLED_APPS = {apps}\nDATABASES = {{'default': {database.django!r}}}\n"
        (package / "settings.py").write_text(settings)
        project.environment |= {"DJANGO_SETTINGS_MODULE": "shop.settings", "POSTROOM_APP": "django"}
        migration = forked.run(["-m", "django", "migrate"], tmp_path, project.environment, "")
        assert migration.returncode == 0, migration.stderr
    else:
        project.ok("relay", "--create-tables")
    yield project
    rabbit_node.reset()  # Deleting the queues of all tests' namespaces at once would take over a minute.


@pytest.fixture
def north(project: Project) -> Shop:
    return Shop(project, "north")


@pytest.fixture
def south(project: Project) -> Shop:
    return Shop(project, "south")


on_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)


def ledger(project: Project) -> list[str]:
    return sorted((project.folder / "ledger").read_text().splitlines())


def execute(database: Database, statement: str) -> list[tuple[str, ...]]:
    with closing(database.connect()) as connection:
        cursor = connection.cursor()
        cursor.execute(statement)
        rows = list(cursor.fetchall()) if cursor.description else []
        connection.commit()
        return rows


def leave_in_outbox(shop: Shop, statement: str) -> None:
    """Commits a statement in a process that dies before it has forwarded anything."""
    shop.run(
        "from postroom.core.relay.background_relay import relay_of_process\n"
        f"relay_of_process().pause(5)\nwith atomic(): {statement}\nos._exit(0)"
    )


def test_each_namespace_has_its_own_ids(project: Project, north: Shop, south: Shop) -> None:
    north.order()
    south.order()
    assert ledger(project) == ["north books north", "north points north", "south books south", "south points south"]
    assert "order-1" in south.command("flows", "sell")
    assert south.pay() == ["books south", "SOUTH", "BOX", "paid at south"]
    assert north.pay() == ["books north", "NORTH", "BOX", "paid at north"]
    read = "print(add_points.result('order-1'), *sorted(chunk.value for chunk in sell.output('order-1')))"
    assert south.run(read) == "points south box south"
    assert north.run(read) == "points north box north"


@on_sqlite
def test_a_namespace_with_a_database_of_its_own_stores_plain_names(database: Database, north: Shop) -> None:
    north.order()
    assert set(execute(database, "SELECT queue FROM postroom_inbox")) == {("sell",), ("add_points",)}
    stored = execute(database, "SELECT queue FROM postroom_results WHERE event = 'order-1'")
    assert set(stored) == {("sell",), ("add_points",)}


@on_sqlite
def test_a_lookup_records_no_namespace(database: Database, north: Shop) -> None:
    before = execute(database, "SELECT * FROM postroom_results")
    north.command("flows", "sell")
    assert execute(database, "SELECT * FROM postroom_results") == before


def test_a_namespace_that_joins_second_keeps_what_was_stored_before(
    project: Project, database: Database, north: Shop, south: Shop
) -> None:
    south.order()
    execute(database, "DELETE FROM postroom_results WHERE queue = 'namespaces.stream'")  # as release 0.11 leaves it
    execute(database, "UPDATE postroom_inbox SET at = at - 2")  # MariaDB's times are whole seconds.
    north.run("add_points.with_options(job_id='order-2').enqueue('north')")
    north.work()
    south.run("for id in ('order-1', 'order-2'): add_points.with_options(job_id=id).enqueue(id)")
    assert south.pay() == ["books south", "SOUTH", "BOX", "paid at south"]
    assert ledger(project) == [
        "north points north",
        "south books south",
        "south points order-2",
        "south points south",
    ]


def test_the_outbox_keeps_jobs_and_schedules_in_their_namespace(project: Project, north: Shop, south: Shop) -> None:
    north.order()
    change = "schedules.set('daily', add_points, {'shop': 'south'}, every='1d')"
    leave_in_outbox(south, f"add_points.enqueue('late'); {change}")
    names = "print([schedule.name for schedule in schedules.list()])"
    north.work()
    assert ledger(project) == ["north books north", "north points north"]
    assert (north.run(names), south.run(names)) == ("[]", "['daily']")
    south.work()
    assert "south points late" in ledger(project)
    assert (north.run(names), south.run(names)) == ("[]", "['daily']")


def test_erase_leaves_the_other_namespace_alone(database: Database, north: Shop, south: Shop) -> None:
    for shop in (north, south):
        shop.run("long_name.with_options(job_id='order-1').enqueue('ada@example.com')")
        shop.work()
    results = "SELECT queue FROM postroom_results WHERE event = 'order-1' AND step = ''"
    north.command("erase", "ada@example.com", "--yes")
    assert len(execute(database, results)) == 1
    assert south.run("print(long_name.result('order-1', timeout=5))") == "long ada@example.com"
    south.command("erase", "ada@example.com", "--yes")
    assert execute(database, results) == []


@on_sqlite
@pytest.mark.parametrize("project", ["sqlalchemy"], indirect=True)
def test_celerys_results_belong_to_their_namespace(project: Project, north: Shop, south: Shop) -> None:
    jobs = project.folder / "shop" / "jobs.py"
    jobs.write_text(jobs.read_text() + CELERY)
    project.environment["POSTROOM_CELERY"] = "shop.jobs:app"
    for shop in (north, south):
        shop.run(f"chord([echo.s({shop.name!r}), echo.s(2)], echo.s().set(task_id='total')).delay()")
        shop.work()
    for shop in (north, south):
        assert shop.run("print(app.AsyncResult('total').get(timeout=5))") == str([shop.name, 2])


def test_move_brings_the_rows_of_a_former_namespace(project: Project, north: Shop, south: Shop) -> None:
    north.order()
    north.run("schedules.set('daily', add_points, {'shop': 'north'}, every='1d')")
    north.work()
    leave_in_outbox(north, "add_points.enqueue('late')")
    south.command("move", "--from", f"{project.broker}?namespace={north.namespace}")
    south.run("add_points.with_options(job_id='order-1').enqueue('again')")
    assert south.pay() == ["books north", "NORTH", "BOX", "paid at south"]
    assert ledger(project) == ["north books north", "north points north", "south points late"]
    names = "print([schedule.name for schedule in schedules.list()])"
    assert (north.run(names), south.run(names)) == ("[]", "['daily']")
