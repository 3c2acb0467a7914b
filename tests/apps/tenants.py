"""Jobs of tenants that call a partner's API."""

import time

from postroom import Retry, job

from .acts import folder, note


def call(tenant, seconds):
    note("begin", n=tenant)
    if (folder() / "quota-is-used").exists():
        (folder() / "quota-is-used").unlink()
        raise Retry("429", after=30, hold="queue")
    time.sleep(seconds)
    note("end", n=tenant)


@job(limit=2, limit_by="tenant", concurrency=16)
def limited(tenant: int, seconds: float) -> None:
    call(tenant, seconds)


@job(limit=2, limit_by="tenant", total_rate="60/m", concurrency=4)
def rated(tenant: int, seconds: float) -> None:
    call(tenant, seconds)


@job(fair_by="tenant", concurrency=2)
def fair(tenant: int, seconds: float) -> None:
    call(tenant, seconds)


@job(order_by="tenant", concurrency=2)
def ordered(tenant: int, seconds: float) -> None:
    call(tenant, seconds)
