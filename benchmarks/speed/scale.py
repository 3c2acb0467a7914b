"""How the cost of a job changes with the number of queues, and on PostgreSQL with the number of consumers.

The jobs are empty, and all settings have their defaults, so the history is on. The server's CPU time is that of all
its processes. It includes the enqueue, the history and the consumers' polls."""

import mmap
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

from benchmarks.apps.scale import marks
from benchmarks.speed.bench import TIMING_MARGIN, Figures, rounds
from postroom import configure
from postroom.core.runtime.runtime import broker as own_broker
from testbed.postgres import Postgres
from testbed.processes import cpu_of_ended_children, tree
from testbed.result import Result
from testbed.scene import Scene, scene, until
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually

ROWS = ("queues", "consumers")

SPREAD = 20_000
"""The number of jobs that are spread over the queues."""
CONSUMERS = (1, 4, 16, 32)
BACKLOG = 50_000
TRICKLE, RATE = 1000, 500
"""The number of jobs that are enqueued one by one, and how many of them in a second."""
IDLE = 10.0
"""Seconds for which idle consumers are measured. In this time each renews its lease once."""


def run(broker: str = "postgresql", short: bool = False, row: str | None = None) -> Result:
    result = Result(f"scale-{broker}")
    if row != "consumers":
        _queues(result, broker, short=short)
    if row != "queues" and broker == "postgresql":
        _consumers(result, short=short)
    return result


def _queues(result: Result, broker: str, short: bool) -> None:
    """Compares the rates at which a new consumer drains the same backlog from 10 queues and from 200."""
    events, many = (200, 20) if short else (SPREAD, 200)
    with scene(broker) as here:
        configure(broker=here.url)
        drain = partial(Jobs(here).drain, events)
        _, found = rounds({"few": partial(drain, 10), "many": partial(drain, many)}, 1 if short else 21, 75)
        own_broker().close()
    share = found.ratio("many", "few")
    result.note(queues={broker: {**found, "share": round(share, 4)}})
    result.aim_at_least("many_queues_to_few", share, 0.7)


def _consumers(result: Result, short: bool) -> None:
    """Compares the server's CPU time for a job between numbers of consumers of one queue. Each number has a server of
    its own, so that they can be measured in turn without starting the consumers again."""
    sizes, divisor = ((1, 2), 50) if short else (CONSUMERS, 1)
    with ExitStack() as stack:
        groups = {str(size): stack.enter_context(consumers(size)) for size in sizes}
        for name, load, events in (("backlog", Consumers.backlog, BACKLOG), ("trickle", Consumers.trickle, TRICKLE)):
            measures = {size: partial(load, group, events // divisor) for size, group in groups.items()}
            _, found = rounds(measures, 1 if short else 7, 55)
            result.note(**{name: found})
            for size in sizes[1:]:
                result.aim_at_most(f"{name}_cpu_of_{size}_to_1", found.ratio(str(size), "1", "cpu_us"), 1.5)
        most = groups[str(sizes[-1])]
        result.note(connections_per_consumer=most.connections() / sizes[-1])
        result.aim_at_most("idle_cores_per_consumer", most.idle(IDLE / divisor) / sizes[-1], 0.002)
    if not short:
        # The manual allows about 1 ms and 1 KB for each job, and says that a burst is cheaper.
        single, burst = result.figures["trickle"]["1"], result.figures["backlog"]["1"]
        result.at_most("job_cpu_us", single["cpu_us"], 1000 * TIMING_MARGIN)
        result.at_most("job_wal_bytes", single["wal"], 1500)
        result.at_most("backlog_cpu_to_trickle", burst["cpu_us"] / single["cpu_us"], 1)


class Jobs:
    """Publishes the jobs of ``benchmarks.apps.scale``, starts their consumers, and reads when each has run."""

    def __init__(self, here: Scene) -> None:
        self.here = here
        with (here.folder / "times").open("w+b") as file:
            file.truncate(8 * BACKLOG)
            self._memory = mmap.mmap(file.fileno(), 0)

    def drain(self, events: int, queues: int) -> Figures:
        """Measures the rate of a new consumer, from the first job of a backlog to the last."""
        self.fill(events, queues)
        consumer = self.consumer(queues)
        times = self.wait(events)
        self.here.stop([consumer])
        return {"rate": events / (max(times) - min(times))}

    def fill(self, events: int, queues: int) -> None:
        for queue in range(queues):
            marks[queue].enqueue_many([{"number": number} for number in range(queue, events, queues)])

    def consumer(self, queues: int) -> subprocess.Popen[bytes]:
        return self.here.consumer("benchmarks.apps.scale", SCALE_QUEUES=str(queues))

    def wait(self, events: int) -> list[float]:
        """Waits until the jobs with numbers below ``events`` have run. Returns their times, and clears them."""
        times = memoryview(self._memory).cast("d")[:events]
        if not until(lambda: all(times), TIMEOUT):
            raise RuntimeError(f"not all jobs have run:\n{self.here.log()[-3000:]}")
        found = list(times)
        self._memory[:] = bytes(len(self._memory))
        return found


class Consumers:
    """Measures what the running consumers of one queue cost their server."""

    def __init__(self, jobs: Jobs, server: Postgres) -> None:
        self._jobs = jobs
        self._server = server

    def backlog(self, events: int) -> Figures:
        """Measures jobs that are enqueued in one call while the queue is paused."""

        def enqueue() -> None:
            own_broker().set_paused("job0", paused=True)
            self._jobs.fill(events, 1)
            own_broker().set_paused("job0", paused=False)

        return self._cost(events, enqueue)[0]

    def trickle(self, events: int) -> Figures:
        """Measures jobs that are enqueued one by one, at most ``RATE`` a second, and how long they wait."""
        sent: list[float] = []

        def enqueue() -> None:
            began = time.monotonic()
            for number in range(events):
                time.sleep(max(0.0, began + number / RATE - time.monotonic()))
                sent.append(time.monotonic())
                marks[0].enqueue(number)

        figures, times = self._cost(events, enqueue)
        waits = sorted(1000 * (ran - began) for began, ran in zip(sent, times, strict=True))
        return {**figures, "p50": waits[events // 2], "p99": waits[events * 99 // 100]}

    def idle(self, seconds: float) -> float:
        """Returns the share of a core that the server uses without jobs."""
        time.sleep(0.7 * seconds)  # the consumers write the rest of their history, and stop polling
        before = self._cpu()
        time.sleep(seconds)
        return (self._cpu() - before) / seconds

    def connections(self) -> int:
        return int(self._server.value("SELECT count(*) FROM pg_stat_activity WHERE datname = 'queues'"))

    def _cost(self, events: int, enqueue: Callable[[], None]) -> tuple[Figures, list[float]]:
        """Returns the server's CPU time in microseconds and its WAL in bytes for each job, and when each has run."""
        configure(broker=self._jobs.here.url)
        with closing(own_broker()):
            marks[0].enqueue(0)  # connects
            self._jobs.wait(1)
            wal, cpu, began = self._wal(), self._cpu(), time.monotonic()
            enqueue()
            times = self._jobs.wait(events)
            cpu, wal = self._cpu() - cpu, self._wal() - wal
        return {"cpu_us": 1e6 * cpu / events, "wal": wal / events, "rate": events / (max(times) - began)}, times

    def _wal(self) -> int:
        return int(self._server.value("SELECT pg_current_wal_insert_lsn() - '0/0'"))

    def _cpu(self) -> float:
        """Returns the server's CPU time in seconds. Clock ticks are too coarse for a hundred quiet processes."""
        postmaster = int((self._server.folder / "pid").read_text())
        nanoseconds = 0
        for pid in tree(postmaster):
            with suppress(OSError):  # the process has ended
                nanoseconds += int(Path(f"/proc/{pid}/schedstat").read_text().split()[0])
        return nanoseconds / 1e9 + cpu_of_ended_children(postmaster)


@contextmanager
def consumers(size: int) -> Iterator[Consumers]:
    """Starts a server and this many consumers, and warms them up."""
    with Postgres("max_connections=200", fsync=True) as server, scene(server.address("queues")) as here:
        server.create("queues")
        jobs = Jobs(here)
        for _ in range(size):
            jobs.consumer(1)
        with closing(here.broker()) as broker:
            broker.declare("job0")
            eventually(lambda: broker.figures("job0").consumers == size, here.log, STARTUP_TIMEOUT)
        group = Consumers(jobs, server)
        group.backlog(500 * size)
        yield group
