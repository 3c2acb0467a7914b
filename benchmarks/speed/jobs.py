"""Real jobs of a Django project, as ``startproject`` leaves it, on PostgreSQL with a password.

- ``orm``: jobs that read a row and save it, one at a time in one worker process. Each kind of job is compared with a
  loop that has no queue and does only what that kind must do: see ``benchmarks.apps.orders.loops``.
- ``latency``: the same, with a database that is a millisecond away.
- ``peers``: the same jobs on other systems, each with its defaults and tuned.
- ``waiting``: jobs that wait for an HTTP server, as a share of the rate that their concurrency allows.
- ``size``: the memory, the start and the processes of a worker for many queues.
- ``sqlalchemy``: async jobs without Django. See ``jobs_async``.

In the first three rows, all workers run throughout and get a short backlog in turn, for many rounds. A ratio is the
median of the ratios within the rounds, so that changes in the machine's speed cancel out.

A measurement fails unless each of its jobs has run exactly once. Celery's broker is RabbitMQ; all other systems use
the project's database.
"""

import time
from collections.abc import Collection
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

from msgspec import structs

from benchmarks.speed import jobs_async
from benchmarks.speed.bench import Figures, Rounds, rounded, rounds
from benchmarks.speed.jobs_bench import Contender, Project, Site, SlowServer
from testbed.postgres_proxy import PostgresProxy
from testbed.processes import cpu, cpu_of_ended_children, pss, tree
from testbed.result import Result
from testbed.scene import scene, until
from testbed.waiting import TIMEOUT

MOST_ROUNDS, BACKLOG_SECONDS = 60, 0.2
ORM_SECONDS, LATENCY_SECONDS, PEERS_SECONDS = 70, 35, 70
LATENCY = 0.001
WARM_UP = 20
WAITING_JOBS, WAIT = 1000, 0.1
CONCURRENCY = 50
"""With 100, even the requests without a queue reach less than the goal on two cores."""
QUEUES, PROCESSES, ASYNC_QUEUES = 14, 4, 12

WORKER = "django postroom worker"
SERIAL_WORKER = f"{WORKER} --processes 1"
CELERY = "celery -A benchmarks.apps.orders.celery worker"
KEPT = {"CONN_MAX_AGE": None}


def _postroom(queues: dict[str, tuple[str, dict[str, Any]]], flags: str = "") -> Contender:
    """``queues`` has each queue's function in ``benchmarks.apps.orders.workers``, and its options."""
    settings = {"INSTALLED_APPS": ["postroom.django"], "QUEUES": queues}
    return Contender("postroom", f"{WORKER} {flags}", settings)


def _backend(path: str, *apps: str, **options: Any) -> dict[str, Any]:
    return {"INSTALLED_APPS": apps, "TASKS": {"default": {"BACKEND": path, "OPTIONS": options}}}


_TASKS = ("postroom.processors.tasks.PostroomBackend", "postroom.django", "postroom.processors.tasks")


OURS = {
    "loop": Contender("loop"),
    "loop with a reset": Contender("loop", settings={"LOOP": "reset"}),
    "postroom": _postroom({"orders": ("work", {})}),
    "loop once": Contender("loop", settings={"LOOP": "once"}),
    "postroom once": _postroom({"orders": ("work", {"once": True})}),
    "loop with results": Contender("loop", settings={"LOOP": "results"}),
    "postroom tasks": Contender("tasks", SERIAL_WORKER, _backend(*_TASKS)),
    "postroom tasks without results": Contender("tasks", SERIAL_WORKER, _backend(*_TASKS, keep_results=0)),
}
GOALS = {
    "postroom_to_loop": ("postroom", "loop with a reset", 0.95),
    "once_to_loop": ("postroom once", "loop once", 0.85),
    "tasks_to_loop": ("postroom tasks", "loop with results", 0.85),
}
"""Each kind of job, its reference loop, and the share of that loop's rate that it should reach."""

_POTATOQ = {"INSTALLED_APPS": ["potatoq.contrib.django"]}
_PROCRASTINATE = {"INSTALLED_APPS": ["procrastinate.contrib.django"]}
_TASKS_DB = _backend("django_tasks_db.DatabaseBackend", "django_tasks_db")
PEERS = {
    "celery": Contender("celery", f"{CELERY} -c 1", package="celery"),
    # Celery keeps a connection only with CELERY_DB_REUSE_MAX. Its solo pool is no faster.
    "celery tuned": Contender(
        "celery",
        f"{CELERY} -c 1 --prefetch-multiplier 100 --without-gossip --without-mingle --without-heartbeat",
        {"CELERY_DB_REUSE_MAX": 1_000_000},
        KEPT,
        "celery",
    ),
    "potatoq": Contender("potatoq", "django potatoq worker -c 1", _POTATOQ, package="potatoq"),
    "potatoq tuned": Contender(
        "potatoq",
        "django potatoq worker -c 1 --max-tasks-per-child 0 --loglevel WARNING",
        {**_POTATOQ, "POTATOQ": {"task_ignore_result": True}},
        KEPT,
        "potatoq",
    ),
    "procrastinate": Contender("procrastinate", "django procrastinate worker", _PROCRASTINATE, {}, "procrastinate"),
    "procrastinate tuned": Contender(
        "procrastinate", "django procrastinate worker", _PROCRASTINATE, KEPT, "procrastinate"
    ),
    "django-tasks-db": Contender("tasks", "django db_worker", _TASKS_DB, package="django_tasks_db"),
    "django-tasks-db tuned": Contender("tasks", "django db_worker --verbosity 0", _TASKS_DB, KEPT, "django_tasks_db"),
}
"""A tuned peer has the fastest settings that were found for one job at a time. Tuned, only django-tasks-db stores
results. Threads would make several systems faster, because their commits would overlap."""


def run(short: bool = False, row: str | None = None, peers: Collection[str] = tuple(PEERS)) -> Result:
    """The short form has one round of each row, with fewer jobs."""
    result = Result("jobs")
    with scene("postgresql") as here, ExitStack() as ending:
        project = Project(here, ending)
        present = [name for name in peers if project.has(PEERS[name].package)]
        result.note(python=project.version, django=project.django, peers_missing=sorted({*PEERS} - {*present}))
        for name, measure in ROWS.items():
            if row in (None, name):
                with ExitStack() as stack:
                    measure(result, project, stack, present, short)
    return result


def in_turn(
    sites: dict[str, Site], stack: ExitStack, short: bool, seconds: float = ORM_SECONDS
) -> tuple[int, Rounds]:
    """Starts the workers, and gives each a backlog of orders in turn. Returns the rounds and the median rates."""
    for site in sites.values():
        stack.enter_context(site.at_work())
    rates = {name: site.ask("orders", WARM_UP, site.queues) for name, site in sites.items()}

    def backlog(name: str) -> Figures:
        jobs = WARM_UP if short else max(WARM_UP, round(rates[name] * BACKLOG_SECONDS))
        rates[name] = sites[name].ask("orders", jobs, sites[name].queues, BACKLOG_SECONDS)
        return {"rate": rates[name]}

    return rounds({name: partial(backlog, name) for name in sites}, 1 if short else MOST_ROUNDS, seconds)


def _orm(result: Result, project: Project, stack: ExitStack, peers: list[str], short: bool) -> None:
    done, found = in_turn(_sites(project, stack, OURS), stack, short)
    result.note(orm={"rounds": done, **found})
    for goal, (name, loop, share) in GOALS.items():
        result.aim_at_least(goal, found.ratio(name, loop), share)


def _latency(result: Result, project: Project, stack: ExitStack, peers: list[str], short: bool) -> None:
    proxy = stack.enter_context(PostgresProxy(project.server.port, record=False))
    added = proxy.calibrate(project.server.address("postgres"), LATENCY)
    names = [each for name, loop, _ in GOALS.values() for each in (loop, name)]
    distant = {name: structs.replace(OURS[name], database={"PORT": proxy.port}) for name in names}
    done, found = in_turn(_sites(project, stack, distant), stack, short, LATENCY_SECONDS)
    result.note(latency={"rounds": done, "added_ms": round(1000 * added, 2), **found})
    for goal, (name, loop, share) in GOALS.items():
        result.aim_at_least(f"{goal}_with_latency", found.ratio(name, loop), share)


def _peers(result: Result, project: Project, stack: ExitStack, peers: list[str], short: bool) -> None:
    if not peers:
        return
    contenders = {name: (OURS | PEERS)[name] for name in ("postroom", *peers)}
    done, found = in_turn(_sites(project, stack, contenders), stack, short, PEERS_SECONDS)
    result.note(peers={"rounds": done, **found})
    if defaults := [name for name in peers if not name.endswith("tuned")]:
        result.aim_at_least("postroom_to_best_default", min(found.ratio("postroom", name) for name in defaults), 8)
    result.aim_at_least("postroom_to_best_peer", min(found.ratio("postroom", name) for name in peers), 1)


def _sites(project: Project, stack: ExitStack, contenders: dict[str, Contender]) -> dict[str, Site]:
    return {name: stack.enter_context(closing(project.site(each))) for name, each in contenders.items()}


def _waiting(result: Result, project: Project, stack: ExitStack, peers: list[str], short: bool) -> None:
    server = stack.enter_context(closing(SlowServer(WAIT)))
    jobs = WAITING_JOBS // 5 if short else WAITING_JOBS

    def share(site: Site, *request: object) -> Figures:
        """The time is from the arrival of the first request to the last answer."""
        server.forget()
        site.ask(*request)
        until(lambda: len(server.answered) >= jobs, TIMEOUT)
        numbers, arrivals, answers = zip(*server.answered, strict=True) if server.answered else ((), (), ())
        if sorted(numbers) != list(range(jobs)) or server.most_at_once > CONCURRENCY:
            log = project.here.log()[-3000:]
            raise RuntimeError(f"{len(numbers)} requests for {jobs} jobs, {server.most_at_once} at once:\n{log}")
        return {"share": jobs * WAIT / CONCURRENCY / (max(answers) - min(arrivals))}

    def start(contender: Contender) -> Site:
        return stack.enter_context(closing(project.site(contender, ORDERS_PORT=str(server.port))))

    plain = start(OURS["loop"])
    measures = {
        "plain threads": partial(share, plain, "in_threads", jobs, CONCURRENCY),
        "plain async": partial(share, plain, "in_tasks", jobs, CONCURRENCY),
    }
    sites = {}
    for way, function in (("threads", "get"), ("async", "aget")):
        for name, flags in ((way, ""), (f"{way} in a pool", f"--processes 1 --threads {CONCURRENCY}")):
            site = sites[name] = start(_postroom({"calls": (function, {"concurrency": CONCURRENCY})}, flags))
            measures[name] = partial(share, site, "publish", list(range(jobs)), site.queues)
    for site in sites.values():
        stack.enter_context(site.at_work())
        site.ask("publish", [0], site.queues)
    if not until(lambda: len(server.answered) == len(sites), TIMEOUT):
        raise RuntimeError(f"a worker has not started:\n{project.here.log()[-3000:]}")
    done, found = rounds(measures, 1 if short else 3, 50)
    result.note(waiting={"rounds": done, **found})
    for name in sites:
        result.aim_at_least(f"share_{name.replace(' ', '_')}", found[name]["share"], 0.9)


def _size(result: Result, project: Project, stack: ExitStack, peers: list[str], short: bool) -> None:
    queues = {f"queue{number}": ("occupy", {}) for number in range(QUEUES)}
    managed = _postroom(queues, f"--processes {PROCESSES}")
    # Celery's own command is compared with ours. With Django's, the first process also imports the settings.
    own = f"postroom worker --app django --processes {PROCESSES}"
    contenders = {"postroom": Contender("postroom", own, managed.settings), "postroom by manage.py": managed}
    if "celery" in peers:
        contenders["celery"] = Contender(
            "celery", f"{CELERY} -c {PROCESSES} -Q {','.join(queues)}", {"QUEUES": queues}
        )
    waiting = _postroom({f"queue{number}": ("aoccupy", {}) for number in range(ASYNC_QUEUES)}, "--processes 1")
    sites = _sites(project, stack, contenders)
    measures = {name: partial(footprint, project, site, PROCESSES) for name, site in sites.items()}
    done, found = rounds(measures, 1 if short else 3, 45)
    found["async queues"] = rounded(footprint(project, stack.enter_context(closing(project.site(waiting))), 1))
    result.note(size={"rounds": done, **found})
    result.aim_at_most("processes_for_async_queues", found["async queues"]["processes"], 2)
    if "celery" in found:
        result.aim_at_most("memory_to_celery", found["postroom"]["mb"] / found["celery"]["mb"], 1)
        result.aim_at_most("start_cpu_to_celery", found["postroom"]["cpu"] / found["celery"]["cpu"], 1)


def footprint(project: Project, site: Site, processes: int) -> Figures:
    """Starts a worker, and measures its whole process tree: the CPU seconds until so many processes have run a job
    that does not use the database, and the proportional set size after each has run jobs that do."""
    here = project.here

    def on_each_process(*request: object) -> None:
        (here.folder / "processes").write_text("")
        deadline, sent = time.monotonic() + TIMEOUT, 0
        while len({*here.effects("processes")}) < processes:
            site.ask(*request)
            sent += len(site.queues)
            if not until(lambda sent=sent: len(here.effects("processes")) >= sent, deadline - time.monotonic()):
                raise RuntimeError(f"{processes} processes have not all run jobs:\n{here.log()[-3000:]}")

    with site.at_work() as worker:
        on_each_process("publish", [0] * len(site.queues), site.queues)
        used = sum(cpu(pid) + cpu_of_ended_children(pid) for pid in tree(worker))
        on_each_process("orders", len(site.queues), site.queues)
        pids = tree(worker)
        return {"cpu": used, "mb": sum(map(pss, pids)), "processes": len(pids)}


ROWS = {
    "orm": _orm,
    "latency": _latency,
    "peers": _peers,
    "waiting": _waiting,
    "size": _size,
    "sqlalchemy": jobs_async.measure,
}
