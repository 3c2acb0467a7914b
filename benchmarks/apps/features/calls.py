"""Empty jobs and Celery's tasks, and jobs that write ten lines to a log file."""

import logging
from logging.handlers import RotatingFileHandler

from celery import Celery

from postroom import job
from testbed.apps.record import folder, record

LINES = 10

app = Celery("calls", broker="postroom://", backend="postroom://")
logging.getLogger("plain").addHandler(logging.FileHandler(folder() / "plain.log"))
logging.getLogger("rotating").addHandler(RotatingFileHandler(folder() / "rotating.log", "a", 10_000_000, 1))
logging.getLogger("plain").propagate = False
logging.getLogger("rotating").propagate = False


@job
def plain(number: int) -> None:
    record(str(number))


@job(unique_by="number")
def unique(number: int) -> None:
    record(str(number))


@job
def write_log(number: int, logger: str) -> None:
    for _ in range(LINES):
        logging.getLogger(logger).warning("the order %d is late", number)
    record(str(number))


@app.task(ignore_result=True)
def task(number: int) -> None:
    record(str(number))


@app.task
def task_with_result(number: int) -> int:
    record(str(number))
    return number


@app.task(ignore_result=True)
def callback(results: list[int]) -> None:
    pass
