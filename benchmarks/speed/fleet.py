"""Measures two workers without options on each broker, and two workers of Dramatiq on RabbitMQ.

The jobs wait for 1 to 3 s, and every contender gets the same durations. Each row starts new workers.

- ``backlog``: 400 jobs are enqueued one by one, while two workers are idle.
- ``added``: the same with one worker. The second is started 4 s after the first enqueue. Its first job is timed from
  the start of its process, and its share is that of the jobs that start from its first job on.
- ``restart``: four jobs arrive each second, which one worker could run alone. Each worker in turn gets SIGTERM, and
  is replaced when it has exited. The next one's turn comes when the replacement is ready.

A backlog lasts from the first enqueue to the end of the last job. A wait lasts from a job's enqueue to its start.

A worker of Dramatiq has two processes of 8 threads, which is its default on two cores. A tuned one has 64 threads,
which is the ceiling of Postroom's worker. It also prefetches only one job for each thread instead of two, so that it
keeps no job from a worker that is free.
"""

import subprocess
import time
from collections import Counter
from contextlib import ExitStack

from msgspec import Struct

from testbed import postgres
from testbed.rabbit import RabbitNode
from testbed.result import Result, progress
from testbed.scene import Scene, scene, until
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually

from .bench import PYTHON, Figures, python_version, rounded
from .standalone import copy_application

APP = "fleet"
DRAMATIQ_PROCESSES = 2
TUNED_THREADS = 32


class Contender(Struct, kw_only=True):
    """A worker is ready when each of its ``processes`` has logged ``ready``."""

    broker: str
    command: str = f"postroom worker --app {APP}"
    ready: str = ": consuming "
    processes: int = 1
    environment: dict[str, str] = {}

    @property
    def system(self) -> str:
        return self.command.split()[0]


def _dramatiq(options: str = "", **environment: str) -> Contender:
    return Contender(
        broker="rabbitmq",
        command=f"dramatiq {APP} --processes {DRAMATIQ_PROCESSES} {options}",
        ready="Worker process is ready",
        processes=DRAMATIQ_PROCESSES,
        environment=environment,
    )


CONTENDERS = {
    "sqlite": Contender(broker="sqlite"),
    "postgresql": Contender(broker="postgresql"),
    "rabbitmq": Contender(broker="rabbitmq"),
    "dramatiq": _dramatiq(),
    "dramatiq tuned": _dramatiq(f"--threads {TUNED_THREADS}", dramatiq_queue_prefetch=str(TUNED_THREADS)),
}


class Load(Struct, kw_only=True):
    """``job_seconds`` is the mean duration of a job, and ``backlog`` the number of jobs that arrive at once."""

    job_seconds: float
    backlog: int


LOAD = Load(job_seconds=2.0, backlog=400)
SHORT_LOAD = Load(job_seconds=0.5, backlog=40)


class Fleet:
    """The workers of one contender, numbered in the order of their starts, and the times that its jobs record."""

    def __init__(self, here: Scene, contender: Contender) -> None:
        self.here = here
        self.workers: list[subprocess.Popen[bytes]] = []
        self._contender = contender
        copy_application(here, APP)

    def add_worker(self) -> None:
        """Starts a worker, and waits until it is ready."""
        contender = self._contender
        worker = self._start(*contender.command.split(), WORKER=str(len(self.workers)), **contender.environment)
        self.workers.append(worker)
        expected = len(self.workers) * contender.processes
        eventually(lambda: self.here.log().count(contender.ready) >= expected, self.here.log, STARTUP_TIMEOUT)

    def start_client(self, *arguments: float) -> subprocess.Popen[bytes]:
        """Starts the process that enqueues, and waits until it has begun."""
        client = self._start(APP, *map(str, arguments))
        eventually(lambda: self.times("enqueues"), self.here.log)
        return client

    def _start(self, *arguments: str, **environment: str) -> subprocess.Popen[bytes]:
        return self.here.start_program(
            PYTHON, "-m", *arguments, cwd=self.here.folder, SYSTEM=self._contender.system, **environment
        )

    def finish(self, client: subprocess.Popen[bytes]) -> None:
        """Waits for the client and its jobs, and stops the workers. A job that does not end in time is lost."""
        if client.wait(TIMEOUT):
            raise RuntimeError(f"the client has failed:\n{self.here.log()[-3000:]}")
        if not until(lambda: not self.lost(), TIMEOUT, pause=0.2):
            progress(self.here.log()[-3000:])
        for worker in self.workers:
            worker.terminate()
        for worker in self.workers:
            worker.wait(TIMEOUT)

    def times(self, file: str, worker: int | None = None) -> dict[str, float]:
        """Maps each job to its first time in ``enqueues``, ``starts`` or ``ends``. Only starts have a ``worker``."""
        times: dict[str, float] = {}
        for job, at, *recorded_by in map(str.split, self.here.effects(file)):
            if worker is None or recorded_by == [str(worker)]:
                times.setdefault(job, float(at))
        return times

    def seconds(self) -> float:
        """Returns the time from the first enqueue to the last end."""
        return max(self.times("ends").values()) - min(self.times("enqueues").values())

    def lost(self) -> int:
        return len(self.times("enqueues").keys() - self.times("ends").keys())

    def twice(self) -> int:
        """Returns how many jobs have started more than once."""
        starts = Counter(line.split()[0] for line in self.here.effects("starts"))
        return sum(count > 1 for count in starts.values())


def _backlog(fleet: Fleet, load: Load) -> Figures:
    fleet.add_worker()
    fleet.add_worker()
    fleet.finish(fleet.start_client(load.job_seconds, load.backlog))
    return {"seconds": fleet.seconds()}


def _added(fleet: Fleet, load: Load) -> Figures:
    """If the backlog ends before the added worker has run a job, its first job is timed to that end."""
    fleet.add_worker()
    client = fleet.start_client(load.job_seconds, load.backlog)
    time.sleep(2 * load.job_seconds)
    added_at = time.monotonic()
    fleet.add_worker()
    fleet.finish(client)

    its_starts = fleet.times("starts", worker=1).values()
    first_at = min(its_starts, default=max(fleet.times("ends").values()))
    remaining = sum(at >= first_at for at in fleet.times("starts").values())
    return {
        "seconds": fleet.seconds(),
        "first_job_seconds": first_at - added_at,
        "share_percent": 100 * len(its_starts) / max(remaining, 1),
    }


def _restart(fleet: Fleet, load: Load) -> Figures:
    fleet.add_worker()
    fleet.add_worker()
    client = fleet.start_client(load.job_seconds)
    time.sleep(2 * load.job_seconds)
    began_at = time.monotonic()
    for worker in list(fleet.workers):
        worker.terminate()
        worker.wait(TIMEOUT)
        fleet.add_worker()
    restart_seconds = time.monotonic() - began_at
    time.sleep(load.job_seconds)
    (fleet.here.folder / "enough").touch()
    fleet.finish(client)

    enqueues = fleet.times("enqueues")
    waits = [at - enqueues[job] for job, at in fleet.times("starts").items() if at >= began_at]
    return {"seconds": restart_seconds, "longest_wait_ms": 1000 * max(waits)}


ROWS = {"backlog": _backlog, "added": _added, "restart": _restart}


def run(short: bool = False, row: str | None = None) -> Result:
    """The short form only shows that a few quick jobs run once each, on SQLite."""
    result = Result("fleet")
    result.note(python=python_version(PYTHON))
    contenders = dict(CONTENDERS)
    load = LOAD
    if short:
        contenders = {"sqlite": CONTENDERS["sqlite"]}
        load = SHORT_LOAD
    elif not postgres.installed():
        del contenders["postgresql"]

    lost = twice = 0
    with ExitStack() as stack:
        brokers: dict[str, str | RabbitNode] = {"sqlite": "sqlite", "postgresql": "postgresql"}
        if not short:
            brokers["rabbitmq"] = stack.enter_context(RabbitNode())
        for row_name, play in ROWS.items():
            if row not in (None, row_name):
                continue
            measured = {}
            for name, contender in contenders.items():
                with scene(brokers[contender.broker]) as here:
                    fleet = Fleet(here, contender)
                    measured[name] = rounded({**play(fleet, load), "lost": fleet.lost(), "twice": fleet.twice()})
                progress(f"{row_name}: {name} {measured[name]}")
                lost += measured[name]["lost"]
                if contender.system == "postroom":
                    twice += measured[name]["twice"]
            result.note(**{row_name: measured})
    result.at_most("lost", lost, 0)
    result.at_most("postroom_twice", twice, 0)
    return result
