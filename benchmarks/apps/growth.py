"""An application with ``GROWTH_JOBS`` jobs. A job only records when it has run, under the number that it is given."""

import mmap
import os
import time
from functools import cache
from pathlib import Path

from postroom import Job, job


@job(keep_results=86400, max_attempts=1, timeout=3600)
def stock(number: int, *, fail: bool = False, seconds: float = 0) -> int:
    """Its queue has the ready, delayed, dead and kept jobs."""
    times()[number] = time.monotonic()
    if fail:
        raise ValueError("this job is meant to fail")
    time.sleep(seconds)
    return number


def _declare(name: str) -> Job[[int], None]:
    @job(name)
    def mark(number: int) -> None:
        times()[number] = time.monotonic()

    return mark


@cache
def times() -> memoryview[float]:
    with Path(os.environ["SCENE_FOLDER"], "times").open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("d")


marks = [_declare(f"job{number}") for number in range(int(os.environ["GROWTH_JOBS"]))]
