"""Jobs whose keys or limits keep a backlog waiting."""

import time

from postroom import Retry, job


@job(limit=2, concurrency=4)
def limited(key: int) -> None:
    time.sleep(2)


@job(limit=50, concurrency=2)
def understaffed(key: int) -> None:
    time.sleep(2)


@job(order_by="key", rate="5/s", concurrency=4)
def ordered(key: int) -> None:
    if key == 429:
        raise Retry("too many requests", after=3600)
    time.sleep(2)


@job(order_by="key", concurrency=4)
def only_ordered(key: int) -> None:
    ordered(key)


@job(unique_by="key", debounce=600)
def debounced(key: int) -> None: ...


@job(limit=2, limit_by="key", concurrency=4)
def per_tenant(key: int) -> None:
    if key == 429:
        raise Retry("daily quota", after=86400, hold=True)
    time.sleep(1)


@job(limit=2, limit_by="key", total_rate="6/h")
def shared_quota(key: int) -> None: ...


@job(limit=2, limit_by="key", concurrency=4)
def uneven_limited(key: int, seconds: float) -> None:
    time.sleep(seconds)


@job(order_by="key", concurrency=4)
def uneven_ordered(key: int, seconds: float) -> None:
    time.sleep(seconds)


@job(fair_by="key", concurrency=4)
def uneven_fair(key: int, seconds: float) -> None:
    time.sleep(seconds)
