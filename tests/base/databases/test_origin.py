"""A copy of a PostgreSQL database holds back the work of its original."""

import copy
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from testbed.postgres import Postgres
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT
from tests import forked
from tests.forked import Process
from tests.project import Project, eventually

pytestmark = pytest.mark.postgres

JOBS = """
import os

import psycopg

from postroom import Run, Schedules, configure, flow, job, notify_flow

configure(outbox="shop:connect")
schedules = Schedules()

def connect():
    return psycopg.connect(os.environ["DATABASE"])

def note(what: str) -> None:
    with open(os.environ["LOG"], "a") as log:
        print(what, file=log)

@job
def charge(what: str) -> None:
    note(what)

@flow("sales")
def sell(run: Run) -> None:
    run.step(note, "first step")
    run.wait_for("paid")
    run.step(note, "second step")
"""

IN_TRANSACTION = "with connect() as connection: charge.with_options(connection=connection).enqueue({!r})"


class Site:
    """The application with one database. That is also its broker, unless ``broker`` names another."""

    def __init__(self, project: Project, server: Postgres, database: str, broker: str = "", **variables: str) -> None:
        self.database = database
        self.log = project.folder / f"{uuid.uuid4().hex}.log"
        self.log.touch()
        self.project = copy.copy(project)
        self.project.broker = broker or server.address(database)
        self.project.environment = {
            **project.environment,
            "POSTROOM_BROKER": self.project.broker,
            "DATABASE": server.address(database),
            "LOG": str(self.log),
            **variables,
        }

    def python(self, source: str) -> None:
        result = forked.run(["-c", f"from shop import *\n{source}"], self.project.folder, self.project.environment)
        assert result.returncode == 0, result.stderr

    def ran(self) -> set[str]:
        return set(self.log.read_text().splitlines())

    @contextmanager
    def worker(self) -> Iterator[Process]:
        process = self.project.start("worker")
        try:
            yield process
        finally:
            process.terminate()
            process.communicate(timeout=TIMEOUT)

    def run_until(self, *names: str) -> str:
        """Runs a worker until it has noted these names, and returns its log."""
        with self.worker() as worker:
            eventually(lambda: self.ran() >= set(names), worker)
            return worker.written()[1]


NewSite = Callable[..., Site]


@pytest.fixture
def new_site(local: Project, postgres_server: Postgres) -> Iterator[NewSite]:
    """Returns sites with a new database, with a copy of the database ``copy_of``, or with the ``database`` given."""
    for module in ("queues.py", "workers.py"):
        (local.folder / "shop" / module).unlink()
    (local.folder / "shop" / "__init__.py").write_text(JOBS)
    created = []

    def create(*, copy_of: Site | None = None, database: str = "", broker: str = "", **variables: str) -> Site:
        if not database:
            created.append(database := f"t{uuid.uuid4().hex}")
            if copy_of is None:
                postgres_server.create(database)
            else:
                postgres_server.restore(database, postgres_server.dump(copy_of.database))
        return Site(local, postgres_server, database, broker, **variables)

    yield create
    for name in created:
        postgres_server.drop(name)


def test_a_copy_runs_only_new_jobs_until_the_others_are_adopted(new_site: NewSite) -> None:
    production = new_site()
    production.python('charge.enqueue("old"); charge.with_options(delay=0.1).enqueue("delayed")')
    staging = new_site(copy_of=production)
    staging.python(IN_TRANSACTION.format("new"))
    result = staging.project.command("worker", "--until-empty")
    assert staging.ran() == {"new"}
    assert f"from the database {production.database} are held back" in result.err
    assert "postroom adopt --discard" in result.err
    check = staging.project.command("check")
    assert check.status == 2
    assert "[held-back]" in check.out
    assert "postroom adopt" in check.out
    assert staging.project.ok("adopt") == "adopted delayed jobs: 1, waiting jobs: 1\n"
    staging.run_until("old", "delayed")
    assert staging.project.ok("adopt") == "nothing is held back\n"
    assert "[held-back]" not in staging.project.command("check").out
    assert production.project.broker_figures("charge").ready >= 1


@pytest.mark.slow
@pytest.mark.parametrize("adopts", [True, False])
def test_flows_and_schedules_are_held_back(new_site: NewSite, postgres_server: Postgres, adopts: bool) -> None:
    production = new_site()
    production.python('sell.with_options(job_id="sale").enqueue()')
    production.python('schedules.set("monthly", charge, {"what": "old schedule"}, every="1s")')
    production.run_until("first step", "old schedule")
    staging = new_site(copy_of=production)
    staging.python('notify_flow(sell, "sale", "paid")')
    staging.python('schedules.set("own", charge, {"what": "new schedule"}, every="2s")')
    staging.run_until("new schedule")
    assert staging.ran() == {"new schedule"}
    if adopts:
        staging.project.ok("adopt")
        staging.run_until("second step", "old schedule")
        assert "first step" not in staging.ran()
    else:
        assert "flows: 1, schedules: 1" in staging.project.ok("adopt", "--discard")
        staging.python('assert schedules.get("monthly") is None and schedules.get("own") is not None')
        query = "SELECT count(*) FROM postroom.results WHERE event = 'sale'"
        assert postgres_server.value(query, staging.database) == 0


@pytest.mark.slow
def test_the_outbox_of_a_copy_is_held_back(new_site: NewSite, tmp_path: Path) -> None:
    production = new_site(broker=f"sqlite:///{tmp_path}/production.db")
    production.project.ok("relay", "--create-tables")
    production.python(IN_TRANSACTION.format("outbox"))
    staging = new_site(copy_of=production, broker=f"sqlite:///{tmp_path}/staging.db")
    with staging.worker() as worker:
        eventually(lambda: "are held back" in worker.written()[1], worker)
        staging.python(IN_TRANSACTION.format("new"))
        eventually(staging.ran, worker)
    assert "[held-back]" in staging.project.command("check").out
    assert staging.ran() == {"new"}
    assert staging.project.ok("adopt") == "adopted jobs in the outbox: 1\n"
    staging.run_until("outbox")


@pytest.mark.slow
def test_the_setting_environment_reveals_a_clone_with_the_same_name(new_site: NewSite) -> None:
    unnamed = new_site()
    unnamed.python('charge.enqueue("before the setting")')
    production = new_site(database=unnamed.database, POSTROOM_ENVIRONMENT="production")
    assert "held back" not in production.run_until("before the setting")
    unnamed.python('charge.enqueue("old")')
    clone = new_site(database=unnamed.database, POSTROOM_ENVIRONMENT="staging")
    clone.python('charge.enqueue("new")')
    assert "from the environment production are held back" in clone.run_until("new")
    assert clone.ran() == {"new"}
    assert clone.project.ok("adopt", "--discard") == "discarded waiting jobs: 1\n"


@pytest.mark.slow
def test_another_environment_cannot_disturb_running_workers(new_site: NewSite) -> None:
    production = new_site(POSTROOM_ENVIRONMENT="production")
    production.python('charge.enqueue("first"); charge.with_options(delay=3600).enqueue("later")')
    with production.worker() as worker:
        eventually(lambda: "first" in production.ran(), worker)
        laptop = new_site(database=production.database, POSTROOM_ENVIRONMENT="development")
        with laptop.worker() as refused:
            eventually(lambda: "workers of the environment production use" in refused.written()[1], worker)
        assert production.project.broker_figures("charge").delayed == 1
        assert "[held-back]" not in production.project.command("check").out


@pytest.mark.medium
def test_a_restore_in_place_needs_no_step(new_site: NewSite, postgres_server: Postgres) -> None:
    production = new_site()
    production.python('charge.enqueue("old")')
    backup = postgres_server.dump(production.database)
    postgres_server.drop(production.database)
    postgres_server.restore(production.database, backup)
    assert "held back" not in production.run_until("old")


@pytest.mark.medium
def test_tables_without_an_origin_are_the_original(new_site: NewSite, postgres_server: Postgres) -> None:
    """Release 0.10 has recorded none."""
    production = new_site()
    production.python('charge.enqueue("old")')
    postgres_server.execute("DELETE FROM postroom.results", production.database)
    assert "held back" not in production.run_until("old")


@pytest.mark.medium
def test_erase_says_that_it_cannot_search_what_is_held_back(new_site: NewSite) -> None:
    production = new_site()
    production.python('charge.enqueue("ada@example.com")')
    result = new_site(copy_of=production).project.command("erase", "ada@example.com", "--yes")
    assert result.status == 1
    assert "postroom adopt" in result.out + result.err


WITH_SQLALCHEMY = """
import sqlalchemy.orm
from postroom.sqlalchemy import bind

url = os.environ["DATABASE"].replace("postgresql:", "postgresql+psycopg:")
bind(sqlalchemy.orm.sessionmaker(sqlalchemy.create_engine(url)))
"""


@pytest.mark.slow
@pytest.mark.rabbitmq
@pytest.mark.parametrize("is_first_namespace", [True, False])
def test_schedules_in_the_applications_database_are_held_back(
    new_site: NewSite, local: Project, rabbit_node: RabbitNode, postgres_server: Postgres, is_first_namespace: bool
) -> None:
    (local.folder / "shop" / "__init__.py").write_text(
        JOBS.replace('configure(outbox="shop:connect")', WITH_SQLALCHEMY)
    )
    production = new_site(broker=rabbit_node.add_vhost(f"production-{is_first_namespace}"))
    if not is_first_namespace:
        production.python("schedules.list()")  # This creates the tables.
        first = "'namespaces.stream', 'first', '', 0, 2, 'another', 'null', 0"
        columns = "queue, event, step, item, state, source, body, at"
        postgres_server.execute(f"INSERT INTO postroom_results ({columns}) VALUES ({first})", production.database)
    production.python('schedules.set("monthly", charge, {"what": "old schedule"}, every="1s")')
    production.run_until("old schedule")
    staging = new_site(copy_of=production, broker=rabbit_node.add_vhost(f"staging-{is_first_namespace}"))
    with staging.worker() as worker:
        eventually(lambda: "are held back" in worker.written()[1], worker)
        staging.python('schedules.set("own", charge, {"what": "new schedule"}, every="2s")')
        eventually(lambda: "new schedule" in staging.ran(), worker)
        assert staging.ran() == {"new schedule"}
        assert staging.project.ok("adopt") == "adopted schedules: 1\n"
        eventually(lambda: "old schedule" in staging.ran(), worker)
