"""Celery's tasks for the soak ``celery-kills``. Every setting has its default. As a script, it publishes them."""

import os
import sys
import time

from celery import Celery

import postroom.celery  # noqa: F401 - the entry point does this where Postroom is installed
from testbed.apps.record import record

app = Celery("killed", broker=os.environ["TASKS_BROKER"])


def work(number: int) -> None:
    record(str(number), "began")
    time.sleep(0.01)
    record(str(number))


plain = app.task(name="plain")(work)
repeatable = app.task(name="repeatable", acks_late=True)(work)

if __name__ == "__main__":
    for number in range(int(sys.argv[1])):
        (plain if number % 4 else repeatable).apply_async([number], task_id=str(number))
