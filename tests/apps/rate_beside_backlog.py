"""Jobs with a rate, and a slow one that can occupy all threads."""

import time

from postroom import job

from .acts import note

RATE = 5


@job(rate=f"{RATE}/s")
def for_all(tenant: str) -> None:
    note("begin", n=time.time())


@job(rate=f"{RATE}/s", limit_by="tenant")
def by_tenant(tenant: str) -> None:
    note("begin", n=time.time())


@job(rate=f"{RATE}/s", order_by="tenant")
def ordered(tenant: str) -> None:
    note("begin", n=time.time())


@job
def export(seconds: float) -> None:
    time.sleep(seconds)
