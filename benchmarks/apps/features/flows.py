"""Flows that repeat one kind of step. They end early if the scene has a file ``abandon``."""

import time

from postroom import Run, flow, job
from testbed.apps.record import folder, record


def proceed(number: int) -> bool:
    record(str(number))
    return not (folder() / "abandon").exists()


@job(rate="1000/s")
def proceed_in_job(number: int) -> bool:
    """Its rate makes it run in its own queue."""
    return proceed(number)


@flow("proceed_in_flow")
def proceed_in_flow(run: Run, number: int) -> bool:
    return run.step(proceed, number)


STEPS = {"function": proceed, "job": proceed_in_job, "child": proceed_in_flow}


@flow("repeat")
def repeat(run: Run, kind: str, steps: int, sleep_seconds: float) -> None:
    for number in range(steps):
        if not run.step(STEPS[kind], number):
            break
        if sleep_seconds:
            run.sleep(sleep_seconds)
    run.step(finish)


def finish() -> None:
    record(str(time.monotonic()), "finished")
