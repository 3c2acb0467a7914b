"""Jobs with default settings, each on its own queue: 200, or ``SCALE_QUEUES``. A job only records when it has run."""

import mmap
import os
import time
from functools import cache
from pathlib import Path

from postroom import Job, job


def _declare(name: str) -> Job[[int], None]:
    @job(name)
    def mark(number: int) -> None:
        _times()[number] = time.monotonic()

    return mark


@cache
def _times() -> memoryview[float]:
    with Path(os.environ["SCENE_FOLDER"], "times").open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("d")


marks = [_declare(f"job{queue}") for queue in range(int(os.environ.get("SCALE_QUEUES", "200")))]
