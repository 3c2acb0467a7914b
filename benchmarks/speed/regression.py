"""Compares this source with the last release, and fails on a loss beyond the measured noise.

The variables BASELINE_COMMIT and CANDIDATE_COMMIT choose other commits. Every figure is a cost, so less is better. In
each round, the two sources take each measurement one right after the other, in new processes and on empty queues, and
they take turns to go first. The scatter of their ratios over the rounds is the noise.

After the first rounds, the remaining time goes to whichever measurement may still hide the largest loss.
"""

import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any, NamedTuple

from benchmarks.speed.bench import Figures, rounded, source_of
from benchmarks.speed.standalone import copy_application
from testbed.cases import BROKERS
from testbed.postgres import Postgres
from testbed.processes import pss_of_tree
from testbed.rabbit import RabbitNode
from testbed.releases import RELEASES
from testbed.result import Result, progress
from testbed.scene import PRODUCT, Scene, Server, scene, until
from testbed.waiting import TIMEOUT

ROWS = ("enqueue", "start", "flow", *BROKERS)
BACKLOGS = {"empty": 10_000, "keyed": 2000, "steps": 1000}
SHORT_BACKLOG = 50
ENQUEUES = 5

MAX_ROUNDS = 60
MAX_SECONDS = 540
"""No further round begins later than this."""
STUDENT_T = {2: 318.3, 3: 22.33, 4: 10.21, 5: 7.17, 6: 5.89, 7: 5.21, 8: 4.79, 10: 4.30, 15: 3.79, 20: 3.58, 30: 3.40}
"""From so many rounds on, the standard errors that chance exceeds at most once in 1,000 times."""
MIN_ROUNDS = 5
"""With fewer rounds, the noise would excuse almost any loss."""
MIN_LOSS = 1.05
"""A smaller ratio never fails, because memory has almost no noise."""
VISIBLE_LOSS = 1.15
"""A measurement is repeated until it has ruled out this ratio, or has shown a loss."""

Measure = Callable[[Path], Figures]


class Comparison(NamedTuple):
    """The candidate's cost as a ratio to the baseline's, and the highest ratio that noise explains."""

    ratio: float
    noise: float

    @property
    def bound(self) -> float:
        return max(self.noise, MIN_LOSS)

    @property
    def worst_ratio(self) -> float:
        """The highest true ratio that fits the measurements."""
        return self.ratio * self.noise

    @property
    def is_decided(self) -> bool:
        is_clear_loss = self.ratio > self.noise * MIN_LOSS
        return is_clear_loss or (self.worst_ratio < VISIBLE_LOSS and self.ratio <= self.bound)


def compare(candidate_costs: Sequence[float], baseline_costs: Sequence[float]) -> Comparison:
    """Compares costs that were measured in pairs, by a one-sided t-test on the logarithms of their ratios."""
    pairs = zip(candidate_costs, baseline_costs, strict=True)
    log_ratios = [math.log(candidate / baseline) for candidate, baseline in pairs]
    standard_error = stdev(log_ratios) / math.sqrt(len(log_ratios))
    t_value = min(value for rounds, value in STUDENT_T.items() if rounds <= len(log_ratios))
    return Comparison(ratio=math.exp(fmean(log_ratios)), noise=math.exp(t_value * standard_error))


class Series:
    """The rounds of one measurement. ``costs`` has their results by figure and side."""

    def __init__(self, measure: Measure, sources: dict[str, Path]) -> None:
        self.rounds = 0
        self.costs: dict[str, dict[str, list[float]]] = defaultdict(partial(defaultdict, list))
        self.comparisons: dict[str, Comparison] = {}
        self._measure = measure
        self._sources = sources

    def add_round(self) -> None:
        self.rounds += 1
        for side in sorted(self._sources, reverse=self.rounds % 2 == 1):
            figures = self._measure(self._sources[side])
            progress(f"round {self.rounds}: {side} {rounded(figures)}")
            for figure, cost in figures.items():
                self.costs[figure][side].append(cost)
        if self.rounds > 1:
            for figure, sides in self.costs.items():
                self.comparisons[figure] = compare(sides["candidate"], sides["baseline"])

    def possible_loss(self) -> float:
        """Returns a pessimistic ratio for the worst undecided figure, or 0 if no further round is to run."""
        if self.rounds >= MAX_ROUNDS:
            return 0.0
        undecided = [comparison for comparison in self.comparisons.values() if not comparison.is_decided]
        return max((comparison.ratio * math.sqrt(comparison.noise) for comparison in undecided), default=0.0)


def measure_until_decided(all_series: list[Series], first_rounds: int, has_time: Callable[[], bool]) -> None:
    for _ in range(first_rounds):
        for series in all_series:
            series.add_round()
    while has_time():
        series = max(all_series, key=Series.possible_loss)
        if not series.possible_loss():
            return
        series.add_round()


def run(short: bool = False, row: str | None = None) -> Result:
    """The short form has two rounds and tiny backlogs. It only shows that both sources can be measured."""
    deadline = time.monotonic() + (0 if short else MAX_SECONDS)
    commits = {
        "candidate": os.environ.get("CANDIDATE_COMMIT"),
        "baseline": os.environ.get("BASELINE_COMMIT", RELEASES[-1]),
    }
    with ExitStack() as stack:
        sources = {side: stack.enter_context(_compiled_source(commit)) for side, commit in commits.items()}
        measures = []
        for name in ROWS:
            if row in (None, name):
                measures += _prepare_row(name, stack, short=short)
        all_series = [Series(measure, sources) for measure in measures]
        measure_until_decided(all_series, 2 if short else MIN_ROUNDS, lambda: time.monotonic() < deadline)
    result = Result("regression")
    result.note(commits=commits)
    for series in all_series:
        for figure, comparison in series.comparisons.items():
            medians = {side: median(values) for side, values in series.costs[figure].items()}
            result.note(**{figure: rounded(medians), f"{figure}_rounds": series.rounds})
            result.at_most(f"{figure}_ratio", comparison.ratio, round(comparison.bound, 3))
            result.aim_at_most(f"{figure}_worst_ratio", comparison.worst_ratio, VISIBLE_LOSS)
    return result


@contextmanager
def _compiled_source(commit: str | None) -> Iterator[Path]:
    """Yields a copy of the source at a commit, or of the working tree, so that both sides are loaded alike."""
    with ExitStack() as stack:
        if commit is None:
            source = Path(stack.enter_context(tempfile.TemporaryDirectory()), "src")
            shutil.copytree(PRODUCT / "postroom", source / "postroom", ignore=shutil.ignore_patterns("__pycache__"))
        else:
            source = stack.enter_context(source_of(commit))
        subprocess.run([sys.executable, "-m", "compileall", "-q", "-j0", source], check=True)
        yield source


def _prepare_row(row: str, stack: ExitStack, *, short: bool) -> list[Measure]:
    """Starts the row's server, if it has one, and returns its measurements."""
    if row == "enqueue":
        return [_measure_enqueues]
    if row == "start":
        return [_measure_start]
    server = None
    if row in BROKERS:
        server = stack.enter_context(scene(row)).server
    queues = ["steps"] if row == "flow" else ["empty", "keyed"]
    sizes = dict.fromkeys(BACKLOGS, SHORT_BACKLOG) if short else BACKLOGS
    return [partial(_measure_backlog, row=row, server=server, queue=queue, count=sizes[queue]) for queue in queues]


def _measure_enqueues(source: Path) -> Figures:
    with _application(source) as application:
        return application.call("time_import") | application.call("time_enqueues", ENQUEUES)


def _measure_start(source: Path) -> Figures:
    """Measures the time until a worker starts its first job, and its memory at that point."""
    with _application(source) as application:
        application.call("enqueue_empty", 1)
        started_at = time.monotonic()
        worker = application.start_worker()
        (run_at,) = application.wait_for_runs(1)
        return {"worker_start_ms": 1000 * (run_at - started_at), "worker_memory_mb": pss_of_tree(worker.pid)}


def _measure_backlog(source: Path, *, row: str, server: Server | None, queue: str, count: int) -> Figures:
    """Measures the time for each job or step, from the first run to the last."""
    with _application(source, server) as application:
        application.call(f"enqueue_{queue}", count)
        application.start_worker("--queue", queue)
        times = application.wait_for_runs(count)
    return {f"{row}_{queue}_us": 1e6 * (max(times) - min(times)) / count}


class Application:
    """Runs ``benchmarks.apps.regression`` on one source, in a folder and on a broker of its own."""

    def __init__(self, here: Scene, source: Path) -> None:
        self._here = here
        self._python_path = f"{source}:{here.folder}"
        copy_application(here, "regression")

    def call(self, function: str, *arguments: int) -> Any:
        command = [sys.executable, "-c", "import regression; regression.main()", function, *map(str, arguments)]
        environment = self._here.environment(PYTHONPATH=self._python_path)
        process = subprocess.run(
            command, cwd=self._here.folder, env=environment, capture_output=True, text=True, timeout=TIMEOUT
        )
        if process.returncode != 0:
            raise RuntimeError(f"{function} has failed:\n{process.stderr[-3000:]}")
        return json.loads(process.stdout)

    def start_worker(self, *flags: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "postroom", "worker", "--app", "regression", *flags]
        return self._here.start_program(*command, cwd=self._here.folder, PYTHONPATH=self._python_path)

    def wait_for_runs(self, count: int) -> list[float]:
        """Returns the monotonic time of each run. Raises RuntimeError unless every call has run exactly once."""
        until(lambda: len(self._here.effects("runs")) >= count, TIMEOUT, pause=0.1)
        runs = [line.split() for line in self._here.effects("runs")]
        if sorted(int(number) for number, _ in runs) != list(range(count)):
            raise RuntimeError(f"{count} calls have made {len(runs)} runs:\n{self._here.log()[-3000:]}")
        return [float(run_at) for _, run_at in runs]


@contextmanager
def _application(source: Path, server: Server | None = None) -> Iterator[Application]:
    """Yields the application on SQLite, or in a new database or virtual host of the server."""
    with scene(server if isinstance(server, RabbitNode) else "sqlite") as here:
        if isinstance(server, Postgres):
            database = f"queues_{time.monotonic_ns()}"
            server.create(database)
            here.url = server.address(database)
        yield Application(here, source)
