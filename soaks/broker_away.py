"""The broker is away while a web server under load publishes in its transactions, and two relays run all the time.

gunicorn, two processes of eight threads, each request a transaction with one insert and one event for one of three
queues. Held if no request fails; if the slowest hundredth, while the broker is away and over all, takes less than
three times what the middle one takes; and if all events arrive afterwards, those of each thread in the order of its
commits. Those whose publish was cut by the kill may come twice: the first of each counts.

How long requests take is only told by a machine that does nothing else: ``others_delay_p99_ms`` is what others take
from it, and should be below 1. Where it is not, ``chrt -r 1 make soak CASE=broker-away`` has the case go first.
"""

import contextlib
import json
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from statistics import quantiles
from typing import Any

from msgspec import Struct

from postroom.base.wire.message import Message
from testbed.database import Database
from testbed.postgres import Postgres
from testbed.processes import cpu
from testbed.rabbit import free_ports
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, executors_of, scene, until
from testbed.waiting import STARTUP_TIMEOUT

QUEUES = [f"away-{number}" for number in range(3)]
TABLE = "CREATE TABLE entries (queue varchar(20) NOT NULL, session varchar(40) NOT NULL, number integer NOT NULL)"
SETTINGS = {"DJANGO_SETTINGS_MODULE": "soaks.apps.site_settings"}


Process = subprocess.Popen[bytes]
Entry = tuple[str, str, int]
"""Queue, thread, and the number among its own."""


class Plan(Struct, frozen=True):
    """Seconds before the broker goes, while it is away, and of load after that; requests a second."""

    before: float
    away: float
    after: float
    rate: float


class Request(Struct):
    """When it was sent, how long it took, and the answer's status; 0: none."""

    at: float
    took: float
    status: int


def run(short: bool = False) -> Result:
    """RabbitMQ is killed and away for 60 s, the database is PostgreSQL. In the short form both are SQLite, the broker
    is locked for 3 s, and how long requests take is no goal: whoever runs it has other things to do as well."""
    result = Result("broker-away")
    with scene("sqlite" if short else "rabbitmq") as here, _database(here) as database:
        _soak(here, database, Plan(1, 3, 2, 50) if short else Plan(15, 60, 20, 200), short, result)
    return result


@contextlib.contextmanager
def _database(here: Scene) -> Iterator[Database]:
    if here.server is not None:
        with Postgres() as server:
            yield server.create("away")
        return
    path = str(here.folder / "site.db")
    django = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": path,
        "OPTIONS": {"timeout": 20, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL"},
    }
    yield Database("sqlite", django, lambda: sqlite3.connect(path), f"sqlite:///{path}")


def _soak(here: Scene, database: Database, plan: Plan, short: bool, result: Result) -> None:
    environment = {**SETTINGS, "SITE_DATABASE": json.dumps(database.django)}
    _make_tables(database, here.environment(**environment))
    (port,) = free_ports(1)
    server = here.start(
        *("-m", "gunicorn", "soaks.apps.site:application", "--workers=2", "--threads=8"),
        *(f"--bind=127.0.0.1:{port}", "--keep-alive=75", "--log-level=warning"),
        **environment,
    )
    relays = [here.start("-m", "postroom", "relay", "--app", "django", **environment) for _ in range(2)]
    if not until(lambda: _load(here, port, 20, 0.5)[0].status == 200, STARTUP_TIMEOUT):
        raise RuntimeError(here.log())
    _load(here, port, plan.rate, 1)  # what a first request opens and imports
    seconds = plan.before + plan.away + plan.after
    with ThreadPoolExecutor(1) as pool, contextlib.closing(here.broker()) as broker:
        load = pool.submit(_load, here, port, plan.rate, seconds)
        with _cpu(server, relays, plan.rate, result, "before"):
            time.sleep(plan.before)
        gone = time.time()
        with _away(here), _cpu(server, relays, plan.rate, result, "away"):
            result.note(others_delay_p99_ms=_sleep(plan.away))
            progress(f"{_waiting(database)} events wait")
            given = time.time()
            meanwhile = _load(here, port, 20, 0.5)
        back = time.time()
        left = until(lambda: _waiting(database, back) == 0, 120)
        result.at_most("seconds_until_all_is_delivered", time.time() - back if left else 999, 120 if short else 30)
        requests = load.result() + meanwhile
        committed = _committed(database)
        until(lambda: _waiting(database) == 0, 60)
        came = {queue: broker.peek(queue, 1_000_000) for queue in QUEUES}
    first = _without_repeats(came)
    result.note(requests=len(requests), events=len(committed), repeated=sum(map(len, came.values())) - len(first))
    result.at_most("failed_requests", sum(request.status != 200 for request in requests), 0)
    result.at_most("lost", len(committed - set(first)), 0)
    result.at_most("never_committed", len(set(first) - committed), 0)
    result.at_most("out_of_order", _out_of_order(first), 0)
    result.at_least("answered_while_away", sum(request.status == 200 for request in meanwhile), 10)
    if not short:
        _note_times(result, "before", [request.took for request in requests if request.at < gone])
        away = _note_times(result, "away", [request.took for request in requests if gone < request.at < given])
        result.at_most("away_p99_by_median", away, 3)
        overall = _note_times(result, "all", [request.took for request in requests])
        result.at_most("all_p99_by_median", overall, 3)


def _make_tables(database: Database, environment: Mapping[str, str]) -> None:
    migrate = [sys.executable, "-m", "django", "migrate", "--verbosity=0"]
    subprocess.run(migrate, cwd=ROOT, env=environment, check=True)
    with contextlib.closing(database.connect()) as connection:
        connection.cursor().execute(TABLE)
        connection.commit()


def _load(here: Scene, port: int, rate: float, seconds: float) -> list[Request]:
    """From a process of its own."""
    command = [sys.executable, "-m", "soaks.load", str(port), "/", str(rate), str(seconds)]
    ended = subprocess.run(command, cwd=ROOT, env=here.environment(), stdout=subprocess.PIPE, text=True, check=True)
    lines = [line.split() for line in ended.stdout.splitlines()]
    return [Request(float(at), float(took), int(status)) for at, took, status in lines]


@contextlib.contextmanager
def _away(here: Scene) -> Iterator[None]:
    """RabbitMQ is killed; the SQLite broker's file is locked."""
    if here.server is not None:
        here.server.kill()
        yield
        here.server.start()
        return
    with contextlib.closing(sqlite3.connect(here.database, timeout=20, isolation_level=None)) as broker:
        broker.execute("BEGIN IMMEDIATE")
        yield
        broker.execute("ROLLBACK")


def _sleep(seconds: float) -> float:
    """Sleeps in short naps. Returns by how many milliseconds the slowest hundredth was late: what this machine takes
    from anybody, whatever the server does."""
    end, late = time.monotonic() + seconds, []
    while (before := time.monotonic()) < end:
        time.sleep(0.005)
        late.append(time.monotonic() - before - 0.005)
    return round(quantiles(late, n=100)[98] * 1000, 2)


@contextlib.contextmanager
def _cpu(server: Process, relays: list[Process], rate: float, result: Result, phase: str) -> Iterator[None]:
    """Notes what the server takes of the processor for each request, in milliseconds, and the relays, in percent."""

    def used() -> tuple[float, float]:
        return sum(map(cpu, executors_of(server.pid))), sum(cpu(relay.pid) for relay in relays)

    start, before = time.monotonic(), used()
    yield
    seconds = time.monotonic() - start
    of_server, of_relays = (after - earlier for after, earlier in zip(used(), before, strict=True))
    result.note(**{f"{phase}_cpu_ms_a_request": round(of_server / seconds / rate * 1000, 2)})
    result.note(**{f"{phase}_cpu_percent_of_relays": round(of_relays / seconds * 100, 1)})


def _rows(database: Database, statement: str) -> list[tuple[Any, ...]]:
    with contextlib.closing(database.connect()) as connection:
        cursor = connection.cursor()
        cursor.execute(statement)
        return list(cursor.fetchall())


def _waiting(database: Database, before: float = 1e12) -> int:
    """How many events of before this time wait in the outbox."""
    return int(_rows(database, f"SELECT COUNT(*) FROM postroom_outbox WHERE published < {before}")[0][0])


def _committed(database: Database) -> set[Entry]:
    return set(_rows(database, "SELECT queue, session, number FROM entries"))


def _without_repeats(came: dict[str, list[Message]]) -> list[Entry]:
    """What came, in its order, each event the first time."""
    found = {}
    for queue, messages in came.items():
        for message in messages:
            if message.id not in found:
                body = json.loads(message.body)
                found[message.id] = queue, body["session"], body["number"]
    return list(found.values())


def _out_of_order(came: list[Entry]) -> int:
    """How many came after a later one of their thread's to their queue."""
    latest: dict[tuple[str, str], int] = {}
    wrong = 0
    for queue, session, number in came:
        wrong += number < latest.get((queue, session), 0)
        latest[queue, session] = max(number, latest.get((queue, session), 0))
    return wrong


def _note_times(result: Result, phase: str, took: list[float]) -> float:
    """Notes how long the requests took, and returns the ratio of the 99th percentile to the median."""
    percent = quantiles(took, n=100)
    middle, slow = percent[49], percent[98]
    result.note(**{f"{phase}_median_ms": round(middle * 1000, 2), f"{phase}_p99_ms": round(slow * 1000, 2)})
    result.note(**{f"{phase}_slowest_ms": round(max(took) * 1000, 2)})
    result.note(**{f"{phase}_p99_by_median": round(slow / middle, 2)})
    return slow / middle
