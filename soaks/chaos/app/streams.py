"""A job and a flow that take a secret and write output. A schedule that is set at run time starts each of them."""

import contextlib
import time
from datetime import datetime

from postroom import Run, Schedules, Secret, StepFailed, current_event, event_status, flow, job, write_output
from soaks.chaos.history import ScheduleSet, Ticked, Trouble, chunks_of, write
from soaks.chaos.plan import STREAM_CONCURRENCY, STREAM_INTERVAL, STREAMING_FLOW, STREAMING_JOB
from soaks.chaos.workloads import PlannedError
from testbed.apps.record import folder

from .queues import node

PASSWORD = "blue-teapot-7"
PAUSE = 0.05
"""Seconds between two chunks, so that they are stored separately and a fault can come between them."""
OPTIONS = {"max_attempts": 20, "max_crashes": 20, "backoff": 0.1, "concurrency": STREAM_CONCURRENCY}
"""No round has enough faults to use up these attempts."""

schedules = Schedules()


@job(STREAMING_JOB, keep_results=3600, **OPTIONS)
def streaming_job(password: Secret) -> None:
    event = current_event().id
    write_part(event, "job", password)
    record_tick(event)


@flow(STREAMING_FLOW, **OPTIONS)
def streaming_flow(run: Run, password: Secret) -> None:
    event = current_event().id
    write_output("beginning")
    run.step(write_part, event, "first", password)
    write_output("middle")
    with contextlib.suppress(StepFailed):
        run.options(max_attempts=1).step(write_and_fail)
    run.step(write_only_at_first, event)
    run.step(write_part, event, "second", password)
    write_output("end")
    run.step(record_tick, event)


FUNCTIONS = {STREAMING_JOB: streaming_job, STREAMING_FLOW: streaming_flow}


def write_part(event: str, part: str, password: Secret) -> None:
    """Writes the chunks of a job or a step. Its first run fails before the last chunk."""
    if password.get_secret_value() != PASSWORD:
        write(Trouble(time.monotonic(), node(), f"gave {event} the secret {password.get_secret_value()!r}"))
    *chunks, last = chunks_of(part)
    for chunk in chunks:
        write_output(chunk)
        time.sleep(PAUSE)
    with contextlib.suppress(FileExistsError):
        (folder() / f"failed-{event}-{part}").touch(exist_ok=False)
        raise PlannedError("the first run")
    write_output(last)


def write_and_fail() -> None:
    write_output("void")
    time.sleep(PAUSE)
    raise PlannedError("every run")


def write_only_at_first(event: str) -> None:
    """Fails after a chunk. The run that succeeds writes nothing."""
    with contextlib.suppress(FileExistsError):
        (folder() / f"failed-{event}-silent").touch(exist_ok=False)
        write_and_fail()


def record_tick(event: str) -> None:
    due = datetime.fromisoformat(event.partition("@")[2])
    write(Ticked(time.monotonic(), event, time.time() - due.timestamp()))


def set_schedules() -> None:
    for name, function in FUNCTIONS.items():
        schedules.set(name, function, {"password": PASSWORD}, every=STREAM_INTERVAL, missed="all")
        write(ScheduleSet(time.monotonic(), name, time.time()))


def delete_schedules() -> None:
    for name in FUNCTIONS:
        schedules.delete(name)


def read_output(tick: Ticked) -> list[str]:
    """Returns the output of an event, with each notice as its kind. That of an unfinished event would never end."""
    if (state := event_status(tick.schedule, tick.event).state) != "done":
        return [f"unread, because the event is {state}"]
    chunks = FUNCTIONS[tick.schedule].output(tick.event)
    return [chunk.value if chunk.kind == "output" else chunk.kind for chunk in chunks]
