"""The processes of a job end with its worker."""

import os
import pty
import signal
import sys

import pytest

from tests.core.consumer.stage import Stage, alive

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the test reads /proc")

APP = "tests.apps.offloading"

ON_TERMINAL = """
import os, sys
os.dup2(os.open({terminal!r}, os.O_RDWR), 0)
os.execv(sys.executable, [sys.executable, "-m", "postroom", "worker", "--app", {app!r}, "parent", "--grace", "0.1"])
"""


def family(stage: Stage) -> list[int]:
    """Returns the pids of a running job's own process, of its subprocess, and of a process of its pool."""
    stage.publish("parent", {})
    stage.until(lambda: stage.effects("family"))
    return stage.effects("family")[0]["pids"]


@pytest.mark.medium
@pytest.mark.parametrize("flags", [(), ("--no-fork",)])
def test_they_end_when_the_main_process_is_killed(stage: Stage, flags: tuple[str, ...]) -> None:
    consumer = stage.consumer("--queue", "parent", *flags, app=APP)
    pids = family(stage)
    os.kill(pids[0], signal.SIGSTOP)  # It need not be able to run any code.
    os.kill(consumer.pid, signal.SIGKILL)
    stage.until(lambda: not any(map(alive, pids)))


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_they_end_with_a_worker_on_a_terminal(stage: Stage, number: signal.Signals) -> None:
    keyboard, terminal = pty.openpty()
    try:
        consumer = stage.start("-c", ON_TERMINAL.format(terminal=os.ttyname(terminal), app=APP))
        pids = family(stage)
        assert os.getpgid(pids[0]) == consumer.pid
        consumer.send_signal(number)
        stage.until(lambda: not any(map(alive, pids)))
    finally:
        os.close(keyboard)
        os.close(terminal)
