"""Jobs with one option each, on a queue of their own and on a shared one, and flows that call them in every way."""

import os
import signal
import time
from contextlib import suppress
from functools import partial

from postroom import (
    AsyncRun,
    JobCancelled,
    Queue,
    RetryRule,
    Run,
    StepFailed,
    TimeLimitReached,
    current_event,
    flow,
    job,
)

from .acts import gate, note

CALLS = 4


def work(number: int, key: str = "ada") -> int:
    note("begin", n=number, queue=current_event().queue)
    time.sleep(0.5)
    note("end", n=number)
    return number


def fail(number: int, key: str = "ada") -> int:
    note("begin", n=number, queue=current_event().queue)
    raise ConnectionError("the answer was lost")


def loop(number: int, key: str = "ada") -> int:
    note("begin", n=number, queue=current_event().queue)
    while True:
        time.sleep(0.01)


def hang(number: int, key: str = "ada") -> int:
    note("begin", n=number, queue=current_event().queue)
    while True:
        with suppress(TimeLimitReached, JobCancelled):
            time.sleep(0.2)


def crash(number: int, key: str = "ada") -> int:
    note("begin", n=number, queue=current_event().queue)
    time.sleep(0.5)  # A crash counts only if the job ran alone, so the calling flow must have been suspended.
    os.kill(os.getpid(), signal.SIGSEGV)
    return number


# The body of each job, its own options, and those that belong to the queue if it is shared.
OPTIONS = {
    "max_attempts": (fail, {"max_attempts": 2, "backoff": 0.1}, {}),
    "backoff": (fail, {"max_attempts": 10, "backoff": 0}, {}),
    "retry_for": (fail, {"retry_for": 6, "backoff": [0.5, 4]}, {}),
    "retry_rules": (fail, {"retry_rules": {ConnectionError: RetryRule(max_attempts=3, backoff=0.1)}}, {}),
    "timeout": (loop, {"timeout": 1, "max_attempts": 1}, {}),
    "killed": (hang, {"timeout": 1, "max_attempts": 4, "backoff": 0.1}, {}),
    "max_crashes": (crash, {"backoff": 0.1}, {"max_crashes": 2}),
    "concurrency": (work, {"concurrency": 2}, {}),
    "limit": (work, {"concurrency": CALLS}, {"limit": 2}),
    "limit_by": (work, {"concurrency": CALLS}, {"limit": 1, "limit_by": "key"}),
    "order_by": (work, {"concurrency": CALLS}, {"order_by": "key"}),
    "rate": (work, {"concurrency": CALLS}, {"rate": "1/s"}),
    "cost_rate": (work, {"concurrency": CALLS, "cost": lambda arguments: 10}, {"cost_rate": "10/s"}),
}


def declare(name, body, **options):
    def call(number: int, key: str = "ada") -> int:
        return body(number, key)

    return job(name, **options)(call)


JOBS = {}
for option, (body, own, of_queue) in OPTIONS.items():
    JOBS[option] = declare(option, body, **own, **of_queue)
    JOBS[f"{option}_shared"] = declare(option + "_job", body, queue=Queue(f"{option}_shared", **of_queue), **own)


def call_in(run, way, function, number):
    if way == "step":
        return run.step(function, number)
    if way == "partial":
        return run.step(partial(function, key="ada"), number)
    return run.each(function, [number]) if way == "each" else run.all(partial(function, number))


@flow(concurrency=CALLS)
def caller(run: Run, name: str, way: str, number: int) -> None:
    try:
        call_in(run, way, JOBS[name], number)
    except StepFailed as failed:
        run.step(note, "failed", n=failed.error)


@flow(concurrency=CALLS)
async def async_caller(run: AsyncRun, name: str, way: str, number: int) -> None:
    try:
        await call_in(run, way, JOBS[name], number)
    except StepFailed as failed:
        await run.step(note, "failed", n=failed.error)


@flow(timeout=1, max_attempts=5, backoff=0.1)
def shipping(run: Run, body: str, attempts: int | None = None, parallel: bool = False) -> None:
    function, options = {"hang": hang, "crash": crash}[body], run.options(max_attempts=attempts)
    try:
        options.each(function, [1]) if parallel else options.step(function, 1)
    except StepFailed as failed:
        run.step(note, "refunded", n=failed.error)


@job(max_attempts=2, backoff=0.1)
def crash_as_job(number: int) -> None:
    crash(number)


@flow
def shipping_by_job(run: Run) -> None:
    try:
        run.step(crash_as_job, 1)
    except StepFailed as failed:
        run.step(note, "refunded", n=failed.error)


def ship(pause: float) -> None:
    note("begin")
    for _ in range(round(20 / pause)):
        time.sleep(pause)
    note("shipped")


@flow(timeout=1, max_attempts=2, backoff=0.1)
async def async_shipping(run: AsyncRun, way: str, pause: float) -> None:
    try:
        await call_in(run, way, ship, pause)
    except StepFailed as failed:
        await run.step(note, "refunded", n=failed.error)


def book(name: str) -> None:
    note("booking", n=name)
    gate({})
    note("booked", n=name)


@job(max_attempts=2)
def book_as_job(name: str) -> None:
    book(name)


@flow
def book_as_flow(run: Run, name: str) -> None:
    run.step(book, name)


@flow(timeout=60)
def trip(run: Run, way: str) -> None:
    try:
        if way == "each":
            run.each(book, ["flight"])
        else:
            run.step({"step": book, "job": book_as_job, "flow": book_as_flow, "hang": hang}[way], "flight")
        run.step(note, "confirmed")
    except JobCancelled:
        run.step(note, "undone")
