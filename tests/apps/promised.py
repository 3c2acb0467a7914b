"""Queues for the simulated tests of the contract."""

from postroom import Queue, Tick, assign_queue, current_event
from postroom.core.runtime import runtime

from .acts import Act, act, note

assign_queue(Queue("limited", Act, limit=2), concurrency=4)(act)
assign_queue(Queue("ordered", Act, order_by="key"), concurrency=2, prefetch=2)(act)


@assign_queue(Queue("deposits", int), once=True)
def book(number: int) -> None:
    runtime.current().database.execute("INSERT INTO entries VALUES (%s)", [number])


@assign_queue(Queue("charges", int, max_attempts=1), once=True, keep_results=60)
def charge(number: int) -> int:
    return number


@assign_queue("report", every=60)
def report(tick: Tick) -> None:
    note("end", n=current_event().id)
