"""Other ways to enqueue and run a job: the async API, Celery's tasks, and a job that writes a log."""

import asyncio
import time
from functools import partial

from benchmarks.speed.features.backlogs import SETTLE_SECONDS, Fill
from benchmarks.speed.features.trial import Row, Trial, cpu_timer, warmed
from postroom.base.policy.controls import PAUSE_DELAY
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.extend import broker

APP = "benchmarks.apps.features.calls"
CALLS = 100
BACKLOG = 300
WARM_UP_JOBS = 10


def aenqueue(trial: Trial) -> None:
    """``aenqueue``, to ``enqueue``."""
    from benchmarks.apps.features.values import bill_number

    async def enqueue_in_turn() -> None:
        for _ in range(CALLS):
            await bill_number.aenqueue(1)

    feature = cpu_timer(lambda: asyncio.run(enqueue_in_turn()))
    baseline = cpu_timer(lambda: [bill_number.enqueue(1) for _ in range(CALLS)])
    trial.compare(warmed(feature), warmed(baseline), goal=2, seconds=2)


def unique_delay(trial: Trial) -> None:
    """A delayed enqueue with ``unique_by`` beside 5,000 others, to a delayed enqueue without it."""
    from benchmarks.apps.features.calls import plain, unique

    unique.with_options(delay=3600).enqueue_many([(number,) for number in range(trial.size(5000))])
    feature = cpu_timer(partial(unique.with_options(delay=3600).enqueue, 1), calls=CALLS)
    baseline = cpu_timer(partial(plain.with_options(delay=3600).enqueue, 1), calls=CALLS)
    trial.compare(warmed(feature), warmed(baseline), goal=3, seconds=2)


def celery_delay(trial: Trial) -> None:
    """Celery's ``delay``, to the enqueue of a job."""
    from benchmarks.apps.features.calls import plain, task

    feature = cpu_timer(partial(task.delay, 1), calls=CALLS)
    baseline = cpu_timer(partial(plain.enqueue, 1), calls=CALLS)
    trial.compare(warmed(feature), warmed(baseline), goal=None, seconds=2)


def celery_task(trial: Trial) -> None:
    """The worker's CPU time for a task of Celery that stores no result, to that for a job."""
    from benchmarks.apps.features.calls import plain, task

    _compare_backlogs(
        trial,
        lambda numbers: [task.delay(number) for number in numbers],
        lambda numbers: plain.enqueue_many([(number,) for number in numbers]),
    )


def celery_chord(trial: Trial) -> None:
    """The worker's CPU time for a task in a chord, to that for a task that only stores its result."""
    from celery import chord

    from benchmarks.apps.features.calls import callback, task_with_result

    _compare_backlogs(
        trial,
        lambda numbers: chord([task_with_result.s(number) for number in numbers])(callback.s()),
        lambda numbers: [task_with_result.delay(number) for number in numbers],
    )


def rotating_log(trial: Trial) -> None:
    """The worker's CPU time for a job that logs to a ``RotatingFileHandler``, to the same with a ``FileHandler``."""
    from benchmarks.apps.features.calls import write_log

    def fill(logger: str, numbers: range) -> None:
        write_log.enqueue_many([(number, logger) for number in numbers])

    _compare_backlogs(trial, partial(fill, "rotating"), partial(fill, "plain"))


def _compare_backlogs(trial: Trial, feature: Fill, baseline: Fill) -> None:
    with trial.worker(APP, POSTROOM_CELERY=f"{APP}:app") as worker_cpu:

        def cost(fill: Fill, jobs: int) -> float:
            (trial.here.folder / "effects").write_text("")
            broker().pause(ALL_QUEUES)  # Celery enqueues slowly, and the worker is to find a backlog.
            time.sleep(PAUSE_DELAY)
            fill(range(jobs))
            began = worker_cpu()
            broker().resume(ALL_QUEUES)
            trial.await_jobs(lambda: len(set(trial.here.effects())), jobs)
            time.sleep(SETTLE_SECONDS)
            return (worker_cpu() - began) / jobs

        cost(feature, WARM_UP_JOBS)
        cost(baseline, WARM_UP_JOBS)
        jobs = trial.size(BACKLOG)
        trial.compare(partial(cost, feature, jobs), partial(cost, baseline, jobs), goal=None, most=3, seconds=3)


ROWS = {
    "aenqueue": Row(aenqueue, brokers=("sqlite", "rabbitmq")),
    "unique-delay": Row(unique_delay),
    "celery-delay": Row(celery_delay),
    "celery-task": Row(celery_task),
    "celery-chord": Row(celery_chord),
    "rotating-log": Row(rotating_log),
}
