"""Pauses as an operator uses them, with real workers."""

import json
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import pytest

from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.connect import connect
from postroom.operate.events.audit import latest_pauses
from testbed.proxy import Proxy
from testbed.waiting import TIMEOUT
from tests.forked import Process
from tests.frozen import freeze
from tests.project import Project, eventually

pytestmark = pytest.mark.medium

JOBS = """
import time
from pathlib import Path
from postroom import Run, flow, job

def note(name: str, number: int) -> None:
    with open(name, "a") as file:
        file.write(f"{number}\\n")

@job("quick-SUFFIX", group="money")
def quick(number: int) -> None:
    note("quick", number)
    time.sleep(0.01)

@job("ordered-SUFFIX", order_by="number")
def ordered(number: int) -> None:
    note("ordered", number)
    time.sleep(0.01)

@job("blocked-SUFFIX")
def blocked(number: int) -> None:
    note("blocked", number)
    while not Path("release").exists():
        time.sleep(0.02)

def pay(number: int) -> None:
    note("payouts", number)
    time.sleep(0.01)

@flow("payouts-SUFFIX", group="money")
def payouts(run: Run, count: int) -> None:
    run.each(pay, list(range(count)))
"""
DATABASE = """
import postroom.sqlalchemy
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

engine = create_engine("sqlite:///bank.db", connect_args={"timeout": 60})
postroom.sqlalchemy.create_tables(engine)
postroom.sqlalchemy.bind(sessionmaker(engine))
"""
"""With RabbitMQ, flows need the application's database."""
COUNT = 300


class Bank:
    """An application whose jobs write a line when they start. Its methods take queues without their suffix."""

    def __init__(self, project: Project) -> None:
        self.project = project
        self._suffix = project.invites.partition("-")[2]
        database = DATABASE if project.broker.startswith("amqp") else ""
        (project.folder / "bank.py").write_text(database + JOBS.replace("SUFFIX", self._suffix))
        project.environment["POSTROOM_APP"] = "bank"

    def queue(self, name: str) -> str:
        return f"{name}-{self._suffix}"

    def enqueue(self, name: str, count: int) -> None:
        calls = [{"count": count}] if name == "payouts" else [{"number": number} for number in range(count)]
        self.project.ok("publish", self.queue(name), stdin="".join(json.dumps(call) + "\n" for call in calls))

    def started(self, name: str) -> list[int]:
        file = self.project.folder / name
        return sorted(map(int, file.read_text().split())) if file.exists() else []

    def paused(self) -> set[str]:
        queues = json.loads(self.project.ok("queues", "--json"))["queues"]
        names = [queue["queue"] for queue in queues if queue.get("paused") and self._suffix in queue["queue"]]
        return {name.replace(f"-{self._suffix}", "") for name in names}

    def workers(self, name: str) -> int:
        (queue,) = json.loads(self.project.ok("queues", self.queue(name), "--json"))["queues"]
        return int(queue["consumers"])

    @contextmanager
    def worker(self, *flags: str) -> Iterator[Process]:
        process = self.project.start("worker", "--processes", "1", "--threads", "2", "--grace", "1", *flags)
        try:
            yield process
        finally:
            process.terminate()
            process.communicate(timeout=TIMEOUT)

    @contextmanager
    def frozen(self, worker: Process) -> Iterator[None]:
        freeze(worker.pid, self.project.broker)
        try:
            yield
        finally:
            worker.send_signal(signal.SIGCONT)


@pytest.fixture
def bank(project: Project) -> Iterator[Bank]:
    yield Bank(project)
    with closing(connect(project.broker)) as broker:  # Other tests use the same RabbitMQ.
        broker.resume(ALL_QUEUES)


@pytest.mark.parametrize("name", ["quick", "ordered", "payouts"])
def test_nothing_starts_once_a_pause_has_returned(bank: Bank, name: str) -> None:
    bank.enqueue(name, COUNT)
    with bank.worker() as worker:
        eventually(lambda: len(bank.started(name)) > 20, worker)
        bank.project.ok("pause", bank.queue(name))
        started = bank.started(name)
        answer = bank.project.ok("pause", bank.queue(name), "--wait")
        assert f"no job is running in {bank.queue(name)}" in answer
        assert ("child flows in other queues may still be running" in answer) == (name == "payouts")
        bank.enqueue("blocked", 1)
        (bank.project.folder / "release").touch()
        eventually(lambda: bank.started("blocked") == [0], worker)
        assert bank.started(name) == started
        assert len(started) < COUNT
        bank.project.ok("resume", bank.queue(name))
        eventually(lambda: len(bank.started(name)) >= COUNT, worker)
    assert bank.started(name) == list(range(COUNT))


def test_a_maintenance_window(bank: Bank) -> None:
    project = bank.project
    project.ok("pause", bank.queue("ordered"))
    bank.enqueue("blocked", 1)
    with bank.worker() as worker:
        eventually(lambda: bank.started("blocked") == [0], worker)
        result = project.command("pause", "--all", "--wait", "--timeout", "1", "--reason", "a migration")
        assert result.status == 1
        assert f"running: {bank.queue('blocked')} " in result.out
        assert "The pause stays in force" in result.err
        (project.folder / "release").touch()
        assert "no job is running" in project.ok("pause", "--all", "--wait")
    bank.enqueue("quick", 1)
    assert "everything is still paused" in project.ok("resume", bank.queue("quick"))
    problems = project.command("check", "problems").out.partition("\n")[2]  # The first line is a summary.
    assert problems.count("Everything was paused") == 1
    assert "a migration" in problems
    assert "No worker" not in problems
    result = project.command("worker", "--until-empty")
    assert result.status == 1
    assert "has ready jobs; to resume: postroom resume --all" in result.err
    assert bank.started("quick") == []
    result = project.command("resume", "--all")
    assert (result.status, result.err) == (0, "No worker is running, so no job starts until you start one.\n")
    assert f"{bank.queue('ordered')} is still paused" in result.out
    assert bank.paused() == {"ordered"}
    with bank.worker() as worker:
        eventually(lambda: bank.started("quick") == [0], worker)


def test_a_frozen_worker_is_unknown_and_never_idle(bank: Bank) -> None:
    (bank.project.folder / "release").touch()
    bank.enqueue("quick", 1)
    with bank.worker() as worker:
        eventually(lambda: bank.started("quick") == [0], worker)
        with bank.frozen(worker):
            result = bank.project.command("pause", "--all", "--wait", "--timeout", "1")
        assert result.status == 1
        assert "unknown: a worker of" in result.err
        assert "no job is running" not in result.out
        assert "no job is running" in bank.project.ok("pause", "--all", "--wait")


@pytest.mark.slow
def test_a_disconnected_worker_is_unknown_until_it_returns(bank: Bank) -> None:
    project = bank.project
    port = urlsplit(project.broker).port
    if port is None:
        pytest.skip("SQLite has no connection that could be lost")
    bank.enqueue("blocked", 1)
    with closing(Proxy(port)) as proxy, bank.worker("--broker", proxy.through(project.broker)) as worker:
        eventually(lambda: bank.started("blocked") == [0], worker)
        assert project.command("pause", "--all", "--wait", "--timeout", "1").status == 1
        proxy.redirect(None)
        result = project.command("pause", "--all", "--wait", "--timeout", "2")
        assert result.status == 1
        assert f"{worker.pid}" in result.err.partition("does not answer, and has not stopped")[0]
        assert "no job is running" not in result.out
        (project.folder / "release").touch()
        proxy.redirect(port)
        assert "no job is running" in project.ok("pause", "--all", "--wait")
    assert bank.started("blocked") == [0]


@pytest.mark.slow
def test_a_worker_that_was_killed_on_this_host_delays_no_pause(bank: Bank) -> None:
    bank.enqueue("blocked", 1)
    worker = bank.project.start("worker", "--processes", "1")
    try:
        eventually(lambda: bank.started("blocked") == [0], worker)
    finally:
        worker.kill()
        worker.communicate(timeout=TIMEOUT)
    assert "no job is running" in bank.project.ok("pause", "--all", "--wait", "--timeout", "15")


@pytest.mark.slow
def test_the_pause_of_all_queues_holds_jobs_and_flows_in_several_workers(bank: Bank) -> None:
    names = ["quick", "ordered", "payouts"]
    for name in names:
        bank.enqueue(name, COUNT)
    with bank.worker() as worker, bank.worker():
        eventually(lambda: all(bank.started(name) for name in names), worker)
        assert "no job is running" in bank.project.ok("pause", "--all", "--wait")
        started = [bank.started(name) for name in names]
        assert sum(map(len, started)) < len(names) * COUNT
        assert bank.paused() >= {*names, "payouts.steps"}
        with bank.worker():
            eventually(lambda: bank.workers("quick") == 3, worker)
            assert [bank.started(name) for name in names] == started
            bank.project.ok("resume", "--all")
            eventually(lambda: all(len(bank.started(name)) >= COUNT for name in names), worker)
    assert [bank.started(name) for name in names] == [list(range(COUNT))] * len(names)


def test_a_pause_that_is_not_confirmed_fails(bank: Bank) -> None:
    bank.enqueue("quick", 1)
    with bank.worker() as worker:
        eventually(lambda: bank.started("quick") == [0], worker)
        with bank.frozen(worker):
            result = bank.project.command("pause", bank.queue("quick"))
    assert result.status == 1
    assert "The pause stays in force" in result.err
    assert bank.paused() == {"quick"}


def test_a_second_pause_keeps_the_first(project: Project) -> None:
    project.environment["SUDO_USER"] = "ada"
    project.ok("pause", project.invites, "--reason", "the bank is down")
    with closing(connect(project.broker)) as broker:
        first = latest_pauses(broker, [project.invites])
        project.environment["SUDO_USER"] = "grace"
        assert 'by ada. The reason was "the bank is down".' in project.ok("pause", project.invites)
        assert latest_pauses(broker, [project.invites]) == first


@pytest.mark.parametrize("order", [1, -1], ids=["before", "meanwhile"])
def test_resuming_a_group_leaves_a_separate_pause(local: Project, order: int) -> None:
    bank = Bank(local)
    for name in [bank.queue("payouts"), "money"][::order]:
        local.ok("pause", name)
    assert bank.paused() == {"quick", "payouts", "payouts.steps"}
    assert f"{bank.queue('payouts')} is still paused" in local.ok("resume", "money")
    assert bank.paused() == {"payouts", "payouts.steps"}
    local.ok("resume", bank.queue("payouts"))
    assert bank.paused() == set()


@pytest.mark.parametrize(
    "arguments",
    [[], ["*"], ["q", "--all"], ["--all", "--key", "7"], ["q", "--timeout", "5"], ["q", "--key", "7", "--wait"]],
)
def test_contradictory_arguments_are_refused(local: Project, arguments: list[str]) -> None:
    assert local.command("pause", *arguments).status == 2
