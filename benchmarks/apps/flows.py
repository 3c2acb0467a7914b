"""Flows of trivial steps, which write down when they began and ended."""

import time
from functools import partial

from postroom import AsyncRun, JobCancelled, Run, current_event, flow, job, notify_flow
from testbed.apps.record import record

STEPS = 50
TOGETHER = 16
"""Flows that run at once."""


def add(number: int) -> int:
    return number + 1


async def async_add(number: int) -> int:
    return number + 1


@flow("sequence", concurrency=TOGETHER)
def sequence(run: Run, number: int) -> int:
    """One step after the other."""
    record(f"{time.monotonic()}", "began")
    for _ in range(STEPS):
        number = run.step(add, number)
    record(f"{time.monotonic()}", "ended")
    return number


@flow("parallel", concurrency=TOGETHER)
def parallel(run: Run, number: int) -> int:
    """All steps at the same time, each in an event of its own."""
    record(f"{time.monotonic()}", "began")
    total = sum(run.each(add, range(number, number + STEPS)))
    record(f"{time.monotonic()}", "ended")
    return total


@flow("async-sequence", concurrency=TOGETHER)
async def async_sequence(run: AsyncRun, number: int) -> int:
    record(f"{time.monotonic()}", "began")
    for _ in range(STEPS):
        number = await run.step(async_add, number)
    record(f"{time.monotonic()}", "ended")
    return number


@flow("async-parallel", concurrency=TOGETHER)
async def async_parallel(run: AsyncRun, number: int) -> int:
    record(f"{time.monotonic()}", "began")
    total = sum(await run.each(async_add, range(number, number + STEPS)))
    record(f"{time.monotonic()}", "ended")
    return total


@flow("each", concurrency=TOGETHER)
def wide_each(run: Run, width: int) -> None:
    record(f"{time.monotonic()}", "began")
    assert run.each(add, range(width)) == list(range(1, width + 1))
    record(f"{time.monotonic()}", "ended")


@flow("all", concurrency=TOGETHER)
def wide_all(run: Run, width: int) -> None:
    record(f"{time.monotonic()}", "began")
    assert run.all(*(partial(add, number) for number in range(width))) == list(range(1, width + 1))
    record(f"{time.monotonic()}", "ended")


@job(rate="10/s")
def paced(number: int) -> None:
    """An item of a fan-out, or with a negative number a job that waits behind the items."""
    record(f"{time.monotonic()}", "neighbour" if number < 0 else "began")


def slow(number: int) -> None:
    record(f"{time.monotonic()}", "began")
    time.sleep(0.1)


def compensate() -> None:
    record(f"{time.monotonic()}", "ended")


@flow("cancelled")
def cancelled(run: Run, width: int, has_rate: bool) -> None:
    try:
        run.each(paced if has_rate else slow, range(width))
    except JobCancelled:
        run.step(compensate)


def ask(turn: int) -> None:
    """Stands for a request whose answer comes as a notification."""
    notify_flow("turns", current_event().id, "answer", notification_id=f"answer-{turn}")


@flow("turns")
def turns(run: Run, left: int) -> None:
    """A loop with a step and a wait in each turn. A turn whose wait has suspended the flow begins twice."""
    record(f"{time.monotonic()}", "began")
    run.step(ask, left)
    run.wait_for("answer")
    record(f"{time.monotonic()}", "ended")
    if left > 1:
        run.restart(left - 1)


@flow("asleep", concurrency=TOGETHER)
def asleep(run: Run) -> None:
    """Has done a step, and goes on tomorrow."""
    record(f"{time.monotonic()}", "began")
    run.step(add, 1)
    record(f"{time.monotonic()}", "ended")
    run.sleep(days=1)
