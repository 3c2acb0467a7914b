"""The tasks of the system that the setting ``SYSTEM`` names, and ``send(queue, number)``, which publishes a job."""

import time

from django.conf import settings

from benchmarks.apps.orders import models
from testbed.apps.record import record


def job(pk: int) -> None:
    models.work(pk)


def empty() -> None:
    record(str(time.monotonic()), "marks")


if settings.SYSTEM == "postroom":
    from postroom import queue_json_publish as send

elif settings.SYSTEM == "tasks":
    from django.tasks import task

    job = task(job)

    def send(queue: str, pk: int) -> None:
        job.enqueue(pk)

elif settings.SYSTEM == "celery":
    from benchmarks.apps.orders.celery import app

    job, empty, occupy = app.task(job), app.task(empty), app.task(models.occupy)

    def send(queue: str, pk: int) -> None:
        if queue in settings.QUEUES:
            occupy.apply_async([pk], queue=queue)
        else:
            job.delay(pk)

elif settings.SYSTEM == "potatoq":
    from potatoq import shared_task

    job, empty = shared_task(job), shared_task(empty)

    def send(queue: str, pk: int) -> None:
        job.delay(pk)

elif settings.SYSTEM == "procrastinate":
    from procrastinate.contrib.django import app

    job = app.task(job)

    def send(queue: str, pk: int) -> None:
        job.defer(pk=pk)

else:

    def send(queue: str, pk: int) -> None:
        """The plain loop has no queue."""
