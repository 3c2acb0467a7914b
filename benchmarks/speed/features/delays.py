"""Calls about one job on RabbitMQ, while 5,000 jobs of another queue are delayed.

RabbitMQ has no index of ids, so the least that a lookup can cost is to receive all delayed jobs once. These rows
compare durations, because the server does most of the work.
"""

import time
from collections.abc import Callable
from contextlib import closing
from functools import partial

from benchmarks.speed.features.trial import Row, Timer, Trial, warmed
from postroom.brokers.rabbitmq import delays

DELAYED_JOBS = 5000
BATCH_SIZE = 500
RUNG = 16
DELAY = 2**RUNG  # seconds, all of which a job waits in that one delay queue


def reschedule(trial: Trial) -> None:
    """An enqueue with ``replace=True``, to receiving the delayed jobs with pika."""
    from benchmarks.apps.features.reminders import remind

    _compare_to_reading(trial, partial(remind.with_options(job_id="one", delay=600, replace=True).enqueue, 1))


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


def _delay_jobs(trial: Trial) -> int:
    from benchmarks.apps.features.reminders import end_trial

    job_count = trial.size(DELAYED_JOBS)
    for _ in range(job_count // BATCH_SIZE):
        end_trial.with_options(delay=DELAY).enqueue_many([(number,) for number in range(BATCH_SIZE)])
    return job_count


def _wall_timer(action: Callable[[], object]) -> Timer:
    def timer() -> float:
        began = time.perf_counter()
        action()
        return time.perf_counter() - began

    return timer


ROWS = {
    "reschedule": Row(reschedule, brokers=("rabbitmq",)),
    "status": Row(status, brokers=("rabbitmq",)),
    "result": Row(result, brokers=("rabbitmq",)),
}
