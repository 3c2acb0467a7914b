"""A Celery application for the tests of publishing and control. It notes what has run in the file ``ran``."""

import os
import time
from pathlib import Path

from celery import Celery, signals
from kombu import Exchange, Queue

import postroom.celery  # noqa: F401 - registers postroom://

FOLDER = Path(os.environ.get("STAGE_FOLDER", "."))

app = Celery("published", broker=os.environ.get("OLD_BROKER", "postroom://"), set_as_current=False)
app.conf.result_backend = os.environ.get("RESULT_BACKEND")
app.conf.task_queues = [
    Queue("celery"),
    Queue("images", Exchange("media", "topic"), "image.*"),
    Queue("archive", Exchange("media", "topic"), "#"),
]


def note(text):
    with (FOLDER / "ran").open("a") as file:
        file.write(f"{text}\n")


@app.task(name="record", shared=False)
def record(*words):
    note(words[-1])
    return words[-1]


@app.task(name="spin", shared=False)
def spin(word):
    note(word)
    while True:
        time.sleep(0.01)


@signals.task_revoked.connect
def revoked(sender, request, **_):
    if sender.app is app:
        note(f"revoked {request.args[-1]}")
