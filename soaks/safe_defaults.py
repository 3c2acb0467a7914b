"""``postroom worker`` without options drains a backlog of jobs that need something scarce. No job may fail, and no
web request beside them. The soak ``neighbours`` covers the connections of a PostgreSQL server.

- pool: jobs that hold a connection of SQLAlchemy's default pool for two seconds.
- sqlite: Django jobs that read and then write in one transaction, on SQLite.
- memory: jobs of 300 MB, with 1 GB to use.
"""

import json
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial

from testbed import processes
from testbed.database import Database
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, database_of, scene

APP = "soaks.apps.scarce"
ROWS = {"pool": 200, "sqlite": 400, "memory": 30}
"""The number of jobs in each row."""
TIMEOUT = 120.0
MEMORY = 1_000_000_000


def run(short: bool = False, row: str | None = None) -> Result:
    result = Result("safe-defaults")
    for name, jobs in ROWS.items():
        if row in (None, name):
            _play(result, name, jobs // 4 if short else jobs)
    return result


def _play(result: Result, row: str, jobs: int) -> None:
    on_server = row == "pool"
    with (
        scene("postgresql" if on_server else "sqlite") as here,
        database_of("postgres" if on_server else "sqlite", here) as (database, _),
    ):
        environment = {"ROW": row, "DATABASE": json.dumps(database.django), "DATABASE_URL": database.url}
        app = f"{APP}.workers"
        if row == "sqlite":
            app, environment["DJANGO_SETTINGS_MODULE"] = "django", f"{APP}.settings"
        subprocess.run(
            [sys.executable, "-m", APP, str(jobs)], cwd=ROOT, env=here.environment(**environment), check=True
        )
        flags = ["--memory", str(MEMORY)] if row == "memory" else []  # a real limit would need root
        worker = here.start("-m", "postroom", "worker", "--app", app, *flags, **environment)
        request = partial(_read, database) if row == "sqlite" else None
        began = time.monotonic()
        dead, failed_requests, memory = _watch(here, jobs, request, worker.pid)
        seconds = time.monotonic() - began
        here.stop([worker])
        progress(f"{row}: {len(here.effects())} jobs in {seconds:.1f} s")
        if dead:
            progress(here.log()[-3000:])
        result.note(**{f"{row}_jobs_a_second": round(jobs / seconds, 1)})
        result.at_least(f"{row}_done", len(here.effects()), jobs)
        result.at_most(f"{row}_dead", dead, 0)
        if request is not None:
            result.at_most(f"{row}_failed_requests", failed_requests, 0)
        if row == "pool":
            result.at_most("pool_longest_wait", max(map(float, here.effects("waits"))), 2.0)
        if row == "memory":
            result.at_most("memory_peak_mb", memory / 1e6, MEMORY / 1e6)


def _watch(here: Scene, jobs: int, request: Callable[[], None] | None, pid: int) -> tuple[int, int, int]:
    """Makes requests until all jobs have ended. Returns the numbers of dead letters and of failed requests, and the
    most memory that the worker ``pid`` has used."""
    deadline = time.monotonic() + TIMEOUT
    dead = failed = memory = 0
    with closing(here.broker()) as broker:
        while len(here.effects()) + dead < jobs and time.monotonic() < deadline:
            time.sleep(0.1)
            dead, memory = broker.figures("scarce").dead, max(memory, _used_memory(pid))
            try:
                if request is not None:
                    request()
            except sqlite3.OperationalError:
                failed += 1
    return dead, failed, memory


def _used_memory(pid: int) -> int:
    """Returns the bytes that a process and its descendants use."""
    megabytes = 0.0
    for member in processes.tree(pid):
        with suppress(OSError):  # it has ended
            megabytes += processes.pss(member)
    return int(megabytes * 2**20)


def _read(database: Database) -> None:
    """Waits five seconds for the lock, as Django does. A request that wrote would fail even a job that runs alone."""
    with closing(sqlite3.connect(database.django["NAME"], timeout=5)) as connection:
        connection.execute("SELECT count(*) FROM visits").fetchall()
