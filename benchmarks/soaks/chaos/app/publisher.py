"""Publishes, cancels and requeues as the plan says, until SIGTERM."""

import contextlib
import itertools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any

import django
from django.db import Error, connection, transaction

from benchmarks.soaks.chaos.history import Answer, Cancel, Cancelled, Publish, write
from benchmarks.soaks.chaos.workloads import Workload
from postroom import around_publish, cancel_event, queue_json_publish, queue_json_publish_many
from postroom.errors import NotPublished, PostroomError

django.setup()

from . import workers  # noqa: E402, F401 - cancel_event must know which workers are once=True
from .models import Committed  # noqa: E402
from .queues import NODE, PLAN, QUEUES, Job  # noqa: E402

PAUSE = 0.1
"""Seconds between the first steps. The pause grows, so that a long outage does not leave a backlog of minutes."""
BULK = 100
MOST_BULKS = 10
MOST_REQUEUES = 4

chance = Random(f"{PLAN.seed} {NODE}")
bulks = itertools.count()
requeues: list[subprocess.Popen[bytes]] = []
ids = (f"{os.getpid()}-{number:05}" for number in itertools.count(1))


class RollbackError(Exception):
    """Rolls a transaction or savepoint back."""


def main() -> None:
    stopping: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: stopping.append(number))
    steps = 0
    while not stopping:
        try:
            step(chance.choice(PLAN.workloads))
        except (Error, PostroomError) as error:
            print(f"{time.monotonic():.3f} {error!r}", file=sys.stderr)
            connection.close()
        steps += 1
        time.sleep(chance.uniform(0, 2 * PAUSE * len(PLAN.publishers)) * (1 + steps / 100))
    for each in requeues:
        each.wait()


def step(workload: Workload) -> None:
    if chance.random() < workload.bulks and next(bulks) < MOST_BULKS:
        publish_in_bulk(workload)
    count = chance.choice(workload.together)
    if chance.random() < workload.transactions:
        events = publish_in_transaction(workload, count)
    else:
        events = [publish_at_once(workload) for _ in range(count)]
    if events and chance.random() < workload.cancelled:
        time.sleep(chance.choice((0, 0.05)))
        write(Cancel(time.monotonic(), events[-1]))
        cancelled = cancel_event(QUEUES[workload.queue], events[-1])
        write(Cancelled(time.monotonic(), events[-1], cancelled))
    if chance.random() < workload.failing:
        requeue(workload)


def publish_in_bulk(workload: Workload) -> None:
    jobs = [Job(key="0", work=chance.choice(workload.work)) for _ in range(BULK)]
    queue_json_publish_many(QUEUES[workload.queue], jobs, headers={"bulk": "yes"})


@around_publish
def record_bulk(queue: str, messages: Sequence[Any]) -> Iterator[None]:
    """``queue_json_publish_many`` chooses the ids itself, and only middleware sees them before they are sent."""
    events = [message.id for message in messages if "bulk" in message.headers]
    for event in events:
        write(Publish(time.monotonic(), event, NODE, queue, key="0"))
    yield
    answer(events, "committed")


def publish_at_once(workload: Workload) -> str:
    event = next(ids)
    try:
        publish(workload, event)
    except (Error, PostroomError) as error:
        answer([event], "refused" if isinstance(error, NotPublished) else "unknown", error)
        raise
    answer([event], "committed")
    return event


def publish_in_transaction(workload: Workload, count: int) -> list[str]:
    """Returns the events that were committed. Some transactions are rolled back, and some savepoints."""
    events: list[str] = []
    try:
        with transaction.atomic():
            for _ in range(count):
                with contextlib.suppress(RollbackError), transaction.atomic():
                    events.append(next(ids))
                    publish(workload, events[-1])
                    Committed.objects.create(event=events[-1])
                    if chance.random() < 0.1:
                        answer([events.pop()], "rolled back")
                        raise RollbackError
            if PLAN.database != "sqlite":  # meanwhile other transactions begin and commit
                time.sleep(chance.choice((0, 0, 0, 0.3)))
            if chance.random() < 0.15:
                raise RollbackError
    except RollbackError:
        answer(events, "rolled back")
        return []
    except (Error, PostroomError) as error:
        answer(events, "unknown", error)
        raise
    answer(events, "committed")
    return events


def publish(workload: Workload, event: str) -> None:
    job = Job(key=str(chance.randrange(workload.keys)), work=chance.choice(workload.work))
    if chance.random() < workload.failing:
        job.failures, job.buries = chance.choice((1, 1, 2, workload.max_attempts)), chance.random() < 0.15
    delay = chance.choice((0.3, 1.0, 2.5)) if chance.random() < workload.delayed else 0.0
    urgent = chance.random() < workload.urgent
    write(Publish(time.monotonic(), event, NODE, workload.queue, job.key, delay, urgent, connection.in_atomic_block))
    queue_json_publish(QUEUES[workload.queue], job, event_id=event, delay=delay, urgent=urgent)


def answer(events: list[str], outcome: str, error: Exception | None = None) -> None:
    for event in events:
        write(Answer(time.monotonic(), event, outcome, repr(error)[:200] if error else ""))


def requeue(workload: Workload) -> None:
    if len(requeues) < MOST_REQUEUES and all(each.poll() is not None for each in requeues):
        requeues.append(subprocess.Popen([sys.executable, "-m", f"{__package__}.requeue", workload.queue]))


if __name__ == "__main__":
    main()
