"""Calls about one job on RabbitMQ, while thousands of jobs of another queue are delayed.

RabbitMQ has no index of ids, so the least that a lookup can cost is to receive all delayed jobs once. These rows
compare durations, because the server does most of the work.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from itertools import batched
from typing import Any

from benchmarks.speed.features.trial import Row, Timer, Trial, warmed
from postroom.brokers.rabbitmq import delays

DELAYED_JOBS = 5000
BATCH_SIZE = 500
CALLERS = 8
JOBS_BESIDE_CALLERS = 1000
RUNG = 16
DELAY = 2**RUNG  # seconds, all of which a job waits in that one delay queue


def reschedule(trial: Trial) -> None:
    """An enqueue with ``replace=True``, to receiving the delayed jobs with pika."""
    from benchmarks.apps.features.reminders import remind

    _compare_to_reading(trial, partial(remind.with_options(job_id="one", delay=600, replace=True).enqueue, 1))


def reschedule_together(trial: Trial) -> None:
    """Until eight processes have rescheduled a job each, to one process alone, beside 1,000 delayed jobs."""
    _delay_jobs(trial, JOBS_BESIDE_CALLERS)
    callers = [trial.here.talk_to("-m", "benchmarks.apps.features.rescheduler", str(n)) for n in range(CALLERS)]

    def reschedule_in(processes: Sequence[Any]) -> None:
        for process in processes:
            print(file=process.stdin, flush=True)
        if not all(process.stdout.readline() for process in processes):
            raise RuntimeError("a process has failed to reschedule its job")

    together = _wall_timer(partial(reschedule_in, callers))
    alone = _wall_timer(partial(reschedule_in, callers[:1]))
    trial.compare(warmed(together), alone, goal=3, most=9, seconds=10)
    with closing(trial.here.broker()) as broker:
        trial.result.at_most("old jobs", broker.delayed() - trial.size(JOBS_BESIDE_CALLERS) - CALLERS, 0)


def status(trial: Trial) -> None:
    """The status of a ready job, to receiving the delayed jobs with pika."""
    from benchmarks.apps.features.reminders import remind

    _compare_to_reading(trial, partial(remind.status, remind.enqueue(1)))


def result(trial: Trial) -> None:
    """Reading the result of a finished job, to an enqueue."""
    from benchmarks.apps.features import reminders

    job_id = reminders.double.enqueue(1)
    with trial.worker(reminders.__name__):
        reminders.double.result(job_id, timeout=60)
    _delay_jobs(trial)
    feature = _wall_timer(partial(reminders.double.result, job_id, timeout=0))
    trial.compare(warmed(feature), warmed(_wall_timer(partial(reminders.remind.enqueue, 1))), goal=2, seconds=2)


def _compare_to_reading(trial: Trial, call: Callable[[], object]) -> None:
    import pika

    job_count = _delay_jobs(trial)
    with closing(pika.BlockingConnection(pika.URLParameters(trial.here.url))) as connection:

        def receive_all() -> None:
            with connection.channel() as channel:
                channel.basic_qos(prefetch_count=job_count)
                for delivery, _, _ in channel.consume(delays.rung(RUNG)):
                    if delivery.delivery_tag == job_count:
                        break
            with connection.channel() as channel:
                while channel.queue_declare(delays.rung(RUNG), passive=True).method.message_count < job_count:
                    time.sleep(0.005)

        trial.compare(warmed(_wall_timer(call)), _wall_timer(receive_all), goal=1.5, most=3, seconds=3)


def _delay_jobs(trial: Trial, full_count: int = DELAYED_JOBS) -> int:
    from benchmarks.apps.features.reminders import end_trial

    job_count = trial.size(full_count)
    for numbers in batched(range(job_count), BATCH_SIZE, strict=False):
        end_trial.with_options(delay=DELAY).enqueue_many([(number,) for number in numbers])
    return job_count


def _wall_timer(action: Callable[[], object]) -> Timer:
    def timer() -> float:
        began = time.perf_counter()
        action()
        return time.perf_counter() - began

    return timer


ROWS = {
    "reschedule": Row(reschedule, brokers=("rabbitmq",)),
    "reschedule-together": Row(reschedule_together, brokers=("rabbitmq",), deadline=60),
    "status": Row(status, brokers=("rabbitmq",)),
    "result": Row(result, brokers=("rabbitmq",)),
}
