"""The application of the benchmark ``regression``. It uses only the public interface, so that it runs on releases
too.

The benchmark copies it out of the repository, and calls a function in a new process with ``main``.
"""

import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from statistics import median
from typing import Any

from postroom import Run, flow, job

KEYS = 100
STEPS = 50
LARGE_ROWS = 5000

_runs_file = os.open("runs", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


@dataclass
class Sale:
    number: int
    customer: str
    day: date


@job
def empty(number: int) -> None:
    _record_run(number)


@job(order_by="key")
def keyed(number: int, key: int) -> None:
    _record_run(number)


@flow
def steps(run: Run, first_number: int) -> None:
    for number in range(first_number, first_number + STEPS):
        run.step(_record_run, number)


@job
def store_rows(rows: list[dict[str, Any]]) -> None: ...


@job
def store_sales(sales: list[Sale]) -> None: ...


def _record_run(number: int) -> None:
    os.write(_runs_file, f"{number} {time.monotonic()}\n".encode())


def enqueue_empty(count: int) -> None:
    empty.enqueue_many([(number,) for number in range(count)])


def enqueue_keyed(count: int) -> None:
    keyed.enqueue_many([(number, number % KEYS) for number in range(count)])


def enqueue_steps(count: int) -> None:
    for first_number in range(0, count, STEPS):
        steps.enqueue(first_number)


def time_enqueues(count: int) -> dict[str, float]:
    """Returns the CPU time of an enqueue, which unlike its duration does not depend on the disk."""
    sales = [Sale(number, f"customer {number}", date(2026, 1, 1 + number % 28)) for number in range(LARGE_ROWS)]
    rows = [vars(sale) for sale in sales]
    return {
        "enqueue_small_ms": _median_cpu_ms(lambda: empty.enqueue(1), 40 * count),
        "enqueue_rows_ms": _median_cpu_ms(lambda: store_rows.enqueue(rows), count),
        "enqueue_dataclasses_ms": _median_cpu_ms(lambda: store_sales.enqueue(sales), count),
    }


def _median_cpu_ms(function: Callable[[], object], count: int) -> float:
    durations = []
    for _ in range(count):
        start = time.process_time()
        function()
        durations.append(time.process_time() - start)
    return 1000 * median(durations)


def time_import() -> dict[str, float]:
    """Returns the CPU time that this process has needed to start, to import Postroom and to declare the jobs."""
    return {"import_ms": 1000 * time.process_time()}


def main() -> None:
    name, *arguments = sys.argv[1:]
    print(json.dumps(globals()[name](*map(int, arguments))))
