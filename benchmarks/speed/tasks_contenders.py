"""The backends of the benchmark ``tasks``, with their defaults and tuned.

All keep their database connections. A tuned peer runs more tasks at a time, and polls more often and logs less if it
has flags for that.
"""

from typing import Any

from msgspec.structs import replace

from benchmarks.speed.jobs_bench import Contender

APP = "benchmarks.apps.task_backends"
PROCESSES, THREADS = 2, 28
"""These need about 60 of PostgreSQL's 100 connections, which is the share that Postroom's worker grows to."""


class Backend(Contender):
    """The worker's command is started ``workers`` times, and each runs tasks in at least ``processes`` processes.
    The backlogs are sized to last a few seconds."""

    system: str = "tasks"
    publisher: str = f"{APP}.publisher"
    workers: int = 1
    processes: int = 1
    empty_backlog: int = 300
    waiting_backlog: int = 1200
    stores_results: bool = True


def _backend(path: str, apps: list[str], command: str, **options: Any) -> Backend:
    return Backend(
        worker=f"django {command}",
        settings={"APP": APP, "INSTALLED_APPS": apps, "TASKS": {"default": {"BACKEND": path, "OPTIONS": options}}},
        database={"CONN_MAX_AGE": None},
        package=path.partition(".")[0],
    )


def _postroom() -> Backend:
    apps = ["postroom.django", "postroom.processors.tasks"]
    return _backend("postroom.processors.tasks.PostroomBackend", apps, "postroom worker")


def _tasks_db(flags: str = "") -> Backend:
    return _backend("django_tasks_db.DatabaseBackend", ["django_tasks_db"], f"db_worker {flags}")


def _ox(flags: str = "") -> Backend:
    return _backend("django_ox.backend.OxBackend", ["django_ox"], f"ox_worker {flags}")


def _dj_queue(**options: Any) -> Backend:
    return _backend("dj_queue.backend.DjQueueBackend", ["dj_queue"], "dj_queue", **options)


def _vtasks(flags: str = "") -> Backend:
    """It runs plain tasks in asyncio's default executor, whose size its concurrency does not change."""
    apps = ["django_vtasks", "django_vtasks.db"]
    backend = _backend("django_vtasks.backends.db.DatabaseTaskBackend", apps, f"runworker {flags}")
    return replace(backend, stores_results=False)


POSTROOM = replace(_postroom(), empty_backlog=3000)
NO_BACKEND = Backend(settings={"APP": APP})

PEERS = {
    "django-tasks-db": replace(_tasks_db(), waiting_backlog=5),
    "django-ox": replace(_ox(), waiting_backlog=5),
    "dj-queue": replace(_dj_queue(), waiting_backlog=18),
    "django-vtasks": replace(_vtasks(), waiting_backlog=60),
}
TUNED_PEERS = {
    "django-ox tuned": replace(
        _ox(f"--processes {PROCESSES} --concurrency {THREADS} --interval 0.1 --verbosity 0"),
        processes=PROCESSES,
        empty_backlog=1000,
    ),
    "dj-queue tuned": replace(
        _dj_queue(workers=[{"processes": PROCESSES, "threads": THREADS}]), processes=PROCESSES, empty_backlog=1000
    ),
    "django-tasks-db tuned": replace(
        _tasks_db("--interval 0.1 --no-startup-delay --verbosity 0"),
        workers=8,
        empty_backlog=1000,
        waiting_backlog=80,
    ),
    "django-vtasks tuned": replace(
        _vtasks(f"--concurrency {THREADS}"), workers=PROCESSES, empty_backlog=1000, waiting_backlog=240
    ),
}
