"""Whether an operation costs more in an installation that is ten times as large.

Each of the rows ``jobs``, ``workers``, ``ready``, ``delayed``, ``dead``, ``kept`` and ``history`` grows one size from
a base of 100 declared jobs and 2 workers, on SQLite and PostgreSQL. ``costs`` is all of these. Every size has its own
installation. They all idle during the same minute, and then take turns at each operation.

A cost is that of the web process, the workers and the server together. Its goal is to grow by half at most. Where the
answer grows too, it may grow with the size, plus a fifth for noise. An operation's cost is the median of a few
batches, less what the installation usually consumes in that time when it is idle. It leaves out what the workers do
later, such as writing the history. A cost below its floor in ``FLOORS`` or ``LONG_FLOORS`` counts as the floor, so
that tiny values decide no ratio. On SQLite, the CPU times include the counting.

Two more rows run on every broker, and need an idle machine:

- ``spread``: a new worker drains a backlog of 50,000 over 300 jobs, and one over 30.
- ``rates``: enqueueing and draining, in turns with release 0.5.0.

The row ``routine`` runs on RabbitMQ only: see ``growth_routine``.

To measure another checkout, name its folder ``src`` in PYTHONPATH.
"""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median_low

from benchmarks.speed import growth_routine
from benchmarks.speed.bench import TIMING_MARGIN, Figures, Rounds, rounded, rounds, source_of
from benchmarks.speed.growth_installation import (
    MAX_BACKLOG,
    Application,
    Installation,
    OperationFailed,
    Size,
    installation,
)
from testbed.rabbit import RabbitNode
from testbed.result import Result, progress
from testbed.scene import PRODUCT, scene
from testbed.waiting import TIMEOUT

STORES = ("ready", "delayed", "dead", "kept", "history")
SIZE_ROWS = ("jobs", "workers", *STORES)
ROWS = (*SIZE_ROWS, "costs", "spread", "rates", "routine")

RELEASE = "08484d04"
CONSTANT = 1.5
LINEAR = 12.0
GROWING_ANSWERS = {"jobs": ("check", "overview"), "workers": ("idle", "check", "overview")}

NOTIFYING = ("job", "enqueue", "status_running")
"""These send a NOTIFY, at which PostgreSQL wakes every listener. So their CPU time may grow with the workers."""

FLOORS = {"statements": 2, "buffers": 50, "steps": 500, "cpu_ms": 2}
"""The floors for one call."""
LONG_FLOORS = {"statements": 50, "buffers": 1000, "steps": 10_000, "cpu_ms": 100}
"""The floors for an idle minute, ``check`` and the overview."""

LOOKUPS = ("status_waiting", "status_delayed", "status_running", "status_kept", "status_ended", "result", "cancel")
AT_ONCE = 4
"""The number of installations that prepare themselves at the same time."""
WARM_UPS = 4
"""Further warm-ups with jobs, so that each of 20 workers has planned its statements."""
BATCHES = 5
BATCH_SIZE = 50
BATCH_SECONDS = 0.15
"""A batch begins no further call after this time."""
ENQUEUE_BATCH_SIZE = 30
ENQUEUE_INTERVAL = 0.6
"""Enqueues stay below a flood (see ``postroom.brokers.postgresql.notification_rate``). After one, 20 workers would
poll for five seconds, and their statements would count for this operation and the next ones."""
OPERATION_SECONDS = 3.0
"""An installation begins no further batch of an operation after this time."""
TIME_LIMIT = 30.0
"""Seconds after which a batch counts as failed."""
SETTLING = 7.0
"""Seconds in which new workers write their first records."""
OVERVIEW_CACHE = 2.1
"""Seconds after which the overview reads the broker again."""

Costs = dict[Size, dict[str, Figures]]


def run(broker: str, short: bool = False, row: str | None = None) -> Result:
    result = Result(f"growth-{broker}")
    size_rows = [name for name in SIZE_ROWS if row in (None, "costs", name)]
    parts = {}
    if size_rows and broker != "rabbitmq":
        parts["costs"] = partial(_costs, rows=size_rows)
    if row in (None, "spread"):
        parts["spread"] = _spread
    if row in (None, "rates"):
        parts["rates"] = _rates
    if row in (None, "routine") and broker == "rabbitmq":
        parts["routine"] = _routine
    for name, part in parts.items():
        began = time.monotonic()
        part(result, broker, short)
        result.note(**{f"{name}_seconds": round(time.monotonic() - began)})
    return result


def _costs(result: Result, broker: str, short: bool, rows: list[str]) -> None:
    pairs = {row: _sizes(row, short) for row in rows}
    sizes = list(dict.fromkeys(size for pair in pairs.values() for size in pair))
    with _installations(broker, sizes) as installations:
        survey = Survey(installations, short)
        survey.measure_all()
    for row, (small, large) in pairs.items():
        _compare(result, row, survey.costs[small], survey.costs[large])
    result.note(costs={str(size): costs for size, costs in survey.costs.items()}, failures=survey.failures)
    result.note(floors={"call": FLOORS, "idle, check, overview": LONG_FLOORS})
    result.at_most("failed_operations", len(survey.failures), 0)
    capacity = {str(size): survey.capacity(size) for size in sizes if not size.store}
    for size, figures in capacity.items():
        progress(f"with {size}: {figures}")
    result.note(capacity=capacity)
    if broker == "postgresql" and "workers" in pairs and not (short or survey.failures):
        _check_extrapolation(result, survey, pairs["workers"][1])


def _check_extrapolation(result: Result, survey: Survey, fleet: Size) -> None:
    """Checks what the manual says that 100 workers and 200 web processes need."""
    costs, capacity = survey.costs[fleet], survey.capacity(fleet)
    worker_connections = round(capacity["after jobs"]["worker_connections"])
    web_connections = capacity["after enqueue"]["web_connections"]
    result.at_most("100_workers/connections", 100 * worker_connections + 200 * web_connections, 1000)
    factor = 100 / fleet.workers
    result.at_most("100_workers/idle_cores", factor * costs["idle"]["server_ms"] / 60_000, 0.25 * TIMING_MARGIN)
    result.at_most("100_workers/enqueue_ms", factor * costs["enqueue"]["server_ms"], 10 * TIMING_MARGIN)


def _sizes(row: str, short: bool) -> tuple[Size, Size]:
    base = Size(jobs=10, workers=1) if short else Size(jobs=100, workers=2)
    if row == "jobs":
        return base, base._replace(jobs=10 * base.jobs)
    if row == "workers":
        return base, base._replace(workers=2 if short else 10 * base.workers)
    stored = 1000 if short else 100_000
    return base._replace(store=row, stored=stored), base._replace(store=row, stored=10 * stored)


@contextmanager
def _installations(broker: str, sizes: list[Size]) -> Iterator[list[Installation]]:
    """Starts the installations a few at a time, and ends them together."""
    stacks = {size: ExitStack() for size in sizes}

    def start(size: Size) -> Installation:
        started = stacks[size].enter_context(installation(broker, size))
        progress(f"started: {size}")
        return started

    try:
        with ThreadPoolExecutor(AT_ONCE) as pool:
            installations = list(pool.map(start, sizes))
        yield installations
    finally:
        with ThreadPoolExecutor(len(sizes)) as pool:
            list(pool.map(ExitStack.close, stacks.values()))


class Survey:
    """Measures all operations in all installations."""

    def __init__(self, installations: list[Installation], short: bool) -> None:
        self._installations = installations
        self._short = short
        self.costs: Costs = {site.size: {} for site in installations}
        self.failures: list[str] = []
        self._idle_rates: dict[Size, Figures] = {}
        self._footprints: Costs = {site.size: {} for site in installations}

    def measure_all(self) -> None:
        self._idle()
        self._note_footprints("idle")
        batches = 1 if self._short else BATCHES
        for _ in range(1 if self._short else WARM_UPS):
            self._warm_up("job", 50)
        self._measure("job", batches, BATCH_SIZE, warm_up=50)
        self._note_footprints("after jobs")
        with ThreadPoolExecutor(AT_ONCE) as pool:
            list(pool.map(lambda site: site.application.ask("pause"), self._installations))
        time.sleep(1.5)  # the workers notice the pause, and write the history of their jobs
        self._measure("enqueue", batches, ENQUEUE_BATCH_SIZE, interval=ENQUEUE_INTERVAL)
        self._note_footprints("after enqueue")
        for operation in LOOKUPS:
            self._measure(operation, batches, BATCH_SIZE)
        self._note_footprints("after lookups")
        self._measure("check", min(batches, 2), 1, warm_up=0)
        self._measure("overview", min(batches, 2), 1, warm_up=1, interval=OVERVIEW_CACHE)

    def capacity(self, size: Size) -> dict[str, Figures]:
        """Returns what each worker consumes in an idle minute, and the memory and connections of the processes."""
        idle = {name: value / size.workers for name, value in self.costs[size]["idle"].items() if name != "client_ms"}
        return {"idle minute of a worker": rounded(idle), **self._footprints[size]}

    def _idle(self) -> None:
        """Measures the idle minute. Its median second has the workers' polls, but not their rarer timers."""
        time.sleep(0 if self._short else SETTLING)
        end = time.monotonic() + (2 if self._short else 60)
        readings = {site.size: [site.totals()] for site in self._installations}
        while time.monotonic() < end:
            time.sleep(1)
            for site in self._installations:
                readings[site.size].append(site.totals())
        for size, totals in readings.items():
            self.costs[size]["idle"] = _cost(_rates_between(totals[0], totals[-1]), 60)
            self._idle_rates[size] = _medians([_rates_between(*pair) for pair in pairwise(totals)])
        progress("measured: idle")

    def _measure(self, operation: str, batches: int, calls: int, warm_up: int = 8, interval: float = 0.0) -> None:
        """The calls of the warm-up connect, start executors, and let PostgreSQL choose the plans that it keeps.
        ``interval`` is the least time between two batches of one installation."""
        costs = self._warm_up(operation, warm_up)
        remaining = [site for site, cost in zip(self._installations, costs, strict=True) if cost is not None]
        found: dict[Size, list[Figures]] = {site.size: [] for site in remaining}
        spent = dict.fromkeys(found, 0.0)
        ended = dict.fromkeys(found, time.monotonic())
        for _ in range(batches):
            for site in list(remaining):
                time.sleep(max(0.0, ended[site.size] + interval - time.monotonic()))
                began = time.monotonic()
                cost = self._batch(site, operation, calls, BATCH_SECONDS)
                ended[site.size] = time.monotonic()
                spent[site.size] += ended[site.size] - began
                if cost is not None:
                    found[site.size].append(cost)
                if cost is None or spent[site.size] > OPERATION_SECONDS:
                    remaining.remove(site)
        for size, costs in found.items():
            if costs:
                self.costs[size][operation] = _medians(costs)
        progress(f"measured: {operation}")

    def _warm_up(self, operation: str, calls: int) -> list[Figures | None]:
        with ThreadPoolExecutor(AT_ONCE) as pool:
            return list(pool.map(lambda site: self._batch(site, operation, calls, 1.5), self._installations))

    def _batch(self, site: Installation, operation: str, most: int, seconds: float) -> Figures | None:
        """Returns the cost of one call, or None if a call has failed."""
        try:
            if operation == "cancel":
                site.application.ask("have_waiting", most)
            before = site.totals()
            calls = site.application.ask("repeat", operation, most, seconds, limit=TIME_LIMIT)
        except OperationFailed as error:
            self.failures.append(f"{site.size}: {error}")
            progress(f"failed: {site.size}: {error}")
            return None
        time.sleep(0.01)  # the workers finish what the last call has caused
        after = site.totals()
        idle = self._idle_rates[site.size]
        rates = {name: max(0.0, rate - idle[name]) for name, rate in _rates_between(before, after).items()}
        return _cost(rates, (after["clock"] - before["clock"]) / max(calls, 1))

    def _note_footprints(self, moment: str) -> None:
        for site in self._installations:
            if not site.size.store:
                self._footprints[site.size][moment] = rounded(site.footprint())


def _rates_between(before: Figures, after: Figures) -> Figures:
    """Returns what was consumed in each second between two totals."""
    seconds = after["clock"] - before["clock"]
    return {name: (after[name] - before[name]) / seconds for name in after if name != "clock"}


def _cost(rates: Figures, seconds: float) -> Figures:
    cost = {name: rate * seconds for name, rate in rates.items()}
    cost["cpu_ms"] = sum(value for name, value in cost.items() if name.endswith("_ms"))
    return rounded(cost)


def _medians(samples: list[Figures]) -> Figures:
    return {name: median_low(sample[name] for sample in samples) for name in samples[0]}


def _compare(result: Result, row: str, small: dict[str, Figures], large: dict[str, Figures]) -> None:
    for operation in small:
        if operation not in large:
            continue  # it is among the failures
        grows = operation in GROWING_ANSWERS.get(row, ())
        wakes_all = row == "workers" and operation in NOTIFYING and "server_ms" in small[operation]
        floors = LONG_FLOORS if operation in ("idle", "check", "overview") else FLOORS
        # The manual says that only the number of workers adds to an enqueue, a start, a lookup or an idle minute.
        is_claimed = row != "workers" and operation not in ("check", "overview")
        cells = []
        for name, floor in floors.items():
            if name in small[operation]:
                bound = LINEAR if grows or (wakes_all and name == "cpu_ms") else CONSTANT
                ratio = max(large[operation][name], floor) / max(small[operation][name], floor)
                figure = f"{row}/{operation}/{name}"
                result.aim_at_most(figure, ratio, bound)
                # A worker lists the queues once a minute, to find those that no worker serves.
                counts_listing = (row, operation) == ("jobs", "idle") and name in ("buffers", "steps")
                if is_claimed and not counts_listing:
                    result.at_most(figure, ratio, TIMING_MARGIN if name == "cpu_ms" else CONSTANT)
                mark = "!" if ratio > bound else " "
                cells.append(f"{name} {small[operation][name]:>11,.1f} to {large[operation][name]:>12,.1f}{mark}")
        progress(f"{row:8}{operation:15}{'  '.join(cells)}")


def _spread(result: Result, broker: str, short: bool) -> None:
    few, many = (3, 30) if short else (30, 300)
    found = _backlogs(broker, short, 1, MAX_BACKLOG, {"few": (few, PRODUCT), "many": (many, PRODUCT)})
    result.note(spread={name: figures["drain"] for name, figures in found.items()})
    result.aim_at_least("spread/many_to_few", found.ratio("many", "few", "drain"), 0.7)


def _rates(result: Result, broker: str, short: bool) -> None:
    with source_of(RELEASE) as release:
        contenders = {"this": (1, PRODUCT), "release": (1, release)}
        found = _backlogs(broker, short, 20 if short else 500, 20_000, contenders)
    result.note(rates=dict(found))
    for figure in ("enqueue", "enqueue_many", "drain"):
        result.aim_at_least(f"rates/{figure}_to_release", found.ratio("this", "release", figure), 0.85)


def _routine(result: Result, broker: str, short: bool) -> None:
    with source_of(growth_routine.RELEASE) as release:
        growth_routine.measure(result, release, short=short)


def _backlogs(broker: str, short: bool, singly: int, total: int, contenders: dict[str, tuple[int, Path]]) -> Rounds:
    """Measures applications in turns. Each contender has a number of jobs, and the folder of its Postroom."""
    with ExitStack() as stack:
        where = stack.enter_context(RabbitNode()) if broker == "rabbitmq" else broker
        measures = {}
        for name, (jobs, product) in contenders.items():
            application = Application(stack.enter_context(scene(where)), jobs, str(product))
            if not short:
                _backlog(application, 1, 2 + jobs)  # creates the queues, and compiles the modules
            measures[name] = partial(_backlog, application, singly, 300 if short else total)
        return rounds(measures, 1 if short else 9, 30)[1]


def _backlog(application: Application, singly: int, total: int) -> Figures:
    rates = application.ask("enqueue_backlog", singly, total)
    worker = application.start_worker()
    drain = application.ask("drain_rate", total)
    worker.terminate()
    worker.wait(TIMEOUT)
    return {**rates, "drain": drain}
