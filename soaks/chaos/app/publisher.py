"""Publishes, notifies, cancels, requeues and removes as the plan says, until SIGTERM."""

import asyncio
import contextlib
import itertools
import os
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import Random
from typing import Any

from postroom import (
    aqueue_json_publish,
    aqueue_json_publish_many,
    around_publish,
    cancel_event,
    notify_flow,
    queue_figures,
    queue_json_publish,
    queue_json_publish_many,
)
from postroom.errors import JobFailed, NotPublished, PostroomError, ResultTimeout
from soaks.chaos.history import (
    ADA,
    BYSTANDERS,
    Answer,
    Cancel,
    Cancelled,
    Publish,
    Trouble,
    order_of,
    result_of,
    write,
)
from soaks.chaos.programs import FLOW_QUEUES, FlowLoad, Operation, draw_program
from soaks.chaos.workloads import Workload

from .controls import change_a_limit
from .database import database
from .flows import NOTIFICATION, Program
from .queues import PLAN, QUEUES, Job, node
from .workers import JOBS

if PLAN.tasks:
    from . import celery_tasks

BULK = 100
MOST_BULKS = 10
MOST_REQUEUES = 4
"""For the workloads, and as many again for flows."""
MOST_REMOVERS = 4
FLOWS_PER_STEP = 0.4
LONG_LIMITS = ({"timeout": 120.0}, {"hard_timeout": 120.0}, {"timeout": 120.0, "hard_timeout": 150.0})
"""Time limits that no event reaches, even during the longest freeze."""
SHORT_LIMITS = ({"timeout": 1.0}, {"timeout": 1.0}, {"hard_timeout": 1.0}, {"timeout": 1.0, "hard_timeout": 1.5})
MOST_HANGING = 3
MOST_CRASHING = 4
MOST_HOLDING = 3
HAS_ASYNC_SESSIONS = PLAN.framework == "async-sqlalchemy"

Send = Callable[[str], None]
"""Records and publishes something under the given id."""

chance = Random(f"{PLAN.seed} {node()}")
runner = asyncio.Runner()
"""It has one event loop for all steps, which it creates when it is first used."""
bulks = itertools.count()
hung = itertools.count()
held = itertools.count()
crashed = itertools.count()
requeues: dict[bool, list[subprocess.Popen[bytes]]] = {False: [], True: []}
"""The processes that have requeued events, and those that have requeued flows."""
removers: list[subprocess.Popen[bytes]] = []
planned: list[tuple[float, Callable[[], object]]] = []
"""The notifications and cancellations of flows, each with its time."""
results: deque[tuple[Any, str]] = deque(maxlen=50)
"""The latest calls of jobs that keep results, each with its id."""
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
            if PLAN.flows:
                step_of_flows(PLAN.flows)
        except (database.Error, PostroomError) as error:
            print(f"{time.monotonic():.3f} {error!r}", file=sys.stderr)
            database.close()
        steps += 1
        time.sleep(chance.uniform(0, 2 * PLAN.pause * len(PLAN.publishers)) * (1 + steps / 100))
    for each in itertools.chain(removers, *requeues.values()):
        each.wait()
    if HAS_ASYNC_SESSIONS and any(workload.awaited for workload in PLAN.workloads):
        runner.run(database.async_engine.dispose())
    runner.close()


def step(workload: Workload) -> None:
    if chance.random() < workload.bulks and next(bulks) < MOST_BULKS:
        publish_in_bulk(workload)
    count = chance.choice(workload.together)
    if workload.awaited and (HAS_ASYNC_SESSIONS or chance.random() >= workload.transactions):
        events = runner.run(publish_concurrently(workload, count))
    else:
        events = send_some(
            partial(publish, workload), count, 1 if workload.awaited else workload.transactions, ids_for(workload)
        )
    if events and chance.random() < workload.cancelled:
        time.sleep(chance.choice((0, 0.05)))
        cancel(workload.queue, events[-1])
    if results and chance.random() < 0.3:
        await_result(*chance.choice(results), workload.awaited)
    if chance.random() < workload.failing + workload.crashing:
        requeue(workload.queue)
    if workload.removals and chance.random() < 0.3:
        remove(workload.queue)
    if workload.changing and node() == PLAN.publishers[0] and chance.random() < workload.changing:
        change_a_limit(workload, chance)


def await_result(job: Any, event: str, is_async: bool) -> None:
    """Waits briefly for a call, which may also have failed or never have been committed."""
    with contextlib.suppress(JobFailed, ResultTimeout):
        returned = runner.run(job.aresult(event, timeout=0.3)) if is_async else job.result(event, timeout=0.3)
        if returned != result_of(event):
            write(Trouble(time.monotonic(), node(), f"got the result {returned!r} for {event}"))


def step_of_flows(load: FlowLoad) -> None:
    """Notifies and cancels the flows whose time has come, and may start another one."""
    planned.sort(key=lambda pair: pair[0])
    while planned and planned[0][0] < time.monotonic():
        planned.pop(0)[1]()
    queue = chance.choice(FLOW_QUEUES)
    if load.failing and chance.random() < 0.3 and queue_figures(queue)[queue].dead:
        requeue(queue)
    if chance.random() >= FLOWS_PER_STEP:
        return
    is_cancelled = chance.random() < load.cancelled
    operations = draw_program(chance, load, may_bury=not is_cancelled)
    for flow in send_some(partial(start_flow, queue, operations), 1, load.transactions):
        now = time.monotonic()
        if is_cancelled:
            planned.append((now + chance.uniform(0, 1.5), partial(cancel, queue, flow)))
        for number in range(sum(each.kind == "wait" for each in operations)):
            send = partial(notify, queue, flow, f"value-{number}")
            for _ in range(chance.choice((0, 1, 1, 2, 3))):  # all copies have the same event_id
                planned.append((now + chance.uniform(0, 1.5), partial(send_some, send, 1, load.transactions)))


def ids_for(workload: Workload) -> Iterator[str]:
    """Returns new ids. On a shared queue each ends in one of its jobs, so that it is recorded as it is stored."""
    if not workload.is_shared:
        return ids
    return (f"{next(ids)}@{workload.queue}-{chance.randrange(len(JOBS[workload.queue]))}" for _ in itertools.count())


def send_some(send: Send, count: int, transactions: float, ids: Iterator[str] = ids) -> list[str]:
    """Returns the ids that were committed. ``transactions`` is the probability that they are sent in one."""
    if chance.random() < transactions:
        return publish_in_transaction(send, count, ids)
    if transactions and PLAN.framework.endswith("sqlalchemy") and chance.random() < 0.3:
        return [publish_beside_a_read(send, ids) for _ in range(count)]
    return [publish_at_once(send, ids) for _ in range(count)]


def publish_in_bulk(workload: Workload) -> None:
    jobs = [Job(key="0", work=chance.choice(workload.work)) for _ in range(BULK)]
    if workload.awaited:
        runner.run(aqueue_json_publish_many(QUEUES[workload.queue], jobs, headers={"bulk": "yes"}))
    else:
        queue_json_publish_many(QUEUES[workload.queue], jobs, headers={"bulk": "yes"})


@around_publish
def record_bulk(queue: str, messages: Sequence[Any]) -> Iterator[None]:
    """``queue_json_publish_many`` chooses the ids itself, and only middleware sees them before they are sent."""
    events = [message.id for message in messages if "bulk" in message.headers]
    for event in events:
        write(Publish(time.monotonic(), event, node(), queue, key="0"))
    yield
    answer(events, "committed")


def publish_at_once(send: Send, ids: Iterator[str]) -> str:
    with answering([event := next(ids)]):
        send(event)
    return event


def publish_beside_a_read(send: Send, ids: Iterator[str]) -> str:
    """The session holds the event, and must publish it although it never commits."""
    events: list[str] = []  # The read can fail, and then there is no publish to answer.
    with answering(events, transaction=True), database.reading():
        events.append(next(ids))
        send(events[0])
    return events[0]


def publish_in_transaction(send: Send, count: int, ids: Iterator[str]) -> list[str]:
    """Returns the events that were committed. Some transactions are rolled back, and some savepoints."""
    events: list[str] = []
    with answering(events, transaction=True), database.atomic():
        for _ in range(count):
            with contextlib.suppress(RollbackError), database.atomic():
                events.append(next(ids))
                send(events[-1])
                database.add_committed(events[-1])
                maybe_undo_the_last(events)
        if PLAN.database != "sqlite":  # meanwhile other transactions begin and commit
            time.sleep(chance.choice((0, 0, 0, 0.3)))
        if chance.random() < 0.15:
            raise RollbackError
    return events


async def publish_concurrently(workload: Workload, count: int) -> list[str]:
    """Publishes from two tasks, neither of which may join the other's session, and returns the committed ids.
    Concurrent publishes have no order, so an ordered queue gets only one task."""
    counts = [count] if workload.ordered or count == 1 else [count // 2] * 2
    tasks = [asyncio.create_task(publish_some_async(workload, each)) for each in counts]
    await asyncio.gather(*tasks, return_exceptions=True)
    return [event for task in tasks for event in task.result()]


async def publish_some_async(workload: Workload, count: int) -> list[str]:
    """The async version of ``send_some``."""
    ids = ids_for(workload)
    events: list[str] = []
    if not (HAS_ASYNC_SESSIONS and chance.random() < workload.transactions):
        for _ in range(count):
            events.append(next(ids))
            with answering(events[-1:]):
                await publish_async(workload, events[-1], transaction=False)
        return events
    with answering(events, transaction=True):
        async with database.atomic_async() as session:
            for _ in range(count):
                with contextlib.suppress(RollbackError):
                    async with session.begin_nested():
                        events.append(next(ids))
                        await publish_async(workload, events[-1], transaction=True)
                        session.add(database.Committed(event=events[-1]))
                        maybe_undo_the_last(events)
            if PLAN.database != "sqlite":
                await asyncio.sleep(chance.choice((0, 0, 0, 0.3)))
            if chance.random() < 0.15:
                raise RollbackError
    return events


@contextlib.contextmanager
def answering(events: list[str], transaction: bool = False) -> Iterator[None]:
    """Records the outcome of the block as that of the events. A rollback empties the list."""
    try:
        yield
    except RollbackError:
        answer(events, "rolled back")
        events.clear()
    except (database.Error, PostroomError) as error:
        answer(events, "refused" if isinstance(error, NotPublished) and not transaction else "unknown", error)
        raise
    else:
        answer(events, "committed")


def maybe_undo_the_last(events: list[str]) -> None:
    """Sometimes rolls back the savepoint of the last event."""
    if chance.random() < 0.1:
        answer([events.pop()], "rolled back")
        raise RollbackError


def publish(workload: Workload, event: str) -> None:
    job, options = draw_event(workload, event, database.in_transaction())
    if workload.is_task:
        celery_tasks.call(workload.queue, job, {"event_id": event, **options})
    elif workload.is_job:
        its, arguments = draw_call(workload, job, event)
        its.with_options(job_id=event, **options).enqueue(**arguments)
    else:
        queue_json_publish(QUEUES[workload.queue], job, event_id=event, **options)


async def publish_async(workload: Workload, event: str, transaction: bool) -> None:
    job, options = draw_event(workload, event, transaction)
    if workload.is_job:
        its, arguments = draw_call(workload, job, event)
        call = its.with_options(job_id=event, **options).aenqueue(**arguments)
    else:
        call = aqueue_json_publish(QUEUES[workload.queue], job, event_id=event, **options)
    await (asyncio.gather(call) if chance.random() < 0.5 else call)  # in another task, it must still join


def draw_call(workload: Workload, job: Job, event: str) -> tuple[Any, dict[str, Any]]:
    """Returns one of the queue's jobs and the arguments of its call."""
    number = int(event.rpartition("-")[2]) if workload.is_shared else 0
    its = JOBS[workload.queue][number]
    if workload.keep_results:
        results.append((its, event))
    return its, {"job": job, "key": job.key, "order": job.order, "customer": job.customer, "number": number}


def draw_event(workload: Workload, event: str, transaction: bool) -> tuple[Job, dict[str, Any]]:
    """Draws and records a publish, and returns its payload and its options."""
    job = Job(key=str(chance.randrange(workload.keys)), work=chance.choice(workload.work), order=order_of(event))
    if workload.removals:
        job.customer = chance.choice((ADA, ADA.title(), chance.choice(BYSTANDERS), chance.choice(BYSTANDERS)))
    if chance.random() < workload.failing:
        job.failures, job.buries = chance.choice((1, 1, 2, workload.max_attempts)), chance.random() < 0.15
    delays = (1.0, 2.5, 6.0) if workload.removals else (0.3, 1.0, 2.5)
    delay = chance.choice(delays) if chance.random() < workload.delayed else 0.0
    urgent = chance.random() < workload.urgent
    limits: dict[str, Any] = chance.choice(LONG_LIMITS) if chance.random() < workload.timed else {}
    if hangs := chance.random() < workload.hanging and next(hung) < MOST_HANGING:
        limits = chance.choice(SHORT_LIMITS)
        job.work, job.stubborn = 3600.0, "hard_timeout" in limits
    job.crashes = bool(workload.crashing) and chance.random() < workload.crashing and next(crashed) < MOST_CRASHING
    if workload.holding and chance.random() < workload.holding and next(held) < MOST_HOLDING:
        job.hold = chance.choice((0.5, PLAN.margin + 2))
        job.holds_queue = chance.random() < 0.3
    options = {"delay": delay, "urgent": urgent, **limits}
    facts = {"transaction": transaction, "hangs": hangs, "has_order": True, "customer": job.customer}
    write(Publish(time.monotonic(), event, node(), workload.queue, job.key, **facts, **options))
    if workload.priorities and not urgent:
        options["priority"] = chance.randint(-2, 2)
    return job, options


def start_flow(queue: str, operations: list[Operation], event: str) -> None:
    write(
        Publish(time.monotonic(), event, node(), queue, transaction=database.in_transaction(), operations=operations)
    )
    queue_json_publish(queue, Program(event, operations), event_id=event)


def notify(queue: str, flow: str, value: str, event: str) -> None:
    write(
        Publish(time.monotonic(), event, node(), queue, value, transaction=database.in_transaction(), notifies=flow)
    )
    notify_flow(queue, flow, NOTIFICATION, value, notification_id=value)


def cancel(queue: str, event: str) -> None:
    write(Cancel(time.monotonic(), event))
    cancelled = cancel_event(queue, event)
    write(Cancelled(time.monotonic(), event, cancelled))


def answer(events: list[str], outcome: str, error: Exception | None = None) -> None:
    for event in events:
        write(Answer(time.monotonic(), event, outcome, repr(error)[:200] if error else ""))


def requeue(queue: str) -> None:
    earlier = requeues[queue in FLOW_QUEUES]
    if len(earlier) < MOST_REQUEUES and all(each.poll() is not None for each in earlier):
        earlier.append(subprocess.Popen([sys.executable, "-m", f"{__package__}.requeue", queue]))


def remove(queue: str) -> None:
    if len(removers) < MOST_REMOVERS and all(each.poll() is not None for each in removers):
        actions = chance.choices(("cancel", "drop", "erase"), k=5)
        removers.append(subprocess.Popen([sys.executable, "-m", f"{__package__}.remove", queue, *actions]))


if __name__ == "__main__":
    main()
