"""What the benches of single brokers share: rounds of measurements, and how Postroom's part of them is measured."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import msgspec

from benchmarks.apps.count import Visit, visit
from benchmarks.speed.losses import purge_backlog
from postroom import Queue, configure, queue_json_publish, queue_json_publish_many
from postroom.base.system.container import cores
from postroom.core.runtime.runtime import broker
from testbed.result import progress
from testbed.scene import ROOT, Scene, until
from testbed.waiting import TIMEOUT

PEERS_PYTHON = ROOT / ".venv-peers" / "bin" / "python"  # `make bench` makes it for the cases that need it
PYTHON = str(PEERS_PYTHON) if PEERS_PYTHON.exists() else sys.executable
CORES = cores()

TIMING_MARGIN = 2.5
"""A time breaks a claim only if it is so many times what the manual says, because a machine's speed varies."""

MOST_DRAINED = 200_000
"""Of a larger backlog, only so many events are taken."""

Start = Callable[[], "subprocess.Popen[bytes]"]
Figures = dict[str, float]
Medians = dict[str, Figures]


class Rounds(Medians):
    """The medians of each measure's figures. ``each`` has its figures in every round."""

    def __init__(self, each: dict[str, list[Figures]]) -> None:
        super().__init__({name: _medians(found) for name, found in each.items()})
        self.each = each

    def ratio(self, name: str, reference: str, figure: str = "rate") -> float:
        """Returns the median of the ratios between two measures within each round. A change in the machine's speed
        cancels out of it, if the rounds are short and the two are measured one after the other."""
        pairs = zip(self.each[name], self.each[reference], strict=True)
        return median(ours[figure] / theirs[figure] for ours, theirs in pairs)


class Bench:
    """Postroom on the scene's broker. ``size`` divides all numbers of events."""

    def __init__(self, here: Scene, size: int) -> None:
        self.here = here
        self._size = size
        self._broker = here.broker()
        self._turns = "0"
        configure(broker=here.url)

    def events(self, full: int) -> int:
        """How many instead of so many."""
        return full // self._size

    def run(self, module: str, *arguments: object) -> Figures:
        """What a module of ``benchmarks.apps`` measures and prints."""
        return self.measured(sys.executable, "-m", f"benchmarks.apps.{module}", *map(str, arguments))

    def measured(self, *command: str, timeout: float = 120, **environment: str) -> Figures:
        """What any program measures and prints."""
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=self.here.environment(SPIN_TURNS=self._turns, **environment),
            capture_output=True,
            text=True,
            timeout=timeout,
        )
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(command)} failed:\n{done.stderr[-3000:]}")
        return msgspec.json.decode(done.stdout, type=Figures)

    def close(self) -> None:
        """Disconnects, before the server goes."""
        self._broker.close()
        broker().close()

    def drain(self, queue: Queue[Visit], full: int, program: str = "postroom", **environment: str) -> Figures:
        """A worker of ``benchmarks.apps.drain``, all guards on, takes a backlog. ``program``: the module to run."""
        self.fill(queue, self.events(full))
        command = ("-m", program, "process_queue", "--app", "benchmarks.apps.drain", "--queue", queue.name)
        events = min(self.events(full), MOST_DRAINED)
        return self.drained(queue.name, [sys.executable, *command], events, _end, **environment)

    def drained(
        self,
        name: str,
        command: list[str],
        events: int,
        stop: Callable[[subprocess.Popen[bytes]], None],
        **environment: str,
    ) -> Figures:
        """What this consumer writes down when it has seen so many events."""
        (self.here.folder / f"drained-{name}").unlink(missing_ok=True)
        consumer = self.here.start_program(*command, DRAIN_EVENTS=str(events), SPIN_TURNS=self._turns, **environment)
        if not until(lambda: bool(self.here.effects(f"drained-{name}")) or consumer.poll() is not None, 120):
            raise RuntimeError(f"{name} did not finish:\n{self.here.log()[-3000:]}")
        stop(consumer)
        (line,) = self.here.effects(f"drained-{name}") or [""]
        if not line:
            raise RuntimeError(f"{name} ended too soon:\n{self.here.log()[-3000:]}")
        return msgspec.json.decode(line, type=Figures)

    def fill(self, queue: Queue[Visit], events: int) -> None:
        """So many events, and no others, wait in the queue."""
        self._broker.declare(queue.name)
        self._broker.purge(queue.name)
        queue_json_publish_many(queue, [visit(number) for number in range(events)])

    def publish(self, way: str, full: int, option: int) -> Figures:
        """See ``benchmarks.apps.publishing``."""
        self._broker.purge("singles")
        events = max(option, self.events(full))
        figures = self.run("publishing", way, events, option)
        purge_backlog(self.here, ["singles"], expected=events + 1)  # The first event only connects.
        return figures

    def latency(self, full: int, rate: int) -> Figures:
        """Milliseconds from the beginning of the publish in one process to the start of ``consume`` in another."""
        events = self.events(full)
        with self.at_work():
            publish = self.run("publishing", "steady", events, rate)
            return {**self.waits(events), "publish_p50": publish["p50"]}

    @contextmanager
    def at_work(self, consumer: Start | None = None, publish: Callable[[], object] | None = None) -> Iterator[None]:
        """Starts a consumer that writes to the file ``waits``, and ends it. When its first event, which ``publish``
        publishes, has begun, the file is emptied. Without arguments it is the worker of ``benchmarks.apps.wake``."""
        waits = self.here.folder / "waits"
        waits.unlink(missing_ok=True)
        process = consumer() if consumer else self.here.consumer("benchmarks.apps.wake")
        if publish:
            publish()
        else:
            from benchmarks.apps.wake import wake  # Its import declares a queue, which other processes must not have.

            queue_json_publish(wake, {"sent": time.monotonic()})
        if not until(lambda: bool(self.here.effects("waits")), TIMEOUT):
            raise RuntimeError(f"nothing is consumed:\n{self.here.log()[-3000:]}")
        time.sleep(0.1)  # there may be a second one
        os.truncate(waits, 0)
        yield
        _end(process)

    def waits(self, events: int) -> Figures:
        """What consumers write to ``waits`` about so many events, in milliseconds."""
        if not until(lambda: len(self.here.effects("waits")) > events, 20):
            raise RuntimeError(f"not all events were consumed:\n{self.here.log()[-3000:]}")
        # The first event only wakes all that sleeps.
        waits = sorted(1000 * float(line) for line in self.here.effects("waits")[1:])
        return {"p50": waits[events // 2], "p99": waits[events * 99 // 100]}


def _end(consumer: subprocess.Popen[bytes]) -> None:
    consumer.terminate()
    consumer.wait(30)


def rounds(measures: dict[str, Callable[[], Figures]], most: int, seconds: float) -> tuple[int, Rounds]:
    """Measures all in turn, up to ``most`` times, but begins no round that would end after so many seconds. Returns
    the number of rounds, and the medians."""
    found: dict[str, list[Figures]] = {name: [] for name in measures}
    began = time.monotonic()
    done = 0
    while done < most and (time.monotonic() - began) * (done + 1) <= seconds * max(done, 1):
        done += 1
        for name, measure in measures.items():
            figures = measure()
            found[name].append(figures)
            progress(f"round {done}: {name} {rounded(figures)}")
    return done, Rounds(found)


def _medians(found: list[Figures]) -> Figures:
    return rounded({figure: median(each[figure] for each in found) for figure in found[0]})


def rounded(figures: Figures) -> Figures:
    return {figure: float(f"{value:.5g}") for figure, value in figures.items()}


@contextmanager
def source_of(commit: str) -> Iterator[Path]:
    """Yields a temporary copy of the folder ``src`` at a commit."""
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.run(["git", "archive", commit, "src"], cwd=ROOT, capture_output=True, check=True)
        subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
        yield Path(folder, "src")


def python_version(python: str) -> str:
    return subprocess.check_output([python, "--version"], text=True).split()[1]
