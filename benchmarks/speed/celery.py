"""Celery's tasks on Postroom, beside Celery's own prefork worker and potatoq, in the Django project of ``jobs``.

Each system has its defaults. Celery's broker is RabbitMQ, and the others use the project's PostgreSQL.

- ``empty``: a backlog of tasks that only record their time, for a worker with two processes.
- ``orm``: the job of the bench ``jobs``, one at a time.
- ``size``: the memory of a worker with four processes for 14 queues.
"""

from collections.abc import Callable, Collection
from contextlib import ExitStack, closing
from functools import partial

from benchmarks.speed import jobs
from benchmarks.speed.bench import Figures, rounds
from benchmarks.speed.jobs_bench import Contender, Project, Site
from testbed.result import Result
from testbed.scene import scene, until

PEERS = ("celery", "potatoq")
EMPTY_PROCESSES = 2
EMPTY_TASKS = {"postroom": 10_000, "celery": 2000, "potatoq": 4000}
LONGEST = 120.0

ON_POSTROOM = {
    "INSTALLED_APPS": ["postroom.django"],
    "POSTROOM": {"BROKER": "database", "CELERY": "benchmarks.apps.orders.celery:app"},
    "CELERY_BROKER_URL": "postroom://",
}


def run(short: bool = False, row: str | None = None, peers: Collection[str] = PEERS) -> Result:
    """The short form has one round of each row, with fewer tasks."""
    result = Result("celery")
    with scene("postgresql") as here, ExitStack() as ending:
        project = Project(here, ending)
        present = [name for name in peers if project.has(name)]
        result.note(python=project.version, django=project.django, peers_missing=sorted({*PEERS} - {*present}))
        for name, measure in ROWS.items():
            if row in (None, name):
                with ExitStack() as stack:
                    measure(result, project, partial(_sites, project, stack, present), short)
    return result


Sites = Callable[..., dict[str, Site]]


def _sites(project: Project, stack: ExitStack, peers: list[str], processes: int, queues: int = 0) -> dict[str, Site]:
    """Sets the systems up. With ``queues``, only those that run Celery's tasks, on so many queues."""
    names = [f"queue{number}" for number in range(queues)]
    which, settings = (f"-Q {','.join(names)}", {"QUEUES": names}) if names else ("-Q celery", {})
    contenders = {
        "postroom": Contender("celery", f"django postroom worker {which} -c {processes}", ON_POSTROOM | settings),
        "celery": Contender("celery", f"{jobs.CELERY} {which} -c {processes}", settings),
        "potatoq": Contender("potatoq", f"django potatoq worker -c {processes}", jobs.PEERS["potatoq"].settings),
    }
    wanted = ["postroom", *(name for name in peers if name == "celery" or not queues)]
    return {name: stack.enter_context(closing(project.site(contenders[name]))) for name in wanted}


def _empty(result: Result, project: Project, set_up: Sites, short: bool) -> None:
    sites, here = set_up(EMPTY_PROCESSES), project.here

    def drain(name: str) -> Figures:
        """The worker starts when all tasks wait. The time is from the first task to the last."""
        tasks = 200 if short else EMPTY_TASKS[name]
        (here.folder / "marks").write_text("")
        sites[name].ask("backlog", tasks)
        with sites[name].at_work():
            if not until(lambda: len(here.effects("marks")) >= tasks, LONGEST, pause=0.25):
                raise RuntimeError(f"{name} has not run its tasks:\n{here.log()[-3000:]}")
        first, *_, last = sorted(map(float, here.effects("marks")))
        return {"rate": tasks / (last - first)}

    done, found = rounds({name: partial(drain, name) for name in sites}, 1 if short else 3, 150)
    result.note(empty={"rounds": done, **found})
    _compare(result, "empty", found, {"celery": 5, "potatoq": 2})


def _orm(result: Result, project: Project, set_up: Sites, short: bool) -> None:
    with ExitStack() as stack:
        done, found = jobs.in_turn(set_up(1), stack, short)
    result.note(orm={"rounds": done, **found})
    _compare(result, "orm", found, {"celery": 5, "potatoq": 5})


def _size(result: Result, project: Project, set_up: Sites, short: bool) -> None:
    sites = set_up(jobs.PROCESSES, jobs.QUEUES)
    measures = {name: partial(jobs.footprint, project, site, jobs.PROCESSES) for name, site in sites.items()}
    done, found = rounds(measures, 1 if short else 3, 45)
    result.note(size={"rounds": done, **found})
    if "celery" in found:
        result.aim_at_most("memory_to_celery", found["postroom"]["mb"] / found["celery"]["mb"], 1)


def _compare(result: Result, row: str, found: dict[str, Figures], goals: dict[str, float]) -> None:
    for peer, goal in goals.items():
        if peer in found:
            result.aim_at_least(f"{row}_to_{peer}", found["postroom"]["rate"] / found[peer]["rate"], goal)


ROWS = {"empty": _empty, "orm": _orm, "size": _size}
