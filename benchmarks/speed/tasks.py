"""The same tasks on several backends for Django's tasks, in a project's PostgreSQL.

``benchmarks/README.md`` lists the rows and their goals. ``enqueue`` and ``check`` measure the contenders in turn, for
several rounds. The other rows measure once, and one backend after the other, because the workers of all would need
more connections than the server allows. A rate counts from the first start to the last end, and fails unless each
task has run exactly once.
"""

import subprocess
import time
import uuid
from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from statistics import median
from typing import NamedTuple

from benchmarks.speed.bench import PYTHON, Figures, rounded, rounds, source_of
from benchmarks.speed.jobs_bench import Project, Site
from benchmarks.speed.tasks_contenders import NO_BACKEND, PEERS, POSTROOM, TUNED_PEERS, Backend
from testbed.processes import tree
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, kill, scene, until
from testbed.waiting import TIMEOUT

RATE_GOALS = {"empty": 3, "waits": 0.9, "awaits": 0.9}
WORKER_ROWS = (*RATE_GOALS, "behind")
"""``behind`` is the last, because it leaves a backlog."""
ROWS = ("enqueue", *WORKER_ROWS, "check")
ALL_PEERS = TUNED_PEERS | PEERS

RELEASE = "d96bc4e4"
"""Release 0.7, with which the row ``check`` compares."""
ENQUEUE_ROUNDS, ENQUEUE_SECONDS = 100, 30
CHECK_ROUNDS, CHECK_SECONDS = 20, 80
ENQUEUES = 30
WARM_UP = 50
EXPORTS, HEAD_START, LONGEST_WAIT = 500, 1, 2
SHORT_BACKLOG = 3


class Run(NamedTuple):
    number: float
    pid: float
    start: float
    end: float


class Backlog:
    """Enqueues calls of one task, and reads the runs that they record."""

    def __init__(self, here: Scene, site: Site, task_name: str, count: int) -> None:
        self._here = here
        self._task_name = task_name
        self._file_name = uuid.uuid4().hex
        site.ask("enqueue", task_name, str(here.folder / self._file_name), count)

    def has_run(self, count: int) -> bool:
        return len(self._here.effects(self._file_name)) >= count

    def wait_for_runs(self, count: int) -> list[Run]:
        if not until(partial(self.has_run, count), TIMEOUT, pause=0.1):
            raise RuntimeError(f"The task {self._task_name} has not run {count} times:\n{self._here.log()[-3000:]}")
        return [Run(*map(float, line.split())) for line in self._here.effects(self._file_name)]


def run(short: bool = False, row: str | None = None, peers: Collection[str] = tuple(ALL_PEERS)) -> Result:
    """The short form has one round and tiny backlogs. It only shows that the contenders work."""
    result = Result("tasks")
    with scene("postgresql") as here, ExitStack() as stack:
        project = Project(here, stack)
        installed = {name: ALL_PEERS[name] for name in peers if project.has(ALL_PEERS[name].package)}
        result.note(python=project.version, django=project.django, peers_missing=sorted(ALL_PEERS.keys() - installed))
        backends = {"postroom": POSTROOM, **installed}
        if row in (None, "enqueue"):
            _compare_enqueues(result, project, backends, short=short)
        worker_rows = [name for name in WORKER_ROWS if row in (None, name)]
        if worker_rows:
            _compare_workers(result, project, backends, worker_rows, short=short)
        if row in (None, "check"):
            _compare_checks(result, project, short=short)
    return result


def _compare_enqueues(result: Result, project: Project, backends: dict[str, Backend], *, short: bool) -> None:
    """Leaves out the tuned peers, which differ only in their workers."""
    names = [name for name in backends if name not in TUNED_PEERS]
    with ExitStack() as stack:
        sites = {name: stack.enter_context(closing(project.site(backends[name]))) for name in names}
        for site in sites.values():
            site.wait_for_migrations()
        measures = {name: partial(site.ask, "time_enqueues", ENQUEUES) for name, site in sites.items()}
        _, times = rounds(measures, 1 if short else ENQUEUE_ROUNDS, ENQUEUE_SECONDS)
    result.note(enqueue=times)
    peers = _peers_with_results(names)
    if peers:
        for place in ("in_transaction", "outside", "outside_cpu", "without_disk"):
            ratio = max(times.ratio("postroom", peer, f"{place}_ms") for peer in peers)
            result.aim_at_most(f"enqueue_{place}_to_best_peer", ratio, 1.3)


def _peers_with_results(names: Collection[str]) -> list[str]:
    return [name for name, peer in ALL_PEERS.items() if name in names and peer.stores_results]


def _compare_workers(
    result: Result, project: Project, backends: dict[str, Backend], rows: list[str], *, short: bool
) -> None:
    figures: dict[str, Figures] = {row: {} for row in rows}
    for name, backend in backends.items():
        sizes = dict.fromkeys(("waits", "awaits"), backend.waiting_backlog)
        sizes |= {"empty": backend.empty_backlog, "behind": EXPORTS}
        with closing(project.site(backend)) as site, _run_workers(project.here, site, backend):
            for row in rows:
                count = SHORT_BACKLOG if short else sizes[row]
                if row == "behind":
                    figures[row][name] = _measure_wait(project.here, site, count)
                else:
                    figures[row][name] = _measure_rate(project.here, site, row, count)
                progress(f"{name}: {row} {figures[row][name]:.2f}")
    for row in rows:
        if row == "behind":
            _report_waits(result, figures[row])
        else:
            _report_rates(result, row, figures[row])


@contextmanager
def _run_workers(here: Scene, site: Site, backend: Backend) -> Iterator[None]:
    """Starts the workers and warms them up. It kills them in the end, so that they finish no slow tasks."""
    site.wait_for_migrations()
    command = [PYTHON, "-m", *backend.worker.split()]
    workers = [here.start_program(*command, **site.environment) for _ in range(backend.workers)]
    try:
        _warm_up(here, site, backend)
        yield
        if any(worker.poll() is not None for worker in workers):
            raise RuntimeError(f"{backend.worker} has ended:\n{here.log()[-3000:]}")
    finally:
        for worker in workers:
            if worker.poll() is None:
                for pid in tree(worker.pid):  # The children of django-ox leave its process group.
                    kill(pid)
                worker.wait()


def _warm_up(here: Scene, site: Site, backend: Backend) -> None:
    """Returns when each process has run a task, so that no rate includes a peer's start."""
    pids: set[float] = set()
    deadline = time.monotonic() + TIMEOUT
    while len(pids) < backend.workers * backend.processes:
        if time.monotonic() > deadline:
            raise RuntimeError(f"Only {len(pids)} processes of {backend.worker} run tasks:\n{here.log()[-3000:]}")
        runs = Backlog(here, site, "empty", WARM_UP).wait_for_runs(WARM_UP)
        pids.update(each.pid for each in runs)


def _measure_rate(here: Scene, site: Site, task_name: str, count: int) -> float:
    runs = Backlog(here, site, task_name, count).wait_for_runs(count)
    if sorted(each.number for each in runs) != list(range(count)):
        raise RuntimeError(f"Some calls of the task {task_name} have not run exactly once.")
    return count / (max(each.end for each in runs) - min(each.start for each in runs))


def _measure_wait(here: Scene, site: Site, exports: int) -> float:
    """Returns how long a quick task waits behind the exports, or ``LONGEST_WAIT`` if it has not started by then."""
    Backlog(here, site, "export", exports).wait_for_runs(1)
    time.sleep(HEAD_START)
    enqueued_at = time.monotonic()
    quick = Backlog(here, site, "quick", 1)
    if not until(partial(quick.has_run, 1), LONGEST_WAIT):
        return LONGEST_WAIT
    return quick.wait_for_runs(1)[0].start - enqueued_at


def _report_rates(result: Result, row: str, rates: Figures) -> None:
    result.note(**{row: rounded(rates)})
    peer_rates = [rates[name] for name in _peers_with_results(rates)]
    if peer_rates:
        result.aim_at_least(f"{row}_to_best_peer", rates["postroom"] / max(peer_rates), RATE_GOALS[row])


def _report_waits(result: Result, waits: Figures) -> None:
    bounds = {name: f"over {LONGEST_WAIT} s" for name, wait in waits.items() if wait >= LONGEST_WAIT}
    result.note(behind=rounded(waits) | bounds)
    result.at_most("quick_task_wait_seconds", waits["postroom"], 1)


def _compare_checks(result: Result, project: Project, *, short: bool) -> None:
    """Postroom's share is the time that ``manage.py check`` takes longer than in the same project without it."""
    with source_of(RELEASE) as source:
        environments = {
            "postroom": project.prepare(POSTROOM),
            "django": project.prepare(NO_BACKEND),
            "release": project.prepare(POSTROOM) | {"PYTHONPATH": f"{source}:{ROOT}"},
        }
        measures = {name: partial(_time_check, project.here, each) for name, each in environments.items()}
        for measure in measures.values():
            measure()  # The first run compiles the modules.
        _, times = rounds(measures, 1 if short else CHECK_ROUNDS, CHECK_SECONDS)
    shares = {}
    for name in ("postroom", "release"):
        pairs = zip(times.each[name], times.each["django"], strict=True)
        shares[name] = median(ours["ms"] - plain["ms"] for ours, plain in pairs)
    result.note(check=rounded(shares | {"django": times["django"]["ms"]}))
    result.aim_at_most("check_share_to_release", shares["postroom"] / shares["release"], 0.5)


def _time_check(here: Scene, environment: dict[str, str]) -> Figures:
    command = [PYTHON, "-m", "django", "check"]
    start = time.perf_counter()
    subprocess.run(command, env=here.environment(**environment), stdout=subprocess.PIPE, check=True, timeout=TIMEOUT)
    return {"ms": 1000 * (time.perf_counter() - start)}
