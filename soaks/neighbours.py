"""``postroom worker`` without options runs 200 kinds of jobs beside a Django site, and must harm nobody.

The jobs wait, compute, run subprocesses, or call a slow or a refusing partner, or one that begins to hang.
Half of them use the database, which is also the broker. Meanwhile:

- no web request is refused, or waits a second for a connection;
- an urgent job starts within two seconds;
- no job fails for lack of a connection;
- no kind of job is shut out.

The rows have one or three workers. They use PostgreSQL with its default of 100 connections, directly or behind
PgBouncer in transaction mode, with its defaults of 20 connections to the server and 100 clients.

One worker has a backlog of every kind all the time. Three workers share this machine, and each takes all its cores
for its own. So they have a backlog only of the kinds that the database or a partner limits. The others keep arriving.

The rows ``clients`` and ``scatter`` have other jobs and goals, which their own modules describe.
"""

import json
import shutil
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import pairwise

import psycopg
from msgspec import Struct

from soaks import neighbours_scatter
from soaks.apps.neighbours.kinds import KINDS
from soaks.apps.neighbours.partners import Partners, serving_partners
from soaks.apps.neighbours.visitors import Visitors
from testbed.database import Database
from testbed.pgbouncer import PgBouncer
from testbed.postgres import OWNER, Postgres
from testbed.rabbit import free_ports, kill_group
from testbed.result import Result, progress
from testbed.scene import Scene, database_of, scene, until
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually, is_serving

APP = "soaks.apps.neighbours"
SECONDS = 40.0
SHORT_SECONDS = 20.0
HANGS_AFTER = 5.0
LONGEST_WEB_WAIT = 1.0
LONGEST_URGENT_WAIT = 2.0


class Row(Struct):
    workers: int
    pooled: bool


ROWS = {
    "one": Row(1, pooled=False),
    "three": Row(3, pooled=False),
    "one-pgbouncer": Row(1, pooled=True),
    "three-pgbouncer": Row(3, pooled=True),
    "clients": None,
    "scatter": None,
}


class Watched(Struct):
    """The times between which the workers were watched, and the most connections that the application had."""

    began: float
    ended: float
    peak_connections: int


def run(short: bool = False, row: str | None = None, seconds: float | None = None) -> Result:
    """``seconds`` is the length of each row, from the start of its first job. The short form may share its machine,
    so it judges no times: every urgent job and a job of every kind must start while the backlog lasts."""
    if seconds is None:
        seconds = SHORT_SECONDS if short else SECONDS
    result = Result("neighbours")
    for name in ROWS:
        if row not in (None, name):
            continue
        if name == "clients":
            from soaks import neighbours_clients  # Only this row needs Redis and its client.

            with scene("postgresql") as here:
                neighbours_clients.play(result, here, seconds, short=short)
                _report_misses(result, name, here)
        elif name == "scatter":
            with scene("sqlite") as here:
                neighbours_scatter.play(result, here, seconds, short=short)
                _report_misses(result, name, here)
        else:
            _play(result, name, seconds, short)
    return result


def _play(result: Result, row: str, seconds: float, short: bool) -> None:
    with ExitStack() as stack:
        partners = stack.enter_context(serving_partners())
        here = stack.enter_context(scene("postgresql"))
        database, server = stack.enter_context(database_of("postgres", here))
        entrance = server
        if ROWS[row].pooled:
            entrance = stack.enter_context(PgBouncer(server, f"stats_users = {OWNER}"))
        count_connections = stack.enter_context(_counting_connections(entrance))

        # The backlog bypasses the pooler, so that the load does not depend on how the workers treat it.
        paced = "1" if ROWS[row].workers > 1 else ""
        backlog = here.start("-m", APP, log="backlog", PACED=paced, **_environment(database, server, partners))
        eventually(lambda: here.effects("backlog") or backlog.poll() is not None, here.log, STARTUP_TIMEOUT)
        assert backlog.poll() is None, here.log()
        environment = _environment(database, entrance, partners)
        visitors = Visitors(_start_site(here, environment))
        command = ("-m", "postroom", "worker", "--app", "django")
        workers = [here.start(*command, log="worker", **environment) for _ in range(ROWS[row].workers)]
        eventually(lambda: here.effects("starts"), here.log, STARTUP_TIMEOUT)

        progress(f"{row}: the first job has started")
        with visitors.visiting():
            watched = _watch(partners, count_connections, seconds)
            done = len(here.effects("done"))
        _wait_for_urgent_jobs(here, TIMEOUT if short else LONGEST_URGENT_WAIT + 1)
        if short:
            until(lambda: not _never_started(here), TIMEOUT, 0.5)
        urgent_waits = _urgent_waits(here)
        exited = _kill([backlog, *workers])

        result.note(**{f"{row}_jobs_a_second": round(done / (watched.ended - watched.began), 1)})
        result.note(**{f"{row}_peak_connections": watched.peak_connections})
        result.at_most(f"{row}_processes_that_exited", exited, 0)
        _check_site(result, row, visitors)
        result.at_least(f"{row}_urgent_jobs", len(urgent_waits), 1)
        _check_failures(result, row, here)
        if short:
            result.at_most(f"{row}_urgent_jobs_not_started", len(_waiting_urgent_jobs(here)), 0)
            result.at_most(f"{row}_kinds_shut_out", len(_never_started(here)), 0)
        else:
            result.at_most(f"{row}_longest_web_wait", max(visitors.waits, default=0), LONGEST_WEB_WAIT)
            result.at_most(f"{row}_slowest_urgent_start", max(urgent_waits, default=0), LONGEST_URGENT_WAIT)
            _check_turns(result, row, here, watched)
        _report_misses(result, row, here)


@contextmanager
def _counting_connections(entrance: Postgres) -> Iterator[Callable[[], int]]:
    """Yields a function that counts the clients of the server or the pooler, except for the one that it uses."""
    if isinstance(entrance, PgBouncer):
        database, query = "pgbouncer", "SHOW CLIENTS"
    else:
        database, query = "postgres", "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend'"
    with psycopg.connect(entrance.address(database), autocommit=True, prepare_threshold=None) as connection:
        yield lambda: connection.execute(query).rowcount - 1


def _environment(database: Database, entrance: Postgres, partners: Partners) -> dict[str, str]:
    settings = {**database.django, "PORT": str(entrance.port), "DISABLE_SERVER_SIDE_CURSORS": True}
    return {
        "DJANGO_SETTINGS_MODULE": f"{APP}.settings",
        "SHOP_DATABASE": json.dumps(settings),
        "POSTROOM_BROKER": "database",
        "PARTNERS_PORT": str(partners.server_port),
    }


def _start_site(here: Scene, environment: dict[str, str]) -> int:
    """Returns the site's port, once it answers."""
    (port,) = free_ports(1)
    here.start("-m", f"{APP}.server", str(port), log="site", **environment)
    eventually(lambda: is_serving(f"http://127.0.0.1:{port}/account"), here.log, STARTUP_TIMEOUT)
    return port


def _watch(partners: Partners, count_connections: Callable[[], int], seconds: float) -> Watched:
    began = time.monotonic()
    peak = 0
    while (now := time.monotonic()) < began + seconds:
        if now > began + HANGS_AFTER:
            partners.begin_to_hang()
        peak = max(peak, count_connections())
        time.sleep(0.2)
    return Watched(began, now, peak)


def _wait_for_urgent_jobs(here: Scene, seconds: float) -> None:
    """Waits until the last urgent job has started, or is clearly late."""
    until(lambda: not _waiting_urgent_jobs(here), seconds)


def _waiting_urgent_jobs(here: Scene) -> set[str]:
    return set(here.effects("urgent-asked")) - {line.split()[0] for line in here.effects("urgent-starts")}


def _never_started(here: Scene) -> set[str]:
    """Returns the kinds of which no job has started."""
    return {kind.name for kind in KINDS} - {line.split()[0] for line in here.effects("starts")}


def _urgent_waits(here: Scene) -> list[float]:
    """Returns how long each urgent job has waited. One that has not started has waited until now."""
    started: dict[str, float] = {}
    for asked, at in map(str.split, here.effects("urgent-starts")):
        started.setdefault(asked, float(at))
    now = time.monotonic()
    return [started.get(asked, now) - float(asked) for asked in here.effects("urgent-asked")]


def _kill(processes: list[subprocess.Popen[bytes]]) -> int:
    """Returns how many had already exited. An orderly shutdown would wait for the jobs that hang."""
    running = [process for process in processes if process.poll() is None]
    for process in running:
        kill_group(process)
    return len(processes) - len(running)


def _check_site(result: Result, row: str, visitors: Visitors) -> None:
    result.at_least(f"{row}_answered_requests", len(visitors.waits), 1)
    result.at_most(f"{row}_refused_requests", len(visitors.refusals), 0)
    if visitors.refusals:
        progress(f"{row}: the site's errors were {dict(Counter(visitors.refusals))}")


def _check_failures(result: Result, row: str, here: Scene) -> None:
    result.at_most(f"{row}_jobs_without_connection", len(here.effects("without-connection")), 0)
    queues = ["reset_password", *(kind.name for kind in KINDS if not kind.may_fail)]
    with closing(here.broker()) as broker:
        result.at_most(f"{row}_dead", sum(broker.figures(queue).dead for queue in queues), 0)


def _check_turns(result: Result, row: str, here: Scene, watched: Watched) -> None:
    """A kind is shut out if it starts no job for half of the run. Two sorts only have to start one at any time.
    Those that call the hanging partner may be waiting for their own jobs. And behind the pooler, a hundred kinds take
    turns in six slots, so one round of them takes about that long."""
    starts = defaultdict(list)
    for name, at in map(str.split, here.effects("starts")):
        if float(at) <= watched.ended:
            starts[name].append(float(at))
    pauses = {}
    for kind in KINDS:
        once_is_enough = kind.hangs or (ROWS[row].pooled and kind.uses_database)
        if not (once_is_enough and starts[kind.name]):
            times = [watched.began, *sorted(starts[kind.name]), watched.ended]
            pauses[kind.name] = max(later - earlier for earlier, later in pairwise(times))
    shut_out = [name for name, pause in pauses.items() if pause > (watched.ended - watched.began) / 2]
    result.at_most(f"{row}_kinds_shut_out", len(shut_out), 0)
    result.note(**{f"{row}_longest_pause_of_a_kind": round(max(pauses.values()), 1)})
    if shut_out:
        progress(f"{row}: {len(shut_out)} kinds were shut out, such as {', '.join(shut_out[:8])}")


def _report_misses(result: Result, row: str, here: Scene) -> None:
    """Names the goals that the row has missed, and keeps the logs of its processes."""
    missed = [claim for claim in result.claims if claim.figure.startswith(f"{row}_") and not claim.held]
    if not missed:
        return
    for goal in missed:
        progress(f"{goal.figure} is {goal.value:g}, and its bound is {goal.bound:g}")
    kept = shutil.copytree(here.folder, tempfile.mkdtemp(prefix="postroom-neighbours-"), dirs_exist_ok=True)
    progress(f"{row}: the logs are in {kept}")
