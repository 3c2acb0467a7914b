"""Jobs with a former name, a secret and tuples, and flows with lambdas, progress and notifications."""

import logging
from typing import Any

from postroom import Run, Secret, current_job, flow, job
from testbed.apps.record import folder, record

LINES = 10

log = logging.getLogger("shop")
log.addHandler(logging.FileHandler(folder() / "shop.log"))
log.setLevel(logging.INFO)
log.propagate = False


@job
def plain(number: int) -> None:
    record(str(number))


@job(formerly="old_name")
def renamed(number: int) -> None:
    record(str(number))


@job(keep_results=60)
def long_queue(number: int) -> None:
    pass


@job(keep_results=60)
def short_queue(number: int) -> None:
    pass


@job
def log_with_secret(number: int, token: Secret) -> None:
    _write_log(number)


@job
def log_with_text(number: int, token: str) -> None:
    _write_log(number)


def _write_log(number: int) -> None:
    for line in range(LINES):
        log.info("order %d has the line %d", number, line)
    record(str(number))


@job
def take_anything(rows: Any) -> None:
    pass


def double(number: int) -> int:
    return 2 * number


@flow
def loop(run: Run, kind: str, steps: int) -> None:
    for number in range(steps):
        if kind == "lambda":
            run.step(lambda: double(number))  # noqa: B023 - the step runs at once
        else:
            run.step(double, number)
        if kind == "progress":
            current_job().progress(number, steps)


@flow(keep_results=60)
def collect(run: Run, count: int, is_typed: bool) -> int:
    return sum(run.wait_for("item", type=int) if is_typed else run.wait_for("item") for _ in range(count))
