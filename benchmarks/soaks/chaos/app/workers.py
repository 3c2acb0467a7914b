"""One worker for all queues, and the middleware that records its runs."""

import os
import secrets
import threading
import time
from collections.abc import Iterator

from benchmarks.soaks.chaos.history import Alive, Began, Ended, result_of, write
from postroom import Bury, Event, Retry, around_consume, assign_queue, current_event

from .models import Effect
from .queues import NODE, PLAN, QUEUES, Job, repaired

running = threading.local()


class PlannedError(Exception):
    """The failure that a job asks for."""


@around_consume
def recorded(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
    """Middleware also surrounds the transaction of ``once=True``, so it sees a commit that fails."""
    (event,) = events
    run = running.run = secrets.token_hex(6)
    running.called = False
    write(Began(time.monotonic(), event.id, run, NODE, os.getpid(), event.attempt))
    try:
        yield
    except BaseException as error:
        outcomes = {Bury: "buried", Retry: "postponed", Exception: "failed", BaseException: "aborted"}
        outcome = next(outcome for kind, outcome in outcomes.items() if isinstance(error, kind))
        write(Ended(time.monotonic(), run, outcome, repr(error)[:200]))
        raise
    write(Ended(time.monotonic(), run, "done" if running.called else "skipped"))


def work(job: Job) -> str:
    event = current_event()
    running.called = True
    end = time.monotonic() + job.work
    while (left := end - time.monotonic()) > 0:
        time.sleep(min(left, 0.1))
        write(Alive(time.monotonic(), running.run))
    if not repaired(event.id).exists():
        if job.buries:
            raise Bury("as planned")
        if event.attempt <= job.failures:
            raise PlannedError(f"attempt {event.attempt}")
    Effect.objects.create(run=running.run, event=event.id)
    return result_of(event.id)


for workload in PLAN.workloads:
    assign_queue(
        QUEUES[workload.queue],
        concurrency=workload.concurrency,
        processes=workload.processes,
        prefetch=workload.prefetch,
        once=workload.once,
        keep_results=3600 if workload.keep_results else None,
    )(work)
