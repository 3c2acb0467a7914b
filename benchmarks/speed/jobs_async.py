"""The row ``sqlalchemy`` of the bench ``jobs``: async jobs that read a row and save it, with SQLAlchemy on asyncpg.

Each system has one worker process, and keeps its jobs in the application's database. It runs one job at a time, and
then five, as does the plain loop. Taskiq is left out, because taskiq-postgres 0.1.2 does not work with Taskiq 0.13.
"""

from contextlib import ExitStack, closing
from functools import partial

from benchmarks.speed.bench import Figures, Rounds, rounds
from benchmarks.speed.jobs_bench import Contender, Project
from testbed.result import Result

APP = "benchmarks.apps.async_orders"
ROUNDS, SECONDS, BACKLOG_SECONDS = 30, 50, 0.3
WARM_UP = 20
PEERS = {
    "saq": ("saq", f"saq {APP}.settings --quiet"),
    "procrastinate": ("procrastinate", f"procrastinate --log-level warning -a {APP}.app worker -c {{}}"),
}
"""Each peer's package, and the command of its worker."""


def measure(result: Result, project: Project, stack: ExitStack, peers: list[str], short: bool) -> None:
    """Runs the installed peers of this row, unless ``peers`` is empty."""
    present = {name: worker for name, (package, worker) in PEERS.items() if peers and project.has(package)}
    result.note(async_peers_missing=sorted({*PEERS} - {*present}))
    workers = {"loop": "", "postroom": f"postroom worker --all --app {APP}", **present}
    for concurrency in (1, 5):
        with ExitStack() as running:
            found = _rates(project, running, workers, concurrency, short)
        result.note(**{f"sqlalchemy_{concurrency}": found})
        result.aim_at_least(f"async_{concurrency}_to_loop", found.ratio("postroom", "loop"), 0.85)
        if present:
            to_best = min(found.ratio("postroom", name) for name in present)
            result.aim_at_least(f"async_{concurrency}_to_best_peer", to_best, 1)


def _rates(project: Project, stack: ExitStack, workers: dict[str, str], concurrency: int, short: bool) -> Rounds:
    sites = {}
    for name, worker in workers.items():
        contender = Contender(name, worker.format(concurrency), {"CONCURRENCY": concurrency}, publisher=APP)
        sites[name] = stack.enter_context(closing(project.site(contender)))
    for site in sites.values():
        stack.enter_context(site.at_work())
    rates = {name: site.ask("orders", WARM_UP) for name, site in sites.items()}

    def backlog(name: str) -> Figures:
        jobs = WARM_UP if short else max(WARM_UP, round(rates[name] * BACKLOG_SECONDS))
        rates[name] = sites[name].ask("orders", jobs)
        return {"rate": rates[name]}

    return rounds({name: partial(backlog, name) for name in sites}, 1 if short else ROUNDS, SECONDS)[1]
