"""One worker for all queues, and the middleware that records its runs."""

import contextlib
import os
import secrets
import threading
import time
from collections.abc import Iterator

from django.db import connection

from benchmarks.soaks.chaos.history import Alive, Began, Trouble, result_of, write
from postroom import Bury, Event, TimeLimitReached, around_consume, assign_queue, current_event

from . import flows  # noqa: F401 - it declares the flows
from .models import Effect
from .queues import NODE, PLAN, QUEUES, Job, repaired
from .recording import PlannedError, recording_the_end

running = threading.local()


@around_consume
def recorded(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
    """Middleware also surrounds the transaction of ``once=True``, so it sees a commit that fails."""
    if queue not in QUEUES:  # flows record their steps instead
        yield
        return
    (event,) = events
    run = running.run = secrets.token_hex(6)
    running.called = False
    write(Began(time.monotonic(), event.id, run, NODE, os.getpid(), event.attempt))
    with recording_the_end(run, lambda: running.called):
        yield


def work(job: Job) -> str:
    event = current_event()
    running.called = True
    end = time.monotonic() + job.work
    while (left := end - time.monotonic()) > 0:
        with contextlib.suppress(TimeLimitReached) if job.stubborn else contextlib.nullcontext():
            time.sleep(min(left, 0.1))
            write(Alive(time.monotonic(), running.run))
    if not repaired(event.id).exists():
        if job.buries:
            raise Bury("as planned")
        if event.attempt <= job.failures:
            raise PlannedError(f"attempt {event.attempt}")
    check_session()
    Effect.objects.create(run=running.run, event=event.id)
    return result_of(event.id)


def check_session() -> None:
    """Leaves a setting in the session, and reports one that an earlier event has left."""
    if connection.vendor != "postgresql" or connection.settings_dict["CONN_MAX_AGE"] or NODE in PLAN.pooled:
        return
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('lock_timeout'), set_config('lock_timeout', '1h', false)")
        if cursor.fetchone()[0] == "1h":
            write(Trouble(time.monotonic(), NODE, f"gave {current_event().id} the session of an earlier event"))


for workload in PLAN.workloads:
    assign_queue(
        QUEUES[workload.queue],
        concurrency=workload.concurrency,
        processes=workload.processes,
        prefetch=workload.prefetch,
        recycle_events=workload.recycle_events,
        once=workload.once,
        keep_results=3600 if workload.keep_results else None,
    )(work)
