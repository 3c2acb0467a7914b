"""A stage on the simulated machine of ``testbed/simulator``, for tests of what a consumer decides.

A test that asks for the fixture ``simulated`` runs its whole body on that machine, in a fork of pytest. The clock is
virtual there, so ``time.sleep`` and the consumer's timers cost nothing. Other fixtures are set up before the fork, so
they cannot use the stage. ``tests/conftest.py`` registers this module as a plugin.
"""

import importlib
import inspect
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from testbed.simulator import kernel
from testbed.simulator.broker import URL
from testbed.simulator.machine import Machine, SimulationError, simulate
from testbed.simulator.rabbitmq import client
from tests.core.consumer.stage import Stage

under_worker = pytest.mark.parametrize("simulated", ["worker"], indirect=True)
"""Makes ``simulated.consumer`` start ``postroom worker`` and its jobs instead of ``process_queue``."""
under_both_commands = pytest.mark.parametrize("simulated", ["worker", "process_queue"], indirect=True)
"""Runs a test under each command, and so with jobs and with Zulip's kind of handlers."""
on_simulated_rabbitmq = pytest.mark.usefixtures("_simulated_rabbitmq")
"""Runs the real RabbitMQ client against a simulated server, which is ``simulated.rabbitmq``."""


@pytest.fixture
def machine_seed() -> int:
    """The seed of the simulated machine. Parametrize it if the order of simultaneous events matters to a test."""
    return 0


@pytest.fixture
def simulated(request: pytest.FixtureRequest, tmp_path: Path, machine_seed: int) -> SimulatedStage:
    """A stage on a simulated machine, with the memory broker."""
    return SimulatedStage(tmp_path, command=getattr(request, "param", Stage.command))


@pytest.fixture
def _simulated_rabbitmq(simulated: SimulatedStage) -> None:
    simulated.url = client.URL


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs a test that has a simulated stage. A failure shows the end of the machine's log, and the traceback."""
    stage = pyfuncitem.funcargs.get("simulated")
    if not isinstance(stage, SimulatedStage):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}
    seed = pyfuncitem.funcargs["machine_seed"]
    try:
        simulate(lambda machine: stage.run_test(machine, lambda: pyfuncitem.obj(**arguments)), seed)
    except SimulationError as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
    return True


class SimulatedStage(Stage):
    """A stage whose processes are simulated.

    It starts only commands of the form ``-m MODULE``, which all share one import of the application.
    """

    def __init__(self, folder: Path, command: str = Stage.command) -> None:
        self.command = command
        self.folder = folder
        self.url = URL
        self._processes = []

    def run_test(self, machine: Machine, test: Callable[[], object]) -> None:
        """Calls the test in the machine's first process."""
        if self.url == client.URL:
            self.rabbitmq = client.use_rabbitmq(machine)
        self.machine, self.broker = machine, machine.broker
        os.environ["STAGE_FOLDER"] = str(self.folder)
        # An earlier test may have imported an application, whose queues are not in this machine's registry.
        for name in [name for name in sys.modules if name.startswith("tests.apps")]:
            del sys.modules[name]
        acts = importlib.import_module("tests.apps.acts").ACTS
        acts["segfault"] = lambda event: os.kill(os.getpid(), signal.SIGSEGV)
        acts["in C"] = _hold_the_gil
        test()
        self.end()

    def start(self, *arguments: str, **environment: str) -> Any:
        option, module, *module_arguments = arguments
        assert option == "-m"
        process = SimulatedProcess(
            self.machine.start(f"node-{len(self._processes)}", module, *module_arguments, **environment)
        )
        self._processes.append(process)
        return process

    fork = start

    def log(self, process: Any = None) -> str:
        """Returns the output of one process and its children, or of all. Each log record begins with its level."""
        return "".join(
            f"{text}\n"
            for writer, text in self.machine.kernel.output
            if process is None or process.pid in (writer.pid, writer.parent and writer.parent.pid)
        )

    def _failure_message(self) -> str:
        """Leaves out the log, which a ``SimulationError`` already includes."""
        return f"the last effects:\n{self._last_effects()}"

    def children(self, pid: int) -> list[int]:
        """Returns the pids of the running children of a process, except a consumer's template."""
        children = self.machine.kernel.processes[pid].children
        return [child.pid for child in children if child.name != "template" and child.status is None]

    def alive(self, pid: int) -> bool:
        return self.machine.kernel.processes[pid].status is None


class SimulatedProcess:
    """A simulated process with a subset of the interface of ``subprocess.Popen``."""

    def __init__(self, process: kernel.Process) -> None:
        self._process = process
        self.pid = process.pid
        self.send_signal = process.signal

    def poll(self) -> int | None:
        return self._process.status

    def wait(self, timeout: float | None = None) -> int:
        if (status := self._process.wait(timeout)) is None:
            raise subprocess.TimeoutExpired(str(self._process), timeout or 0)
        return status

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _hold_the_gil(event: object) -> None:
    """No thread and no signal handler of this process runs again, as in C code that hangs with the GIL."""
    os.kill(os.getpid(), signal.SIGSTOP)
    time.sleep(1)
