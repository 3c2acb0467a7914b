"""Jobs and flows that people watch. A job waits at a gate until the test opens it."""

import logging
import os
import time
from functools import partial
from pathlib import Path

from postroom import Run, current_job, flow, job, restart_output, write_output

log = logging.getLogger("warehouse")
HAS_RESULTS = not os.environ.get("POSTROOM_BROKER", "").startswith("amqp")


def wait_at(gate: str) -> None:
    while not (Path(os.environ["STAGE_FOLDER"]) / gate).exists():
        time.sleep(0.02)


@job(keep_details=True)
def rebuild(table: str, lines: int = 1) -> None:
    for number in range(lines):
        log.warning("line %d of %s", number, table)
    current_job().progress(37, 120, f"copying {table}")
    wait_at("more")
    for number in range(lines, lines + 30):
        log.warning("line %d of %s", number, table)
    wait_at("end")


@job(timeout=20)
def stuck(table: str) -> None:
    current_job().progress(37, 120, f"copying {table}")
    wait_at("end")


def label() -> str:
    return "labelled"


def book() -> str:
    time.sleep(1)
    return "booked"


def pack(number: int) -> None:
    if number == 3:
        time.sleep(1)


if HAS_RESULTS:

    @job(keep_results=600)
    def describe(text: str) -> str:
        write_output("a draft")
        restart_output()
        write_output(text)
        wait_at("more")
        write_output("x" * 50_000)
        write_output({"pages": 2})
        return "described"

    @flow(keep_details=True)
    def ship(run: Run, customer: str) -> str:
        run.all(partial(book), partial(label))
        run.each(pack, range(1, 61))
        return f"shipped to {customer}"
