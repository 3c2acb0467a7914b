"""Short jobs with limited keys, which a worker sends ahead to its executors."""

import time

from postroom import job

runs = []
"""The key, the start and the end of each run. The processes of a simulated machine share this list."""


def work(key, seconds):
    started_at = time.monotonic()
    time.sleep(seconds)
    runs.append((key, started_at, time.monotonic()))


@job(limit=8, limit_by="key", concurrency=2)
def on_threads(key: int, seconds: float) -> None:
    work(key, seconds)


@job(limit=1, limit_by="key", processes=2, concurrency=1)
def in_processes(key: int, seconds: float) -> None:
    work(key, seconds)
