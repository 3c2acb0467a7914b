"""Jobs with rates that allow ``TOTAL`` starts a second, if they have as many keys as ``KEYS`` says."""

import time

from postroom import job

TOTAL = 2000
KEYS = {"by_key": 4, "by_many_keys": 200, "in_total": 4}

starts = []
"""The time of each start. The processes of a simulated machine share this list."""


def work(seconds):
    starts.append(time.monotonic())
    time.sleep(seconds)


@job(rate=f"{TOTAL}/s")
def for_all(key: int, seconds: float) -> None:
    work(seconds)


@job(rate="500/s", limit_by="key")
def by_key(key: int, seconds: float) -> None:
    work(seconds)


@job(rate="10/s", limit_by="key")
def by_many_keys(key: int, seconds: float) -> None:
    work(seconds)


@job(rate=f"{TOTAL}/s", limit_by="key", total_rate=f"{TOTAL}/s")
def in_total(key: int, seconds: float) -> None:
    work(seconds)


@job(rate="10/s", concurrency=1)
def low(key: int, seconds: float) -> None:
    work(seconds)
