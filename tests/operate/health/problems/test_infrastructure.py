"""The problems of disks, databases and live servers."""

import asyncio
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from postroom import configure
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.report import ConsumerReport
from postroom.base.system.disks import Disk
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.postgresql import open_transactions
from postroom.live.server import LiveServer
from postroom.operate.health.problems import infrastructure
from postroom.operate.health.problems.infrastructure import find_infrastructure_problems
from testbed.postgres import Postgres
from testbed.rabbit import RabbitNode, free_ports
from testbed.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.usefixtures("own_registry")

SECRET = "s" * 32
GIB = 1 << 30


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    with closing(connect(f"sqlite:///{tmp_path}/postroom.db")) as broker:
        yield broker


def fake_disk_usage(monkeypatch: pytest.MonkeyPatch, free: int, size: int, flags: int = 0) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((1, 1, size, free, free, 0, 0, 0, flags, 255)))


@pytest.mark.parametrize(
    ("free", "size", "flags", "levels"),
    [
        (GIB, 20 * GIB, 0, [Level.WARNING]),
        (GIB // 10, 20 * GIB, 0, [Level.CRITICAL]),
        (50 * GIB, 1000 * GIB, 0, []),
        (GIB // 20, GIB // 16, 0, []),
        (0, GIB, os.ST_RDONLY, []),
    ],
)
def test_the_free_space_beside_an_sqlite_file_decides_the_level(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, free: int, size: int, flags: int, levels: list[Level]
) -> None:
    fake_disk_usage(monkeypatch, free, size, flags)
    assert [problem.level for problem in find_infrastructure_problems(broker)] == levels


@pytest.mark.postgres
def test_a_low_disk_of_a_local_postgresql_server_is_reported(
    postgres_server: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    postgres_server.create("low_disk")
    fake_disk_usage(monkeypatch, GIB, 20 * GIB)
    with closing(connect(postgres_server.address("low_disk"))) as broker:
        (problem,) = find_infrastructure_problems(broker)
    assert f"Only 1,024 MiB (5%) are free on the disk of {postgres_server.folder.resolve()}/data" in problem.what


def test_consumers_on_one_host_have_one_disk(broker: Broker) -> None:
    reports = [
        ConsumerReport("c", "q", 1, 1, None, 0, 0, 0, None, None, disks=[Disk(host, "/srv", GIB, 20 * GIB)])
        for host in ("a", "a", "b")
    ]
    assert [problem.subject for problem in find_infrastructure_problems(broker, reports)] == [
        "disk a:/srv",
        "disk b:/srv",
    ]


def test_a_locked_file_is_reported_until_it_is_released(broker: Broker, tmp_path: Path) -> None:
    broker.declare("q")
    broker._handle.timeout = 0.1  # type: ignore[attr-defined]
    with closing(sqlite3.connect(tmp_path / "postroom.db", isolation_level=None)) as forgotten:
        forgotten.execute("BEGIN IMMEDIATE")
        (problem,) = find_infrastructure_problems(broker)
    assert (problem.state, "is locked by another program" in problem.what) == (CheckState.NO_WRITES, True)
    assert find_infrastructure_problems(broker) == []


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_memory_alarm_of_rabbitmq_is_reported_while_it_lasts(rabbit_node: RabbitNode, rabbit_vhost: str) -> None:
    with closing(connect(rabbit_vhost)) as broker:
        broker.declare("q")
        assert broker.hazards() == []
        rabbit_node.set_memory("{absolute, 1000000}")
        try:
            eventually(
                lambda: [problem.state for problem in find_infrastructure_problems(broker)] == [CheckState.NO_WRITES],
                "an alarm",
            )
        finally:
            rabbit_node.set_memory("0.6")
        eventually(lambda: broker.hazards() == [], "the alarm ends")


def open_database() -> object:
    """Stands for the application's function that the setting ``outbox`` names."""
    raise NotImplementedError


@pytest.mark.postgres
def test_an_open_transaction_is_reported_with_the_tables_that_it_locks(
    broker: Broker, postgres_server: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = postgres_server.create("forgotten")
    postgres_server.execute("CREATE TABLE orders (id int)", "forgotten")
    monkeypatch.setitem(globals(), "open_database", database.connect)
    monkeypatch.setattr(open_transactions, "IDLE_TRANSACTION", 0.0)
    configure(outbox=f"{__name__}:open_database")
    with closing(database.connect()) as forgotten:
        forgotten.cursor().execute("INSERT INTO orders VALUES (1)")
        (problem,) = find_infrastructure_problems(broker)
    assert "Its rows in orders stay locked" in problem.what


def test_a_live_server_is_a_problem_before_it_starts_and_after_it_stops(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    (port,) = free_ports(1)
    configure(live_url=f":{port}/live/")
    assert find_infrastructure_problems(broker) == [], "the application has no live events"
    configure(live_url=f":{port}/live/", live_secret=SECRET)
    assert [problem.state for problem in find_infrastructure_problems(broker)] == [CheckState.NO_LIVE_SERVER]

    async def serve() -> None:
        serving = asyncio.create_task(LiveServer(broker, SECRET).run("127.0.0.1", port))
        await asyncio.to_thread(eventually, lambda: not find_infrastructure_problems(broker), "a heartbeat")
        serving.cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.wait_for(serving, TIMEOUT)

    asyncio.run(serve())
    monkeypatch.setattr(infrastructure, "LIVE_SILENCE", 0.0)
    (problem,) = find_infrastructure_problems(broker)
    assert (problem.level, problem.what.rpartition(":")[2]) == (Level.CRITICAL, f"{port}.")
