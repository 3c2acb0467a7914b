"""Sends each sample as an argument, as a kept result and as a step's result, and notes what arrives.

``begin`` enqueues, a worker runs the steps, ``resume`` reads the results and wakes the flows, and a second worker
replays the steps. Each job's id is the name of its sample, a dot and its way."""

import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from postroom import Run, flow, job, notify_flow
from soaks.apps.values import of_anthropic, of_django, of_numpy, of_openai, of_pydantic, of_records, of_sqlmodel
from soaks.apps.values.outline import outline
from soaks.apps.values.sample import Sample

LIBRARIES = (of_anthropic, of_django, of_numpy, of_openai, of_pydantic, of_records, of_sqlmodel)
SAMPLES = [sample for library in LIBRARIES for sample in library.SAMPLES]
receivers: dict[str, Any] = {}
producers: dict[str, Any] = {}
steps: dict[str, Callable[[], Any]] = {}


def begin() -> None:
    for sample in SAMPLES:
        name, value = sample.name, sample.build()
        note("samples", name, {"sent": outline(value), "is_reply": sample.is_reply, "is_misread": sample.is_misread})
        if name in receivers:
            with noting_errors(f"{name}.argument"):
                receivers[name].with_options(job_id=f"{name}.argument").enqueue(value)
        if name in producers:
            producers[name].with_options(job_id=f"{name}.result").enqueue()
        replay.with_options(job_id=f"{name}.step").enqueue(name)


def resume() -> None:
    for name, producer in producers.items():
        with noting_errors(f"{name}.result"):
            note("arrivals", f"{name}.result", outline(producer.result(f"{name}.result", timeout=1)))
    for name in steps:
        notify_flow(replay, f"{name}.step", "restart", True)


@flow("replays", max_attempts=1)
def replay(run: Run, name: str) -> None:
    value = run.step(steps[name])
    first_process = run.step(process_id)
    run.wait_for("restart", timeout=3600)
    assert first_process != process_id()
    note("arrivals", f"{name}.step", outline(value))


def process_id() -> int:
    return os.getpid()


def declare(sample: Sample) -> None:
    def receive(value: sample.annotation) -> None:
        note("arrivals", f"{sample.name}.argument", outline(value))

    def produce() -> sample.annotation:
        return sample.build()

    for function in (receive, produce):
        function.__name__ = function.__qualname__ = f"{function.__name__}_{sample.name}"
    assert sample.name not in steps, f"two samples are named {sample.name}"
    steps[sample.name] = produce
    with noting_errors(f"{sample.name}.argument"):
        receivers[sample.name] = job(max_attempts=1)(receive)
    with noting_errors(f"{sample.name}.result"):
        producers[sample.name] = job(max_attempts=1, keep_results=3600)(produce)


@contextmanager
def noting_errors(job_id: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001  # Every exception is a refusal.
        note("errors", job_id, f"{type(error).__name__}: {error}")


def note(file_name: str, key: str, content: Any) -> None:
    with Path(os.environ["SCENE_FOLDER"], file_name).open("a") as file:
        file.write(json.dumps([key, content]) + "\n")


for sample in SAMPLES:
    declare(sample)

if __name__ == "__main__":
    {"begin": begin, "resume": resume}[sys.argv[1]]()
