"""Jobs for the tests of ``postroom worker`` on the simulated machine."""

import asyncio
import contextlib
import os
import random
import threading
import time
from collections.abc import Iterator

from postroom import assign_queue, current_event, job
from testbed.simulator.broker import NODE
from testbed.simulator.kernel import current

from .acts import note

PARTNER_LIMIT = 5
at_partner = []
SERVICE_CAPACITY = 4
service_free_at = [0.0] * SERVICE_CAPACITY


@contextlib.contextmanager
def noted() -> Iterator[None]:
    event = current_event()
    where = {"process": os.getpid(), "is_main": threading.current_thread() is threading.main_thread()}
    note("begin", n=event.queue, attempt=event.attempt, node=os.environ[NODE], **where)
    try:
        yield
    except BaseException as error:
        note("end", n=event.queue, error=type(error).__name__, **where)
        raise
    note("end", n=event.queue, error="", **where)


def wait(seconds: float) -> None:
    with noted():
        for _ in range(round(seconds * 10)):
            time.sleep(0.1)


@job("waits")
def waits(seconds: float = 1.0) -> None:
    wait(seconds)


@job("narrow", max_concurrency=3)
def narrow() -> None:
    wait(1)


@job("wide", max_concurrency=100)
def wide() -> None:
    wait(1)


@job("declared", concurrency=3)
def declared() -> None:
    wait(1)


@job(processes=6)
def spread() -> None:
    wait(1)


@assign_queue("assigned")
def assigned(payload: dict) -> None:
    wait(1)


@assign_queue("pooled", max_concurrency=20)
def pooled(payload: dict) -> None:
    if payload.get("cpu"):
        with noted():
            current().compute(payload["cpu"])
    else:
        wait(1)


@job("awaits")
async def awaits(seconds: float = 1.0) -> None:
    with noted():
        await asyncio.sleep(seconds)


@job("computes")
def computes(seconds: float = 0.2) -> None:
    with noted():
        current().compute(seconds)


@job("unsafe", thread_safe=False)
def unsafe(seconds: float = 1.0) -> None:
    wait(seconds)


@job("large")
def large(size: int = 300_000_000, seconds: float = 1.0) -> None:
    process = current().process
    process.memory += size
    wait(seconds)
    process.memory -= size


@job("crowds")
def crowds() -> None:
    """Calls a service that handles ``SERVICE_CAPACITY`` requests at a time, and queues the others."""
    with noted():
        service_free_at.sort()
        service_free_at[0] = max(service_free_at[0], time.monotonic()) + 0.25
        time.sleep(service_free_at[0] - time.monotonic())


outages = random.Random(1)  # its own, so that the worker's jitter does not change which jobs fail


@job("unreliable", max_attempts=1)
def unreliable() -> None:
    wait(0.5)
    if outages.random() < 0.25:
        raise ConnectionError("this customer's endpoint is gone")


@job("throttled", backoff=1)
def throttled(capacity: int = PARTNER_LIMIT) -> None:
    """Calls a partner that refuses more than ``capacity`` requests at a time."""
    with noted():
        if len(at_partner) >= capacity:
            time.sleep(0.05)
            raise ConnectionError("429 Too Many Requests")
        at_partner.append(None)
        time.sleep(0.5)
        at_partner.pop()


@job("blocked")
def blocked() -> None:
    with noted():
        time.sleep(100)


@job("hangs", timeout=1, max_attempts=1)
def hangs() -> None:
    while True:
        with contextlib.suppress(BaseException):
            time.sleep(1000)
