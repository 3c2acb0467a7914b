"""The installations of the bench ``growth``: a broker, workers and a web process, and what they consume."""

import json
import sqlite3
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from os.path import commonprefix
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.speed.bench import Figures
from benchmarks.speed.standalone import copy_application
from testbed.postgres import Postgres
from testbed.processes import connections, cpu_of_ended_children, exact_cpu, pss, tree
from testbed.scene import PRODUCT, ROOT, Scene, scene
from testbed.waiting import STARTUP_TIMEOUT, eventually

MAX_BACKLOG = 50_000
SEGMENT = 250
"""The number of real attempts whose rows are copied to fill the history."""
HISTORY_SECONDS = 6 * 86400
ROWS_AT_ONCE = 50_000
"""The number of copies in one transaction. On SQLite, the workers wait for it."""
SERVER_OPTIONS = (
    "shared_preload_libraries=pg_stat_statements",
    "pg_stat_statements.track_planning=on",
    "max_connections=300",
)


class Size(NamedTuple):
    """``stored`` jobs are in the ``store``: ready, delayed, dead, kept or history."""

    jobs: int
    workers: int
    store: str = ""
    stored: int = 0

    def __str__(self) -> str:
        stored = f", {self.stored:,} {self.store}" if self.store else ""
        return f"{self.jobs:,} jobs, {self.workers} workers{stored}"


class OperationFailed(Exception):
    """The web process has got an error or a wrong answer, or has reached the time limit."""


class Application:
    """Runs ``benchmarks.apps.growth`` with the Postroom that is first in ``path``."""

    def __init__(self, here: Scene, jobs: int, path: str) -> None:
        self.here = here
        self._environment = {
            "GROWTH_JOBS": str(jobs),
            "POSTROOM_APP": "benchmarks.apps.growth",
            "POSTROOM_PUBLISH_TIMEOUT": "60",
            "PYTHONPATH": f"{path}:{here.folder}:{ROOT}",
        }
        copy_application(here, "growth")
        (here.folder / "times").write_bytes(bytes(8 * MAX_BACKLOG))
        self.client = here.talk_to("-m", "benchmarks.apps.growth_client", **self._environment)

    def start_worker(self) -> subprocess.Popen[bytes]:
        return self.here.start("-m", "postroom", "worker", "--app", "growth", **self._environment)

    def ask(self, method: str, *arguments: object, limit: float = STARTUP_TIMEOUT) -> Any:
        """Calls a method of the web process's ``Client``. Raises OperationFailed."""
        assert self.client.stdin is not None
        assert self.client.stdout is not None
        print(json.dumps([limit, method, *arguments]), file=self.client.stdin, flush=True)
        answer = json.loads(self.client.stdout.readline())
        if "error" in answer:
            raise OperationFailed(f"{method}{arguments}: {answer['error']}")
        return answer["value"]


class Installation:
    """An application of one size, with a server of its own."""

    def __init__(self, here: Scene, size: Size, tables: SQLiteTables | PostgreSQLTables) -> None:
        self.size = size
        self._tables = tables
        self.application = Application(here, size.jobs, tables.python_path)
        self._workers = [self.application.start_worker() for _ in range(size.workers)]
        eventually(
            lambda: here.log().count("consuming") >= size.workers, here.log, STARTUP_TIMEOUT + 10 * size.workers
        )
        if size.store:
            self._fill()
        self.application.ask("add_delayed")
        if size.store != "ready":  # that queue is paused by now
            self.application.ask("add_kept")
        self.application.ask("add_history", 1)

    def totals(self) -> Figures:
        """Returns what has been consumed so far, and the time by ``clock``. CPU times are in milliseconds."""
        return {
            "client_ms": _cpu_ms(tree(self.application.client.pid)),
            "workers_ms": _cpu_ms(self._worker_processes()),
            **self._tables.totals(),
            "clock": time.monotonic(),
        }

    def footprint(self) -> Figures:
        """Returns what a worker and the web process hold now."""
        processes = self._worker_processes()
        figures = {"worker_mb": sum(map(pss, processes)) / self.size.workers}
        if isinstance(self._tables, PostgreSQLTables):
            port = self._tables.server.port
            figures["worker_connections"] = connections(processes, port) / self.size.workers
            figures["web_connections"] = connections([self.application.client.pid], port)
        return figures

    def _worker_processes(self) -> list[int]:
        return [pid for worker in self._workers for pid in tree(worker.pid)]

    def _fill(self) -> None:
        """Has Postroom store a sample, and copies its rows."""
        store = self.size.store
        if store == "history":
            self.application.ask("add_history", SEGMENT)
            self._copy_history(self.size.stored // SEGMENT)
        else:
            if store == "ready":
                self.application.ask("add_kept")
                self.application.ask("pause")
            self.application.ask(f"add_{store}")
            table, sample = self._tables.samples[store]
            column = "event" if store == "kept" else "id"
            new_id = f"substr({column}, 1, 18) || CAST(10000000 + n AS text)"
            self._copy(table, sample, self.size.stored, {column: new_id})
        self._tables.settle()

    def _copy_history(self, copies: int) -> None:
        """The copies are merged segments, spread over the last days."""
        age = f"({copies} + 1 - n) * {HISTORY_SECONDS // copies}"
        segment = self._tables.segment_id(age)
        changes = {"first": f"first - {age}", "last": f"last - {age}", "hour": self._tables.merged_hour}
        for table in ("history_bodies", "history_keys"):
            self._copy(table, "", copies, {"segment": f"segment + {segment}"})
        self._copy("history", "", copies, {"id": f"id + {segment}", **changes})
        self._set_id_ranges(HISTORY_SECONDS // copies)

    def _set_id_ranges(self, seconds: float) -> None:
        """Gives each copy the range of the ids that were made in its ``seconds``, as a worker would have done.
        Release 0.5.0 has no such ranges."""
        with self._tables.connect("history") as connection:
            if ("history_ranges",) not in connection.execute(self._tables.list_tables).fetchall():
                return
            copies = connection.execute("SELECT segment, last FROM history_ranges WHERE low = ''").fetchall()
            connection.execute("BEGIN")
            for segment, last in copies:
                low = _start_of_id(last - seconds)
                high = _start_of_id(last)
                prefix = commonprefix([low, high])  # noqa: RUF071 - these are no paths
                bounds = f"prefix = '{prefix}', low = '{low}', high = '{high}'"
                connection.execute(f"UPDATE history_ranges SET {bounds} WHERE segment = {segment}")
            connection.execute("COMMIT")

    def _copy(self, table: str, sample: str, copies: int, changes: dict[str, str]) -> None:
        """Copies the rows that the clause ``sample`` selects. ``changes`` has expressions for some columns, in which
        ``n`` is the number of the copy. The database numbers the new rows."""
        with self._tables.connect(table) as connection:
            connection.execute(f"CREATE TEMP TABLE sample AS SELECT * FROM {table} {sample}")
            described = connection.execute("SELECT * FROM sample").description
            columns = [column[0] for column in described if column[0] not in ("seq", "xid")]
            if not connection.execute("SELECT 1 FROM sample").fetchall():
                raise RuntimeError(f"the table {table} has no row to copy")
            values = ", ".join(changes.get(column, column) for column in columns)
            for first in range(1, copies + 1, ROWS_AT_ONCE):
                last = min(copies, first + ROWS_AT_ONCE - 1)
                connection.execute(
                    "WITH RECURSIVE copies (n) AS"
                    f" (SELECT {first} UNION ALL SELECT n + 1 FROM copies WHERE n < {last})"
                    f" INSERT INTO {table} ({', '.join(columns)}) SELECT {values} FROM copies, sample"
                )
                time.sleep(0.02)  # lets the workers write


class SQLiteTables:
    """Counts statements, and the steps of SQLite's virtual machine."""

    python_path = f"{PRODUCT}:{Path(__file__).parents[1] / 'counting'}"
    merged_hour = "NULL"
    list_tables = "SELECT name FROM sqlite_master"

    def __init__(self, here: Scene) -> None:
        self._here = here
        newest = "ORDER BY seq DESC LIMIT 1"
        self.samples = {
            "ready": ("events", newest),
            "delayed": ("events", newest),
            "dead": ("dead", newest),
            "kept": ("results", "WHERE queue = 'stock'"),
        }

    def totals(self) -> Figures:
        files = self._here.folder.glob("counts-*")
        counts = [struct.unpack("qq", file.read_bytes().ljust(16, b"\0")) for file in files]
        return {"statements": sum(count[0] for count in counts), "steps": sum(count[1] for count in counts)}

    def connect(self, table: str) -> closing[sqlite3.Connection]:
        file = self._here.database
        if table.startswith("history"):
            (file,) = self._here.folder.glob("postroom.db-history/*.db")
        connection = sqlite3.connect(file, timeout=STARTUP_TIMEOUT, isolation_level=None)
        connection.execute("PRAGMA synchronous = OFF")
        connection.execute("PRAGMA cache_size = -200000")
        return closing(connection)

    def segment_id(self, age: str) -> str:
        return "1000 * n"

    def settle(self) -> None:
        with self.connect("events") as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")


class PostgreSQLTables:
    """Counts statements and buffers with pg_stat_statements, and the CPU time that the server spends on them."""

    python_path = str(PRODUCT)
    merged_hour = "-1"
    list_tables = "SELECT tablename FROM pg_tables"

    def __init__(self, server: Postgres, observer: Any) -> None:
        self.server = server
        self._observer = observer
        observer.autocommit = True
        observer.execute("CREATE EXTENSION pg_stat_statements")
        newest = "ORDER BY seq DESC LIMIT 1"
        self.samples = {
            "ready": ("events", newest),
            "delayed": ("delayed", newest),
            "dead": ("dead", newest),
            "kept": ("results", "WHERE queue = 'stock'"),
        }

    def totals(self) -> Figures:
        ((statements, buffers, observer),) = self._observer.execute(
            "SELECT sum(calls), sum(shared_blks_hit + shared_blks_read), pg_backend_pid()"
            " FROM pg_stat_statements(false) JOIN pg_database ON oid = dbid WHERE datname = 'queues'"
        )
        processes = [pid for pid in tree(int((self.server.folder / "pid").read_text())) if pid != observer]
        return {"statements": int(statements), "buffers": int(buffers), "server_ms": _cpu_ms(processes)}

    def connect(self, table: str) -> Any:
        import psycopg

        return psycopg.connect(self.server.address("queues"), autocommit=True, options="-c search_path=postroom")

    def segment_id(self, age: str) -> str:
        """An id begins with its time in milliseconds."""
        return f"-{1000 << 20} * CAST({age} AS bigint)"

    def settle(self) -> None:
        """Does now what the server would otherwise do during the measurements."""
        self.server.execute("VACUUM ANALYZE", "queues")
        self.server.execute("CHECKPOINT")


@contextmanager
def installation(broker: str, size: Size) -> Iterator[Installation]:
    with ExitStack() as stack:
        if broker == "sqlite":
            here = stack.enter_context(scene(broker))
            yield Installation(here, size, SQLiteTables(here))
            return
        server = stack.enter_context(Postgres(*SERVER_OPTIONS))
        server.create("queues")
        observer = stack.enter_context(closing(server.create("observer").connect()))
        here = stack.enter_context(scene(server.address("queues")))
        yield Installation(here, size, PostgreSQLTables(server, observer))


def _start_of_id(moment: float) -> str:
    """Returns the ten characters with which a ULID of this Unix time begins."""
    milliseconds = int(1000 * moment)
    return "".join("0123456789ABCDEFGHJKMNPQRSTVWXYZ"[milliseconds >> shift & 31] for shift in range(45, -1, -5))


def _cpu_ms(processes: list[int]) -> float:
    seconds = 0.0
    for pid in processes:
        try:
            seconds += exact_cpu(pid) + cpu_of_ended_children(pid)
        except OSError:
            continue  # the process has ended
    return 1000 * seconds
