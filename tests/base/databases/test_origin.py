"""A copy of a PostgreSQL database holds back the work of its original."""

import copy
import re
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

@job(order_by="account")
def book(account: int, what: str) -> None:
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


def wait_for_advice(worker: Process) -> None:
    eventually(lambda: "postroom adopt --discard" in worker.written()[1], worker)


@pytest.mark.medium
def test_a_copy_starts_nothing_until_it_is_adopted_and_then_keeps_the_order(new_site: NewSite) -> None:
    production = new_site()
    production.python('book.enqueue(1, "deposit")')
    production.python('charge.with_options(job_id="trial", delay=0.1).enqueue("replaced")')
    staging = new_site(copy_of=production)
    staging.python('book.enqueue(1, "withdrawal")')
    staging.python('charge.with_options(job_id="trial", replace=True).enqueue("replacement")')
    result = staging.project.command("worker", "--until-empty")
    assert result.status == 1
    assert f"a copy with work of the database {production.database}" in result.err
    check = staging.project.command("check")
    assert check.status == 2
    assert "[held-back]" in check.out
    assert "postroom adopt" in check.out
    with staging.worker() as worker:
        wait_for_advice(worker)
        assert "[no-consumers]" not in staging.project.command("check").out
        assert staging.ran() == set()
        assert staging.project.ok("adopt") == "adopted waiting jobs: 3\n"
        eventually(lambda: staging.ran() >= {"withdrawal", "replacement"}, worker)
    assert [line for line in staging.log.read_text().split() if line != "replacement"] == ["deposit", "withdrawal"]
    assert staging.project.ok("adopt") == "nothing is held back\n"
    assert "[held-back]" not in staging.project.command("check").out


@pytest.mark.slow
@pytest.mark.parametrize("adopts", [True, False])
def test_flows_and_schedules_are_held_back(new_site: NewSite, postgres_server: Postgres, adopts: bool) -> None:
    production = new_site()
    production.python('sell.with_options(job_id="sale").enqueue()')
    production.python('schedules.set("monthly", charge, {"what": "old schedule"}, every="1s")')
    production.run_until("first step", "old schedule")
    staging = new_site(copy_of=production)
    staging.python('notify_flow(sell, "sale", "paid")')
    with staging.worker() as worker:
        wait_for_advice(worker)
        if adopts:
            staging.project.ok("adopt")
            eventually(lambda: staging.ran() == {"second step", "old schedule"}, worker)
            return
        assert re.fullmatch(
            r"discarding .*flows: 1, schedules: 1.*\ndiscarded\n", staging.project.ok("adopt", "--discard")
        )
        staging.python('assert schedules.get("monthly") is None; book.enqueue(1, "new")')
        eventually(lambda: staging.ran() == {"new"}, worker)
    assert postgres_server.value("SELECT count(*) FROM postroom.results WHERE event = 'sale'", staging.database) == 0


@pytest.mark.slow
def test_the_outbox_of_a_copy_is_held_back(new_site: NewSite, tmp_path: Path) -> None:
    production = new_site(broker=f"sqlite:///{tmp_path}/production.db")
    production.project.ok("relay", "--create-tables")
    production.python(IN_TRANSACTION.format("old"))
    staging = new_site(copy_of=production, broker=f"sqlite:///{tmp_path}/staging.db")
    staging.python(IN_TRANSACTION.format("new"))
    with staging.worker() as worker:
        wait_for_advice(worker)
        check = staging.project.command("check")
        assert "[held-back]" in check.out
        assert "[no-relay]" not in check.out
        assert staging.ran() == set()
        assert staging.project.ok("adopt") == "adopted jobs in the outbox: 2\n"
        eventually(lambda: staging.ran() == {"old", "new"}, worker)


@pytest.mark.slow
def test_the_setting_environment_reveals_a_clone_with_the_same_name(new_site: NewSite) -> None:
    unnamed = new_site()
    unnamed.python('charge.enqueue("before the setting")')
    production = new_site(database=unnamed.database, POSTROOM_ENVIRONMENT="production")
    assert "adopt" not in production.run_until("before the setting")
    unnamed.python('charge.enqueue("old")')
    clone = new_site(database=unnamed.database, POSTROOM_ENVIRONMENT="staging")
    assert "work of the environment production" in clone.project.command("worker", "--until-empty").err
    assert clone.project.ok("adopt", "--discard") == "discarding waiting jobs: 1\ndiscarded\n"
    clone.python('charge.enqueue("new")')
    clone.run_until("new")
    assert clone.ran() == {"new"}


@pytest.mark.medium
@pytest.mark.parametrize("has_work", [True, False])
def test_looking_changes_nothing(new_site: NewSite, postgres_server: Postgres, has_work: bool) -> None:
    production = new_site(POSTROOM_ENVIRONMENT="production")
    production.python('charge.enqueue("old")')
    if not has_work:
        postgres_server.execute("DELETE FROM postroom.events", production.database)
    query = "SELECT array_agg(results::text) FROM postroom.results"
    before = postgres_server.value(query, production.database)
    laptop = new_site(database=production.database, POSTROOM_ENVIRONMENT="development")
    for command in (["queues"], ["check"], ["search", "old"], ["schedule"], ["doctor"]):
        laptop.project.command(*command)
    assert postgres_server.value(query, production.database) == before
    assert production.project.broker_figures("charge").ready == has_work


@pytest.mark.slow
def test_another_environment_cannot_disturb_running_workers(new_site: NewSite) -> None:
    production = new_site(POSTROOM_ENVIRONMENT="production")
    production.python('charge.enqueue("first"); charge.with_options(delay=3600).enqueue("later")')
    with production.worker() as worker:
        eventually(lambda: "first" in production.ran(), worker)
        laptop = new_site(database=production.database, POSTROOM_ENVIRONMENT="development")
        with laptop.worker() as refused:
            eventually(lambda: "Workers of the environment production use" in refused.written()[1], worker)
        assert laptop.project.command("adopt", "--discard").status == 1
        assert production.project.broker_figures("charge").delayed == 1
        assert "[held-back]" not in production.project.command("check").out


@pytest.mark.medium
@pytest.mark.parametrize(
    "write", ['charge.enqueue("new")', IN_TRANSACTION.format("new")], ids=["alone", "transaction"]
)
def test_the_first_write_adopts_a_copy_with_only_dead_letters(
    new_site: NewSite, postgres_server: Postgres, write: str
) -> None:
    production = new_site()
    production.python('charge.enqueue("old")')
    bury = "INSERT INTO postroom.dead (published, queue, id, body) SELECT published, lane, id, body FROM gone"
    postgres_server.execute(f"WITH gone AS (DELETE FROM postroom.events RETURNING *) {bury}", production.database)
    staging = new_site(copy_of=production)
    staging.python(write)
    staging.project.command("worker", "--until-empty")
    assert staging.ran() == {"new"}


@pytest.mark.medium
def test_a_restore_in_place_needs_no_step(new_site: NewSite, postgres_server: Postgres) -> None:
    production = new_site()
    production.python('charge.enqueue("old")')
    backup = postgres_server.dump(production.database)
    postgres_server.drop(production.database)
    postgres_server.restore(production.database, backup)
    assert "adopt" not in production.run_until("old")


@pytest.mark.slow
def test_a_restore_that_is_under_way_is_a_copy(new_site: NewSite, postgres_server: Postgres) -> None:
    production = new_site()
    production.python('charge.enqueue("old")')
    staging = new_site()

    def restore(section: str) -> None:
        postgres_server.load(staging.database, postgres_server.dump(production.database, f"--section={section}"))

    restore("pre-data")
    with staging.worker() as worker:
        eventually(lambda: "is being restored" in worker.written()[1], worker)
        restore("data")
        restore("post-data")
        wait_for_advice(worker)
    assert staging.ran() == set()
    assert staging.project.ok("adopt") == "adopted waiting jobs: 1\n"


@pytest.mark.slow
def test_a_waiting_worker_lets_a_restore_add_its_foreign_keys(new_site: NewSite, postgres_server: Postgres) -> None:
    production = new_site()
    production.python('charge.enqueue("first"); charge.with_options(delay=3600).enqueue("later")')
    with production.worker() as worker:
        eventually(production.ran, worker)
        dump = postgres_server.dump(production.database)
    foreign_key = re.compile(rb"ALTER TABLE ONLY \S+\s+ADD CONSTRAINT \S+ FOREIGN KEY .*;")
    last_statements = foreign_key.findall(dump)
    assert last_statements
    staging = new_site()
    postgres_server.load(staging.database, foreign_key.sub(b"", dump))
    with staging.worker() as worker:
        wait_for_advice(worker)
        postgres_server.load(staging.database, b"\n".join(last_statements))


@pytest.mark.medium
def test_tables_without_an_origin_are_the_original(new_site: NewSite, postgres_server: Postgres) -> None:
    """Release 0.10 has recorded none."""
    production = new_site()
    production.python('charge.enqueue("old")')
    postgres_server.execute("DELETE FROM postroom.results", production.database)
    assert "adopt" not in production.run_until("old")


SET_ASIDE_BY_0_11 = """
WITH taken AS (DELETE FROM postroom.events RETURNING *)
INSERT INTO postroom.results (queue, event, step, item, state, source, body, at)
SELECT 'held-back.stream', 'waiting jobs', '2026-12-01', row_number() OVER (), 2, '',
    convert_to(to_json(taken)::text, 'UTF8'), 0 FROM taken
"""


@pytest.mark.medium
@pytest.mark.parametrize("adopts", [True, False])
def test_what_release_0_11_has_set_aside_is_released(
    new_site: NewSite, postgres_server: Postgres, adopts: bool
) -> None:
    site = new_site()
    site.python('charge.enqueue("old")')
    postgres_server.execute(SET_ASIDE_BY_0_11, site.database)
    site.python('charge.enqueue("new")')
    check = site.project.command("check")
    assert "[held-back]" in check.out
    assert "[no-consumers]" in check.out
    erasure = site.project.command("erase", "old", "--yes")
    assert (erasure.status, "postroom adopt" in erasure.out + erasure.err) == (1, True)
    assert "waiting jobs: 1" in site.project.ok("adopt", *([] if adopts else ["--discard"]))
    site.project.command("worker", "--until-empty")
    assert site.ran() == ({"old", "new"} if adopts else {"new"})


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
        wait_for_advice(worker)
        staging.python('sell.enqueue(); charge.enqueue("direct")')
        eventually(lambda: "this flow is held back" in worker.written()[1], worker)
        eventually(staging.ran, worker)
        assert staging.ran() == {"direct"}
        assert staging.project.ok("adopt") == "adopted schedules: 1\n"
        eventually(lambda: staging.ran() >= {"old schedule", "first step"}, worker)
