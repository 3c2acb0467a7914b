"""A worker's child processes behave as they would without Postroom."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from postroom.core.executor.report import peak
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage, children


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="only Linux tells what a process has inherited")
@pytest.mark.parametrize(
    "flags",
    [
        ("--queue", "starts"),
        ("--queue", "starts", "--queue", "neighbour"),
        ("--queue", "starts_in_tasks"),
        ("--queue", "starts", "--in-process"),
    ],
    ids=["main thread", "thread", "task", "in process"],
)
def test_children_inherit_nothing_from_postroom(stage: Stage, flags: tuple[str, ...]) -> None:
    plain = stage.start("-m", "tests.apps.children")
    assert plain.wait() == 0, stage.log(plain)
    stage.publish(flags[1], 1)
    consumer = stage.consumer(*flags, app="tests.apps.children")
    stage.until(lambda: len(stage.effects("terminated")) == 2)
    for what in ("children", "terminated"):
        without, within = ({**effect, "pid": 0, "at": 0} for effect in stage.effects(what))
        assert within == without
    assert stage.effects("terminated")[0]["statuses"] == [-signal.SIGTERM] * 4
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_an_executor_survives_a_signal_to_all(stage: Stage) -> None:
    consumer = stage.consumer("--queue", "plain")
    signals = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGURG]
    for n, number in enumerate(signals):
        stage.publish("plain", {"do": "gate", "n": n, "gate": f"gate-{n}"})
        stage.until(lambda: n in stage.ns("begin"))  # noqa: B023
        os.kill(children(consumer.pid)[0], number)
        stage.open_gate(f"gate-{n}")
        stage.until(lambda: n in stage.ns() and stage.empty("plain"))  # noqa: B023
    assert stage.ns("begin") == list(range(len(signals)))
    assert "attempt 1 failed" not in stage.log(consumer)
    assert stage.stop(consumer) == 0


GROWS = """
import time
from postroom.core.executor.report import peak
print(peak())
held = b"x" * 80_000_000
while peak() < 80_000_000:  # it looks once a second
    time.sleep(0.01)
print(peak())
"""


@pytest.mark.medium
def test_the_memory_of_a_parent_does_not_count() -> None:
    """It does in the numbers of Linux. So all executors of a consumer that was large once would be recycled."""
    held = bytearray(b"x") * 200_000_000
    del held
    assert peak() > 200_000_000
    output = subprocess.run([sys.executable, "-c", GROWS], stdout=subprocess.PIPE, check=True, timeout=TIMEOUT).stdout
    small, grown = map(int, output.split())
    assert small < 80_000_000 < grown < 180_000_000
