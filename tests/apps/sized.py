"""Jobs for the tests of ``postroom worker`` on the simulated machine."""

import asyncio
import contextlib
import os
import time
from collections.abc import Iterator

from postroom import assign_queue, current_event, job
from soaks.simulator.broker import NODE
from soaks.simulator.kernel import current

from .acts import note

PARTNER_LIMIT = 5
at_partner = []


@contextlib.contextmanager
def noted() -> Iterator[None]:
    event = current_event()
    note("begin", n=event.queue, attempt=event.attempt, node=os.environ[NODE])
    try:
        yield
    except BaseException as error:
        note("end", n=event.queue, error=type(error).__name__)
        raise
    note("end", n=event.queue, error="")


def wait(seconds: float) -> None:
    with noted():
        for _ in range(round(seconds * 10)):
            time.sleep(0.1)


@job("waits")
def waits(seconds: float = 1.0) -> None:
    wait(seconds)


@job("declared", concurrency=3)
def declared() -> None:
    wait(1)


@assign_queue("assigned")
def assigned(payload: dict) -> None:
    wait(1)


@job("awaits")
async def awaits(seconds: float = 1.0) -> None:
    with noted():
        await asyncio.sleep(seconds)


@job("computes")
def computes() -> None:
    with noted():
        current().compute(0.2)


@job("large")
def large() -> None:
    process = current().process
    process.memory += 300_000_000
    wait(1)
    process.memory -= 300_000_000


@job("throttled", backoff=1)
def throttled() -> None:
    """Calls a partner that refuses more than ``PARTNER_LIMIT`` requests at a time."""
    with noted():
        if len(at_partner) >= PARTNER_LIMIT:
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
