"""Runs a function on a new simulated machine."""

import faulthandler
import gc
import importlib.util
import os
import pickle
import resource
import select
import signal
import sqlite3
import sys
import time
import traceback
import warnings
from collections.abc import Callable
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import NoReturn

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

VIRTUAL_SECONDS = 3600.0
REAL_SECONDS = 240.0
"""The real-time limit of a simulation. If a thread spins or blocks for real, it prints a traceback and fails."""
FORK_TIMEOUTS = (0.5, 0.5, 1, 1, 2, 4, 8, 16, 32)
"""The seconds that each fork gets to show that it can use SQLite. They grow, in case the machine is only busy."""
READY = b"."
SHOWN_LINES = 40
PRELOADED = (
    *("postroom.cli.main", "postroom.cli.process_queue", "postroom.cli.log", "postroom.cli.input"),
    "postroom.cli.worker",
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
        runtime.start_runtime(runtime.Runtime(Configuration(), Registry(load_configured), extensions, time.time))
        runtime.current().configuration.use_database(self.database)

    def start(self, node: str, module: str, *arguments: str, **environment: str) -> Process:
        """Starts ``python -m MODULE ARGUMENTS``. ``node`` names it in the log, and for faults of the network."""
        return programs.start(node, module, *arguments, **environment, **{NODE: node})


def simulate[T](function: Callable[[Machine], T], seed: int = 0, seconds: float = VIRTUAL_SECONDS) -> T:
    """Calls ``function`` on a new machine, in a fork of this process, and returns its result.

    The result must be picklable. Raises SimulationError if the function fails or exceeds ``seconds`` of virtual
    time.
    """
    _preload()
    pid, read_fd = _start_child(function, seed, seconds)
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


def _start_child(function: Callable[[Machine], object], seed: int, seconds: float) -> tuple[int, int]:
    """Forks the process of a simulation, and returns its pid and the pipe for its outcome.

    SQLite has global mutexes. If another thread holds one during the fork, it stays locked in the child for ever. No
    caller can rule that out, because a garbage collection closes connections on any thread. So a child first shows
    that it can take these mutexes, and is otherwise replaced.
    """
    for timeout in FORK_TIMEOUTS:
        read_fd, write_fd = os.pipe()
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # the child needs no other thread
            pid = os.fork()
        if pid == 0:
            _run_in_child(function, seed, seconds, write_fd)
        os.close(write_fd)
        poll = select.poll()
        poll.register(read_fd, select.POLLIN)
        if poll.poll(1000 * timeout):
            os.read(read_fd, len(READY))
            return pid, read_fd
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        os.close(read_fd)
    raise SimulationError(f"none of {len(FORK_TIMEOUTS)} forks for the simulation with seed {seed} could use SQLite")


def _take_mutexes_of_sqlite() -> None:
    """Uses SQLite's memory, page cache, random numbers and list of open files, each of which has a mutex."""
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE numbers AS SELECT random()")
    sqlite3.connect(f"{Path(__file__).as_uri()}?mode=ro", uri=True).close()  # any file will do


def _run_in_child(function: Callable[[Machine], object], seed: int, seconds: float, pipe: int) -> NoReturn:
    real_exit = os._exit  # the simulation replaces it
    results = []
    kernel = Kernel(seed)
    try:
        gc.disable()  # a collection would run destructors at moments that the seed does not decide
        _take_mutexes_of_sqlite()
        os.write(pipe, READY)
        faulthandler.dump_traceback_later(REAL_SECONDS, exit=True, file=sys.__stderr__)
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(
            resource.RLIMIT_NOFILE, (min(10_000, hard_limit % 2**63), hard_limit)
        )  # for the scoreboards
        environment = {"POSTROOM_BROKER": URL, "POSTROOM_TEST_ALLOWED_BROKER": "*"}
        first_process = Process(kernel, "machine", lambda: results.append(function(Machine())), None, environment)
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
