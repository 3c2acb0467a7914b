"""Jobs that have one attempt, and fail if their program ends with an error."""

import asyncio
import os
import subprocess

from postroom import current_event, flow, job

from .acts import note

PROGRAM = ["sh", "-c", 'cd "$STAGE_FOLDER"; until [ -e gate ]; do sleep 0.02; done; [ ! -e broken ]']


def run_program() -> None:
    with subprocess.Popen(PROGRAM) as program:
        note("begin", n=current_event().attempt, executor=os.getpid(), program=program.pid)
    if program.returncode:
        raise RuntimeError("the conversion has failed")
    note("end", n=current_event().attempt)


@job("plain", max_attempts=1)
def plain() -> None:
    run_program()


@job("awaits", max_attempts=1)
async def awaits() -> None:
    await asyncio.to_thread(run_program)


@flow("steps", max_attempts=1)
def steps(run) -> None:
    run.step(run_program)
