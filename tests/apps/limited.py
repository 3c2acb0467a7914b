"""Queues with limits."""

import threading

from postroom import Queue, assign_queue
from testbed.waiting import TIMEOUT

from .acts import Act, act, note

pairs = Queue("pairs", int, limit=2)
calls = Queue("calls", int, rate="60/h")
calls_by_customer = Queue("calls_by_customer", int, rate="60/h", limit_by=lambda number: number % 2)
singles = Queue("singles", Act, limit=1)
pages = Queue("pages", Act, unique_by="page")

_both = threading.Barrier(2)


@assign_queue(pairs, concurrency=2)
def meet(number: int) -> None:
    _both.wait(timeout=TIMEOUT)  # so two events end at almost the same time
    note("end", n=number)


@assign_queue(calls)
@assign_queue(calls_by_customer)
def call(number: int) -> None:
    note("end", n=number)


@assign_queue(singles)
@assign_queue(pages, concurrency=2)
def index(event: Act) -> None:
    act(event)
