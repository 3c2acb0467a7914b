"""Runs a function on a new simulated machine."""

import faulthandler
import gc
import importlib.util
import os
import pickle
import resource
import sys
import time
import traceback
import warnings
from collections.abc import Callable
from functools import cache
from typing import NoReturn, TypeVar

from postroom.brokers import connect
from postroom.core.queues.discovery import load_configured
from postroom.core.runtime import runtime
from postroom.core.runtime.configuration import Configuration
from postroom.core.runtime.extensions import Extensions
from postroom.core.runtime.registry import Registry
from postroom.extensions import CATALOG

from . import programs, system
from .broker import NODE, URL, SimulatedBroker
from .database import SimulatedDatabase
from .kernel import Kernel, Process, current

T = TypeVar("T")

VIRTUAL_SECONDS = 3600.0
REAL_SECONDS = 240.0
"""The real-time limit of a simulation. If a thread spins or blocks for real, it prints a traceback and fails."""
SHOWN_LINES = 40
PRELOADED = (
    *("postroom.cli.main", "postroom.cli.process_queue", "postroom.cli.log", "postroom.cli.input"),
    *("postroom.cli.worker", "postroom.cli.consumer_options"),
    *(
        "postroom.core.consumer.consumer",
        "postroom.core.executor.async_handlers",
        "postroom.core.runtime.loop_threads",
    ),
    *("postroom.extensions.jobs.decorator", "postroom.extensions.flow", "postroom.extensions.once"),
    *("postroom.extensions.retention", "postroom.core.relay.leftovers"),
)
"""Modules that are imported once for all machines."""


class SimulationError(AssertionError):
    """The function has raised, or has not ended. The text has the traceback and the end of the machine's log."""


class Machine:
    """The kernel, broker and database of a simulation.

    ``simulate`` passes it to a function that runs in the first process, which is configured like an application.
    """

    def __init__(self) -> None:
        self.kernel = current().kernel
        self.broker = SimulatedBroker()
        self.database = SimulatedDatabase(self.broker)
        system.replace({connect: {"connect": lambda *_, **__: self.broker}})
        extensions = Extensions(CATALOG, integrations=runtime.current().extensions.integrations)
        runtime.start(runtime.Runtime(Configuration(), Registry(load_configured), extensions, time.time))
        runtime.current().configuration.use_database(self.database)

    def start(self, node: str, module: str, *arguments: str, **environment: str) -> Process:
        """Starts ``python -m MODULE ARGUMENTS``. ``node`` names it in the log, and for faults of the network."""
        return programs.start(node, module, *arguments, **environment, **{NODE: node})


def simulate(function: Callable[[Machine], T], seed: int = 0, seconds: float = VIRTUAL_SECONDS) -> T:
    """Calls ``function`` on a new machine, in a fork of this process, and returns its result.

    The result must be picklable. Raises SimulationError if the function fails or exceeds ``seconds`` of virtual
    time.
    """
    _preload()
    read_fd, write_fd = os.pipe()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # the child needs no other thread
        pid = os.fork()
    if pid == 0:
        _run_in_child(function, seed, seconds, write_fd)
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        pickled_outcome = pipe.read()
    _, status = os.waitpid(pid, 0)
    if not pickled_outcome:
        raise SimulationError(f"the simulation with seed {seed} has died with the wait status {status}")
    result, error = pickle.loads(pickled_outcome)
    if error:
        raise SimulationError(f"with seed {seed}:\n{error}")
    return result


@cache
def _preload() -> None:
    for name in PRELOADED:
        if importlib.util.find_spec(name):  # an earlier release may lack it
            importlib.import_module(name)


def _run_in_child(function: Callable[[Machine], object], seed: int, seconds: float, pipe: int) -> NoReturn:
    real_exit = os._exit  # the simulation replaces it
    results = []
    kernel = Kernel(seed)
    try:
        gc.disable()  # a collection would run destructors at moments that the seed does not decide
        faulthandler.dump_traceback_later(REAL_SECONDS, exit=True, file=sys.__stderr__)
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(
            resource.RLIMIT_NOFILE, (min(10_000, hard_limit % 2**63), hard_limit)
        )  # for the scoreboards
        first_process = Process(
            kernel, "machine", lambda: results.append(function(Machine())), None, {"POSTROOM_BROKER": URL}
        )
        system.install(kernel, seed)
        try:
            kernel.run(first_process, seconds)
            error = "" if results else "the machine's first process has exited"
        except BaseException:  # noqa: BLE001 - the parent raises it
            error = "\n".join([*kernel.lines[-SHOWN_LINES:], traceback.format_exc()])
        with os.fdopen(pipe, "wb") as file:
            pickle.dump((results[0] if results else None, error), file)
    except BaseException:  # noqa: BLE001 - this process must never return into its parent's code
        traceback.print_exc(file=sys.__stderr__)
    finally:
        real_exit(0)
