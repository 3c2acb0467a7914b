"""What a row of the benchmark of features is, and the tools that it measures with."""

import resource
import subprocess
import sys
import time
import unittest
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from benchmarks.speed.bench import rounds
from postroom.testing import PostroomMixin
from testbed import processes
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, until

Timer = Callable[[], float]
"""Does something once, and returns the seconds that it took."""

STALL_SECONDS = 15.0
"""If a worker finishes none of its jobs for so long, they count as lost."""


@dataclass(frozen=True)
class Row:
    """``measure`` runs once for each broker, in a new process and with an empty broker. If it has not returned after
    ``deadline`` seconds, it is killed, and the benchmark fails."""

    measure: Callable[[Trial], None]
    brokers: tuple[str, ...] = ("sqlite",)
    deadline: float = 90.0


class Trial:
    """One row on one broker. The process is configured for that broker, and has imported no application yet."""

    def __init__(self, name: str, here: Scene, *, short: bool) -> None:
        self.name = name
        self.here = here
        self.short = short
        self.result = Result(name)

    def size(self, full: int) -> int:
        """Returns the size of an input, which is a tenth in the short form."""
        return max(1, full // 10) if self.short else full

    def compare(
        self, feature: Timer, baseline: Timer, *, goal: float | None, most: int = 5, seconds: float = 6.0
    ) -> None:
        """Times the two in turn, and records the median of their ratios with the goal that it is to stay below.

        There are up to ``most`` rounds, but no further one begins that would end after ``seconds``. Nothing is
        warmed up, so call both once before if a first call costs more."""
        measures = {
            f"{self.name}: feature": lambda: {"ms": 1000 * feature()},
            f"{self.name}: baseline": lambda: {"ms": 1000 * baseline()},
        }
        count, found = rounds(measures, 1 if self.short else most, seconds)
        feature_name, baseline_name = measures
        ratio = found.ratio(feature_name, baseline_name, "ms")
        self.result.note(rounds=count, ms=found[feature_name]["ms"], baseline_ms=found[baseline_name]["ms"])
        if goal is None:
            self.result.note(ratio=round(ratio, 4))
        else:
            self.result.aim_at_most("ratio", ratio, goal)
        progress(f"{self.name}: the ratio is {ratio:.2f}")

    def python(self, *arguments: str, **environment: str) -> str:
        """Runs Python with these arguments, and returns its output. Raises RuntimeError if it fails."""
        variables = self.here.environment(**environment)
        done = subprocess.run([sys.executable, *arguments], cwd=ROOT, env=variables, capture_output=True, text=True)
        if done.returncode != 0:
            raise RuntimeError(f"python {' '.join(arguments)} failed:\n{done.stdout[-1000:]}{done.stderr[-3000:]}")
        return done.stdout

    @contextmanager
    def worker(self, app: str, *flags: str, **environment: str) -> Iterator[Timer]:
        """Runs ``postroom worker``, and yields a function that returns the CPU seconds of all its processes."""
        process = self.here.consumer(app, *flags, **environment)
        yield lambda: _cpu_of_tree(process.pid)
        self.here.stop([process])

    def await_jobs(self, count_finished: Callable[[], int], expected: int) -> None:
        """Waits for so many jobs. Raises RuntimeError if the worker stalls before it has finished them."""
        while (finished := count_finished()) < expected:
            if not until(lambda: count_finished() > finished, STALL_SECONDS, pause=0.02):
                raise RuntimeError(f"{expected - finished} of {expected} jobs are lost:\n{self.here.log()[-3000:]}")


def cpu_timer(action: Callable[[], object], *, calls: int = 1) -> Timer:
    """Returns a timer for the mean CPU time of so many calls. It includes the child processes that they wait for."""

    def timer() -> float:
        began = _own_cpu()
        for _ in range(calls):
            action()
        return (_own_cpu() - began) / calls

    return timer


def warmed(timer: Timer) -> Timer:
    """Returns the timer after one call, which pays for imports and connections."""
    timer()
    return timer


class _Test(PostroomMixin, unittest.TestCase):
    def __init__(self, timer: Callable[[PostroomMixin], float]) -> None:
        super().__init__("measure")
        self._timer = timer
        self.seconds = 0.0

    def measure(self) -> None:
        self.seconds = self._timer(self)


def in_test(timer: Callable[[PostroomMixin], float]) -> float:
    """Calls the timer in a test with ``PostroomMixin``, which it receives, and returns its seconds."""
    test = _Test(timer)
    outcome = unittest.TestResult()
    unittest.TestSuite([test]).run(outcome)
    if not outcome.wasSuccessful():
        raise RuntimeError("".join(text for _, text in outcome.errors + outcome.failures))
    return test.seconds


def _own_cpu() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def _cpu_of_tree(pid: int) -> float:
    seconds = 0.0
    for member in processes.tree(pid):
        with suppress(OSError):  # The process has ended, and counts among its parent's children.
            seconds += processes.exact_cpu(member) + processes.cpu_of_ended_children(member)
    return seconds
