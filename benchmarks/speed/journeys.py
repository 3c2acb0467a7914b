"""Counts the calls and the source files that an event passes on its way through Postroom."""

import json
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, executors_of, scene, until
from testbed.waiting import TIMEOUT, eventually

TRACED = f"{ROOT}/benchmarks/tracing:{ROOT}/src:{ROOT}"
Calls = list[tuple[str, str]]


def run(short: bool = False) -> Result:
    """Each way once, after a first time that connects."""
    result = Result("journeys")
    for broker in ("sqlite", "rabbitmq"):
        progress(f"following an event on {broker}")
        with scene(broker) as here:
            publish = _publish(here)
            consume = _consume(here)
            queues = _queues(here)
        result.note(**{f"{broker}_files": {"publish": _files(publish), "consume": _files(consume)}})
        for name, calls in (("publish", publish), ("consume", consume), ("queues", queues)):
            result.note(**{f"{broker}_{name}_calls": len(calls)})
        result.aim_at_most(f"{broker}_publish", len(_files(publish)), 12)
        result.aim_at_most(f"{broker}_consume", len(_files(consume)), 15)
        result.note(**{f"{broker}_queues": len(_files(queues))})
    return result


def _files(calls: Calls) -> list[str]:
    return sorted({path for path, _ in calls})


def _publish(here: Scene) -> Calls:
    """From ``queue_json_publish`` to its return."""
    process = here.start("-m", "benchmarks.apps.publish_traced", PYTHONPATH=TRACED)
    if process.wait(TIMEOUT) != 0:
        raise RuntimeError(here.log())
    return _read(here, process.pid)


def _queues(here: Scene) -> Calls:
    """The command ``postroom queues``."""
    words = ("-m", "postroom", "queues", "--app", "testbed.apps.empty")
    process = here.start(*words, PYTHONPATH=TRACED, TRACE="whole")
    if process.wait(TIMEOUT) != 0:
        raise RuntimeError(here.log())
    return _read(here, process.pid)


def _consume(here: Scene) -> Calls:
    """From the broker to the worker and back, in consumer and executor, without what these do when nothing
    happens."""
    consumer = here.consumer("testbed.apps.empty", PYTHONPATH=TRACED)
    broker = here.broker()

    def done() -> bool:
        figures = broker.figures("nothing")
        return figures.consumers == 1 and not figures.ready and not figures.in_hand

    if not until(lambda: bool(executors_of(consumer.pid)) and done(), TIMEOUT):
        raise RuntimeError(here.log())
    pids = [consumer.pid, *executors_of(consumer.pid)]
    time.sleep(1)
    idle = set(_traced(here, pids, lambda: time.sleep(6)))  # what is done every 5 s too

    def one_event() -> None:
        here.start("-m", "postroom", "publish", "nothing", "{}", "--app", "testbed.apps.empty").wait(TIMEOUT)
        eventually(done, here.log)
        time.sleep(0.1)

    calls = [call for call in _traced(here, pids, one_event) if call not in idle]
    broker.close()
    consumer.terminate()
    consumer.wait(TIMEOUT)
    return calls


def _traced(here: Scene, pids: list[int], act: Callable[[], object]) -> Calls:
    for pid in pids:
        os.kill(pid, signal.SIGUSR2)
    act()
    for pid in pids:
        os.kill(pid, signal.SIGUSR2)
    return [call for pid in pids for call in _read(here, pid)]


def _read(here: Scene, pid: int) -> Calls:
    path: Path = here.folder / f"calls-{pid}.json"
    if not until(path.exists, TIMEOUT):
        raise RuntimeError(here.log())
    calls = [(str(file), str(name)) for file, name in json.loads(path.read_text())]
    path.unlink()
    return calls
