"""The measurements that only the bench ``postgresql`` has: of bare statements, of other systems, beside an open
transaction, and with a million waiting events."""

import asyncio
import math
import time
from contextlib import AbstractContextManager, closing
from functools import partial
from statistics import median
from threading import Thread
from typing import Any

import msgspec
import psycopg

from benchmarks.apps.count import Visit, visit
from benchmarks.apps.drain import singles
from benchmarks.peers.postgresql import PEERS
from benchmarks.speed.bench import MOST_DRAINED, PEERS_PYTHON, Bench, Figures, Start
from postroom import Queue, queue_json_publish_many
from postroom.base.wire.message import new_id
from postroom.brokers.session import Delivery, Session
from testbed.postgres import Postgres
from testbed.rabbit import kill_group
from testbed.result import progress
from testbed.scene import Scene
from testbed.waiting import TIMEOUT, eventually

PAGE = 500
"""Rows that one bare DELETE deletes."""

BARE = """
DROP TABLE IF EXISTS bare;
CREATE TABLE bare (LIKE postroom.events INCLUDING DEFAULTS INCLUDING IDENTITY, PRIMARY KEY (seq))
"""
INSERT = """
INSERT INTO bare (published, lane, id, body) SELECT * FROM unnest(%s::float8[], %s::text[], %s::text[], %s::bytea[])
"""

PUBLISHED = 10_000
"""Of a larger backlog, so many events are published. The rest are copies that the server makes."""

# A table's columns, but for those that a function fills.
COLUMNS = """
SELECT string_agg(quote_ident(column_name), ', ') FROM information_schema.columns
WHERE table_name = %s AND is_identity = 'NO' AND strpos(coalesce(column_default, ''), '(') = 0
"""

TIMES = 5

RATE, TOGETHER = 1000, 50
"""Events a second beside an open transaction, in lists of so many."""

OVERRUN = 10
"""A system whose events wait so many times as long as at first is measured no further."""

Connection = psycopg.Connection[Any]


class PostgreSQLBench(Bench):
    """``size`` divides all numbers of events, and the minutes."""

    def __init__(self, here: Scene, size: int) -> None:
        super().__init__(here, size)
        assert isinstance(here.server, Postgres)
        self._server = here.server
        self._databases: dict[str, str] = {}
        self._broker.declare("singles")  # makes the tables

    # Bare statements, on a table with the same rows and only a primary key

    def bare_delete(self, full: int) -> Figures:
        """Deletes the events of a backlog by lists, each in a transaction."""
        self.fill(singles, self.events(full))
        with _connected(self.here.url) as connection:
            connection.execute(BARE)
            connection.execute("INSERT INTO bare SELECT * FROM postroom.events WHERE lane = 'singles'")
            _rest(connection, "bare")
            connection.execute("SET enable_seqscan = off")
            rows = connection.execute("SELECT seq FROM bare ORDER BY seq LIMIT %s", [MOST_DRAINED]).fetchall()
            numbers = [number for (number,) in rows]
            start = time.monotonic()
            for first in range(0, len(numbers), PAGE):
                page = numbers[first : first + PAGE]
                connection.execute("DELETE FROM bare WHERE seq = ANY (%s::bigint[])", [page], prepare=True)
            return {"rate": len(numbers) / (time.monotonic() - start)}

    def bare_insert(self, way: str, full: int, option: int) -> Figures:
        """As ``publish``: rows ``one`` by one from so many threads, each with its own connection, or ``many``."""
        threads, together = (option, 1) if way == "one" else (1, option)
        lists = max(1, self.events(full) // together // threads)
        rows = [
            [time.time()] * together,
            ["singles"] * together,
            [new_id() for _ in range(together)],
            [_body(number) for number in range(together)],
        ]

        def insert(connection: Connection) -> None:
            for _ in range(lists):
                connection.execute(INSERT, rows, prepare=True)

        connections = [psycopg.connect(self.here.url, autocommit=True) for _ in range(threads)]
        connections[0].execute(BARE)
        inserting = [Thread(target=insert, args=[connection]) for connection in connections]
        start = time.monotonic()
        for thread in inserting:
            thread.start()
        for thread in inserting:
            thread.join()
        took = time.monotonic() - start
        for connection in connections:
            connection.close()
        return {"rate": lists * together * threads / took}

    def bare_latency(self, full: int, rate: int) -> Figures:
        """One thread inserts a row and notifies another, which reads it. Milliseconds from begin to end."""
        waits: list[float] = []
        events = self.events(full)
        with _connected(self.here.url) as writing, _connected(self.here.url) as reading:
            writing.execute(BARE)
            reading.execute("LISTEN bare")

            def read() -> None:
                while len(waits) < events and (notified := [*reading.notifies(timeout=TIMEOUT, stop_after=1)]):
                    for each in notified:
                        row = reading.execute("SELECT published, body FROM bare WHERE id = %s", [each.payload])
                        waits.append(1000 * (time.monotonic() - row.fetchall()[0][0]))

            reader = Thread(target=read)
            reader.start()
            due = time.monotonic()
            for number in range(events):
                time.sleep(max(0.0, due - time.monotonic()))
                due += 1 / rate
                with writing.transaction():
                    writing.execute(INSERT, [[time.monotonic()], ["bare"], [str(number)], [_body(0)]], prepare=True)
                    writing.execute("SELECT pg_notify('bare', %s)", [str(number)], prepare=True)
            reader.join()
        waits.sort()
        return {"p50": waits[events // 2], "p99": waits[events * 99 // 100]}

    def session(self, full: int) -> Figures:
        """The broker's session alone takes a backlog: no consumer, no worker."""
        self.fill(singles, self.events(full))
        events = min(self.events(full), MOST_DRAINED)
        return {"rate": events / asyncio.run(self._take(events, 1000))}

    # Peers

    def missing_peers(self) -> list[str]:
        """Those that are not installed, or not as they must be."""
        if not PEERS_PYTHON.exists():
            return list(PEERS)
        return [name for name in PEERS if self.here.start_program(*_words(name, "check")).wait(60) != 0]

    def drain_peer(self, name: str, full: int) -> Figures:
        """A peer takes the first jobs of a backlog."""
        peer, jobs = PEERS[name], self.events(full)
        with _connected(self._database(name)) as connection:
            connection.execute(f"TRUNCATE {peer.table} CASCADE")
            self._run_peer(name, "many", min(jobs, PUBLISHED), 1000)
            _multiply(connection, peer.table, jobs)
        drained, url = min(jobs, peer.drained), self._database(name)
        return self.drained("peer", _words(name, "work"), drained, kill_group, POSTROOM_BROKER=url)

    def publish_peer(self, name: str, way: str, full: int, option: int) -> Figures:
        """As ``publish``."""
        return self._run_peer(name, way, max(option, self.events(full)), option)

    def latency_peer(self, name: str, full: int, rate: int) -> Figures:
        """As ``latency``."""
        events = self.events(full)
        with self._peer_at_work(name):
            self._run_peer(name, "steady", events, rate, 1)
            return self.waits(events)

    def _run_peer(self, name: str, *words: object) -> Figures:
        """See ``benchmarks.peers.postgresql.__main__``."""
        return self.measured(*_words(name, *words), POSTROOM_BROKER=self._database(name))

    def _database(self, name: str) -> str:
        """The URL of the peer's own database, with its tables."""
        if name not in self._databases:
            self._server.create(name)
            url = self._databases[name] = self._server.address(name)
            if self.here.start_program(*_words(name, "install"), POSTROOM_BROKER=url).wait(60) != 0:
                raise RuntimeError(f"{name} did not make its tables:\n{self.here.log()[-3000:]}")
        return self._databases[name]

    def _peer_at_work(self, name: str) -> AbstractContextManager[None]:
        """Starts the peer's worker on an empty queue, because the jobs of earlier rows would count as latency."""
        with _connected(self._database(name)) as connection:
            connection.execute(f"TRUNCATE {PEERS[name].table} CASCADE")
        work = partial(self.here.start_program, *_words(name, "work"), POSTROOM_BROKER=self._database(name))
        return self.at_work(work, partial(self._run_peer, name, "one", 1, 1))

    # Beside an open transaction

    def beside_snapshot(self, periods: int, full_seconds: float) -> Figures:
        """Another session keeps a snapshot while events are published and consumed. How long they wait, in
        milliseconds, in the first of so many periods and in the last."""
        seconds = full_seconds / self._size
        with self.at_work():
            words = ("-m", "benchmarks.apps.publishing", "lists", str(_steady(periods, seconds)), str(RATE))
            return self._with_snapshot(self.here.url, partial(self.here.start, *words), periods, seconds)

    def peer_beside_snapshot(self, name: str, periods: int, full_seconds: float) -> Figures:
        """The same for a peer."""
        seconds = full_seconds / self._size
        with self._peer_at_work(name):
            url, words = self._database(name), _words(name, "steady", _steady(periods, seconds), RATE, TOGETHER)
            publisher = partial(self.here.start_program, *words, POSTROOM_BROKER=url)
            return self._with_snapshot(url, publisher, periods, seconds)

    def _with_snapshot(self, url: str, publisher: Start, periods: int, seconds: float) -> Figures:
        medians: list[float] = []
        events = 0
        with _connected(url) as other, (self.here.folder / "waits").open() as waits:
            other.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            other.execute("SELECT count(*) FROM pg_class")
            publishing = publisher()
            eventually(waits.read, self.here.log)
            start = time.monotonic()
            while len(medians) < periods and (not medians or medians[-1] < OVERRUN * medians[0]):
                time.sleep(max(0.0, start + (len(medians) + 1) * seconds - time.monotonic()))
                found = [float(line) for line in waits.read().split()]
                events += len(found)
                medians.append(1000 * median(found) if found else math.inf)
                progress(f"period {len(medians)}: {len(found)} events waited {medians[-1]:.1f} ms")
            kill_group(publishing)
        rate = events / len(medians) / seconds
        return {"first": medians[0], "last": medians[-1], "periods": len(medians), "rate": rate}

    # With many waiting events

    def backlog(self, events: int) -> Figures:
        """While so many events wait: the milliseconds for publishing a thousand, for taking and finishing a thousand,
        and for the numbers of all queues."""
        self.fill(singles, events)
        took: list[tuple[float, float, float]] = []
        for _ in range(TIMES):
            start = time.monotonic()
            queue_json_publish_many(singles, [visit(number) for number in range(1000)])
            published = time.monotonic()
            asyncio.run(self._take(1000, 100))
            taken = time.monotonic()
            self._broker.all_figures(self._broker.queues())
            took.append((published - start, taken - published, time.monotonic() - taken))
        medians = [1000 * median(each) for each in zip(*took, strict=True)]
        return dict(zip(("publish", "take", "queues"), medians, strict=True))

    async def _take(self, events: int, prefetch: int) -> float:
        """Finishes events as they come. Returns the seconds from the first to the last."""
        taker = Taker(events)
        taker.session = self._broker.session(asyncio.get_running_loop(), taker, "bench")  # type: ignore[arg-type]
        await taker.session.open()
        taker.session.subscribe("singles", prefetch)
        await asyncio.wait_for(taker.done.wait(), TIMEOUT)
        taker.session.unsubscribe("singles")
        await taker.session.close()
        return taker.last - taker.first

    def fill(self, queue: Queue[Visit], events: int) -> None:
        """So many events, and no others, wait in the queue."""
        super().fill(queue, min(events, PUBLISHED))
        with _connected(self.here.url) as connection:
            _multiply(connection, "postroom.events", events, f"lane = '{queue.name}'")


class Taker:
    """A listener that finishes events as they come. ``first`` and ``last``: when they came."""

    session: Session

    def __init__(self, events: int) -> None:
        self._left = events
        self.first = self.last = 0.0
        self.done = asyncio.Event()

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        self.last = time.monotonic()
        self.first = self.first or self.last
        self.session.ack(deliveries)
        self._left -= len(deliveries)
        if self._left <= 0:
            self.done.set()


def _body(number: int) -> bytes:
    return msgspec.json.encode(visit(number))


def _words(name: str, *words: object) -> list[str]:
    """The command that runs a peer."""
    return [str(PEERS_PYTHON), "-m", "benchmarks.peers.postgresql", name, *map(str, words)]


def _steady(periods: int, seconds: float) -> int:
    """How many events a publisher needs: it is killed before it has published all."""
    return math.ceil((periods + 1) * seconds * RATE) + 10 * RATE


def _connected(url: str) -> closing[Connection]:
    return closing(psycopg.connect(url, autocommit=True))


def _multiply(connection: Connection, table: str, rows: int, which: str = "true") -> None:
    """Adds copies of its rows, or of some, to a table until it has so many of them."""
    ((columns,),) = connection.execute(COLUMNS, [table.rpartition(".")[2]]).fetchall()
    connection.execute("SET session_replication_role = replica")  # without triggers
    found = f"FROM {table} WHERE {which}"
    while (missing := rows - connection.execute(f"SELECT count(*) {found}").fetchall()[0][0]) > 0:
        connection.execute(f"INSERT INTO {table} ({columns}) SELECT {columns} {found} LIMIT {missing}")
    _rest(connection, table)


def _rest(connection: Connection, table: str) -> None:
    """The server does at once what it would do during the next measurement."""
    connection.execute(f"VACUUM ANALYZE {table}")
    connection.execute("CHECKPOINT")
