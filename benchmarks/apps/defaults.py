"""Four jobs, declared as the quick start of the system in ``SYSTEM`` says. Each records its beginning and its end.

``python -m benchmarks.apps.defaults TIMES NAME …`` enqueues a call for each name, and repeats that so many times."""

import asyncio
import os
import sys
import time
from collections import Counter

from testbed.apps.record import record

SYSTEM, URL = os.environ["SYSTEM"], os.environ["POSTROOM_BROKER"]
CPU_SECONDS = 0.2
"""A fixed amount of work would measure the host instead: its CPU time varies by half on a shared machine."""


def waits() -> None:
    began = time.monotonic()
    time.sleep(1)
    record(f"{began} {time.monotonic()}")


def brief() -> None:
    began = time.monotonic()
    time.sleep(0.05)
    record(f"{began} {time.monotonic()}")


async def awaits() -> None:
    began = time.monotonic()
    await asyncio.sleep(1)
    record(f"{began} {time.monotonic()}")


def computes() -> None:
    began = time.monotonic()
    done_at = time.thread_time() + CPU_SECONDS
    while time.thread_time() < done_at:
        sum(number * number for number in range(2000))
    record(f"{began} {time.monotonic()}")


FUNCTIONS = {function.__name__: function for function in (waits, brief, awaits, computes)}

if SYSTEM == "postroom":
    import postroom

    jobs = {name: postroom.job(name)(function) for name, function in FUNCTIONS.items()}
elif SYSTEM == "celery":
    from celery import Celery

    app = Celery(broker=URL)
    senders = {name: app.task(name=name)(FUNCTIONS[name]).delay for name in ("waits", "brief", "computes")}
elif SYSTEM == "dramatiq":
    import dramatiq
    from dramatiq.brokers.rabbitmq import RabbitmqBroker
    from dramatiq.middleware import AsyncIO

    dramatiq.set_broker(RabbitmqBroker(url=URL, confirm_delivery=True))
    dramatiq.get_broker().add_middleware(AsyncIO())
    senders = {name: dramatiq.actor(function).send for name, function in FUNCTIONS.items()}
else:
    from taskiq_aio_pika import AioPikaBroker

    broker = AioPikaBroker(URL)
    senders = {name: broker.task(task_name=name)(function).kiq for name, function in FUNCTIONS.items()}


async def send_to_taskiq(names: list[str]) -> None:
    await broker.startup()
    for name in names:
        await senders[name]()
    await broker.shutdown()


if __name__ == "__main__":
    calls = sys.argv[2:] * int(sys.argv[1])
    if SYSTEM == "postroom":
        for name, count in Counter(calls).items():
            jobs[name].enqueue_many([()] * count)
    elif SYSTEM == "taskiq":
        asyncio.run(send_to_taskiq(calls))
    else:
        for name in calls:
            senders[name]()
