"""A synchronous and an async flow that interpret the program in their payload, and the steps that they call."""

import asyncio
import contextlib
import os
import secrets
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from postroom import AsyncRun, Bury, JobCancelled, Queue, Run, StepFailed, flow
from postroom.extensions.flows import lingering
from soaks.chaos.history import Reached, StepBegan, write
from soaks.chaos.programs import (
    ASYNC,
    COMPENSATION,
    FLOW_QUEUES,
    MAX_ATTEMPTS,
    SYNC,
    TIMED_OUT,
    Operation,
    Place,
    Step,
    steps_of,
)
from soaks.chaos.workloads import PlannedError
from testbed.apps.record import folder

from .database import database
from .queues import PLAN, node, repaired
from .recording import recording_the_end

NOTIFICATION = "go"
"""All waits use this name, so a notification that is stored twice would end two of them."""
GIVEN_UP = "given up as planned"


class Program(Struct):
    """The payload of a flow. ``within`` is the place of a child flow in its parent. After a restart, ``first`` is
    the next operation, and ``results`` are those of the earlier ones."""

    flow: str
    operations: list[Operation]
    within: Place = ()
    first: int = 0
    results: list[str] = []


class Task(Struct):
    """The argument of a step. It has the flow's results so far, so a replay that gets others raises FlowChanged."""

    step: Step
    seconds: float = 0.0
    trouble: str = ""
    after: list[str] = []


FLOWS = {name: Queue(name, Program, max_attempts=MAX_ATTEMPTS, backoff=0.3) for name in FLOW_QUEUES if PLAN.flows}


def sync_flow(run: Run, program: Program) -> list[str]:
    results = list(program.results)
    try:
        for index in range(program.first, len(program.operations)):
            try:
                results += _as_list(_perform(run, program, index, results))
            except TimeoutError:
                results.append(TIMED_OUT)
            except StepFailed as failure:
                results += _after_failure(program, index, failure)
    except JobCancelled:
        run.once(write_effect, _compensation(program))
        raise
    return results


async def async_flow(run: AsyncRun, program: Program) -> list[str]:
    results = list(program.results)
    try:
        for index in range(program.first, len(program.operations)):
            try:
                results += _as_list(await _perform(run, program, index, results))
            except TimeoutError:
                results.append(TIMED_OUT)
            except StepFailed as failure:
                results += _after_failure(program, index, failure)
    except JobCancelled:
        await run.once(write_effect, _compensation(program))
        raise
    return results


def _perform(run: Run | AsyncRun, program: Program, index: int, results: list[str]) -> Any:
    """Calls the method of ``run`` that an operation stands for, and returns its result or its awaitable."""
    operation, place = program.operations[index], (*program.within, index)
    steps = steps_of(program.flow, place, operation)
    tasks = [Task(step, operation.seconds, operation.trouble * (step is steps[-1]), list(results)) for step in steps]
    # An async flow calls both kinds of functions.
    is_async = isinstance(run, AsyncRun) and index % 2
    function = async_work if is_async else work
    if operation.once:
        function = write_effect_async if is_async and PLAN.framework == "async-sqlalchemy" else write_effect
    if operation.kind in ("sleep", "wait"):
        write(Reached(time.monotonic(), program.flow, place))
    match operation.kind:
        case "step":
            return (run.once if operation.once else run.step)(function, *tasks)
        case "each" if operation.items == 2:
            return run.all(*(partial(function, task) for task in tasks), once=operation.once)
        case "each":
            return run.each(function, tasks, once=operation.once)
        case "child":
            return run.step(FLOWS[operation.queue], Program(program.flow, operation.operations, place))
        case "sleep":
            return run.sleep(operation.seconds)
        case "wait":
            return run.wait_for(NOTIFICATION, timeout=operation.seconds)
        case "restart":
            return run.restart(replace(program, first=index + 1, results=results))


def _as_list(result: str | list[str] | None) -> list[str]:
    return [result] if isinstance(result, str) else result or []


def _after_failure(program: Program, index: int, failure: StepFailed) -> list[str]:
    """Returns the results that the steps would have had, if their failure was planned. Otherwise raises it."""
    operation = program.operations[index]
    if operation.trouble != "gives up" or failure.text != GIVEN_UP:
        raise failure
    return [step.name for step in steps_of(program.flow, (*program.within, index), operation)]


def _compensation(program: Program) -> Task:
    return Task(Step(program.flow, (*program.within, COMPENSATION)))


def work(task: Task) -> str:
    with _running(task):
        time.sleep(task.seconds)
    return task.step.name


async def async_work(task: Task) -> str:
    with _running(task):
        await asyncio.sleep(task.seconds)
    return task.step.name


def write_effect(task: Task) -> str:
    with _running(task) as run:
        database.add_effect(run, task.step.name)
        time.sleep(task.seconds)
    return task.step.name


async def write_effect_async(task: Task) -> str:
    with _running(task) as run:
        await database.add_effect_async(run, task.step.name)
        await asyncio.sleep(task.seconds)
    return task.step.name


@contextlib.contextmanager
def _running(task: Task) -> Iterator[str]:
    """Records a run of the step, yields its id, and then causes the step's trouble."""
    run = secrets.token_hex(6)
    write(StepBegan(time.monotonic(), task.step, run, node(), os.getpid()))
    with recording_the_end(run):
        yield run
        if task.trouble == "buries" and not repaired(task.step.flow).exists():
            raise Bury("as planned")
        if task.trouble == "gives up":
            raise Bury(GIVEN_UP)
        if task.trouble == "fails":
            with contextlib.suppress(FileExistsError):
                (folder() / f"failed-{task.step.name}").touch(exist_ok=False)
                raise PlannedError("the first run")


if PLAN.flows:
    # The programs are short. With these settings, they are suspended at first, and linger later on.
    lingering.MIN_ROWS, lingering.PATIENCE_PER_ROW = 3, 0.2
    flow(FLOWS[SYNC], concurrency=PLAN.flows.concurrency)(sync_flow)
    flow(FLOWS[ASYNC], concurrency=PLAN.flows.concurrency)(async_flow)
