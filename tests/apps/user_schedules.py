"""Slow jobs for schedules that are set at run time."""

import time

from postroom import Retry, Schedules, job

from .acts import folder, note

UNREACHABLE = 13

schedules = Schedules()


def declare(name, **options):
    @job(name, **options)
    def sync(customer: int) -> None:
        note("begin", n=customer)
        if customer == UNREACHABLE and not (folder() / "gate").exists():
            raise Retry("the customer's server is down", after=100)
        while not (folder() / "gate").exists():
            time.sleep(1)

    return sync


JOBS = {
    "plain": declare("plain"),
    "crowded": declare("crowded", concurrency=2, prefetch=200),
    "fair": declare("fair", fair_by="customer"),
    "ordered": declare("ordered", order_by="customer"),
}
