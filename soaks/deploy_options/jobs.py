"""Declares the jobs of the release that the scene's file ``release`` names. They record their attempts."""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from postroom import BatchWorker, Bury, Queue, Retry, assign_queue, job, queue_json_publish
from postroom.core.queues.option_table import OPTIONS, Api
from soaks.deploy_options.plan import BURIAL_REASON, IMPORT_ERROR, Attempt, Call, Kind, jobs_of

FOLDER = Path(os.environ["SCENE_FOLDER"])
RELEASE = int((FOLDER / "release").read_text())
PROBE_SECONDS = 0.2

if (FOLDER / "broken").exists():
    raise RuntimeError(IMPORT_ERROR)


def declare(name: str, options: dict[str, Any]) -> Callable[[Call, float], object]:
    """Returns a function that enqueues a call with a delay."""
    if name in OPTIONS and OPTIONS[name].refusal(Api.JOB):
        return _declare_batches(name, options)

    @job(name, **options)
    def work(call: Call | None = None, task: str = "", tenant: str = "") -> None:
        if call is not None:  # A schedule passes no arguments.
            _perform(call)

    return lambda call, delay: work.with_options(delay=delay).enqueue(call, call.task, call.tenant)


def _declare_batches(name: str, options: dict[str, Any]) -> Callable[[Call, float], object]:
    queue = Queue(name, Call)

    @assign_queue(queue, **options)
    class Batches(BatchWorker[Call]):
        def consume_batch(self, events: list[Call]) -> None:
            if len(events) > 1 and any(map(_must_fail, events)):
                raise ValueError("this batch must be split")
            began = time.monotonic()
            for call in events:
                _perform(call, began)

    return lambda call, delay: queue_json_publish(queue, call, delay=delay)


def _must_fail(call: Call) -> bool:
    return call.kind in (Kind.RETRYING, Kind.DEAD) and call.release == RELEASE


def _perform(call: Call, began: float | None = None) -> None:
    began = began or time.monotonic()
    if call.kind is Kind.PROBE:
        time.sleep(PROBE_SECONDS)
    while call.kind is Kind.LONG and not (FOLDER / f"finish-{call.release}").exists():
        time.sleep(0.3)
    attempt = Attempt(call.number, RELEASE, began, time.monotonic(), succeeded=not _must_fail(call))
    with (FOLDER / "attempts").open("ab") as file:
        file.write(msgspec.json.encode(attempt) + b"\n")
    if attempt.succeeded:
        return
    if call.kind is Kind.DEAD:
        raise Bury(BURIAL_REASON)
    raise Retry(after=3)


_JOBS = jobs_of(RELEASE, is_rabbitmq=os.environ["POSTROOM_BROKER"].startswith("amqp"))
ENQUEUE = {name: declare(name, options) for name, options in _JOBS.items()}
