"""The virtual clock, and the processes and threads that run on it. Each thread is a greenlet."""

from __future__ import annotations

import asyncio
import heapq
import io
import itertools
import math
import signal
import sys
import threading
import zlib
from collections import deque
from collections.abc import Callable
from contextvars import Context
from random import Random
from typing import Any, NoReturn

from greenlet import getcurrent, greenlet

BOOT = 1000.0
"""The monotonic time at which a machine starts."""
FIRST_PID = 5_000_000
"""Above Linux's highest process id, so that ``/proc`` has no entry for a simulated process."""
LATENCY = 0.0002
"""The longest scheduling delay of a runnable thread, in seconds."""
CATCH_SECONDS = 0.002
"""Seconds for which ``catch`` holds a thread."""
TIME_SLICE = 0.01
IGNORED_BY_DEFAULT = (signal.SIGCHLD, signal.SIGURG)


class DeadlockError(Exception):
    """Every thread waits, and none has a timeout."""


class Waiters:
    """The threads that wait for one condition."""

    def __init__(self) -> None:
        self.threads: list[Thread] = []

    def wake(self) -> None:
        threads, self.threads = self.threads, []
        for thread in threads:
            thread.wake()


class Thread(greenlet):
    """A simulated thread that runs ``function``.

    ``handle`` is the object that ``threading.current_thread`` returns. If ``error`` is set, the thread raises it
    at the end of its current wait.
    """

    def __init__(
        self, process: Process, function: Callable[[], object], handle: threading.Thread | None = None
    ) -> None:
        super().__init__(parent=process.kernel.hub)
        self.process = process
        self.kernel = process.kernel
        self.ident = next(self.kernel.idents)
        self.handle = handle or threading.Thread(daemon=True)
        self.handle._ident = self.ident
        self.handle.simulated = self
        self.error: type[BaseException] | None = None
        self.turn = 0  # the scheduler ignores entries of earlier turns
        self.has_ended = False
        self.cpu_seconds = 0.0
        self.gil_wait_seconds = 0.0
        self.join_waiters = Waiters()
        self.gr_context = Context()
        self._function = function
        self.kernel.threads[self.ident] = self  # also keeps a killed thread from being unwound by its destructor
        self.wake()

    def run(self) -> None:
        """Runs the function. Any exception but SystemExit propagates to the scheduler and ends the simulation."""
        status = 0
        try:
            self._function()
        except SystemExit as error:
            status = error.code if isinstance(error.code, int) else int(error.code is not None)
        self.has_ended = True
        self.join_waiters.wake()
        if self is self.process.main:
            self.process.exit(status)

    def wake(self, delay: float = 0.0) -> None:
        kernel = self.kernel
        due_at = kernel.now + delay + kernel.chance.random() * LATENCY
        heapq.heappush(kernel.run_queue, (due_at, next(kernel.sequence_numbers), self, self.turn))

    def wait(self, condition: Callable[[], object], waiters: Waiters | None, seconds: float | None = None) -> bool:
        """Suspends this thread until ``condition()`` is true. Returns False if ``seconds`` pass first.

        The condition is checked whenever ``waiters`` are woken. A main thread runs signal handlers while it waits.
        """
        kernel, process = self.kernel, self.process
        deadline = math.inf if seconds is None else kernel.now + seconds
        while True:
            while process.signals and self is process.main:
                process.signals.popleft()()
            result = bool(condition())
            if result or kernel.now >= deadline:
                break
            if waiters is not None:
                waiters.threads.append(self)
            if seconds is not None:
                self.wake(deadline - kernel.now)
            self.suspend()
            if waiters is not None and self in waiters.threads:
                waiters.threads.remove(self)
        if self.error is not None:
            error, self.error = self.error, None
            raise error
        return result

    def sleep(self, seconds: float) -> None:
        """Always lets other threads run, even after decades of virtual time, when the clock has become coarse."""
        self.wait(lambda: False, None, max(seconds, 1e-7, math.ulp(self.kernel.now)))

    def compute(self, seconds: float) -> None:
        """Uses ``seconds`` of CPU time. The threads of a process take turns, as under the GIL."""
        while seconds > 0:
            slice_seconds = min(seconds, TIME_SLICE)
            self.process.busy_until = max(self.process.busy_until, self.kernel.now) + slice_seconds
            self.gil_wait_seconds += self.process.busy_until - self.kernel.now - slice_seconds
            self.sleep(self.process.busy_until - self.kernel.now)
            self.cpu_seconds += slice_seconds
            seconds -= slice_seconds

    def suspend(self) -> None:
        """Switches to the scheduler.

        asyncio stores the running loop and task per native thread, which all greenlets share. So they are unset
        until this thread resumes.
        """
        loop = asyncio._get_running_loop()
        hooks = sys.get_asyncgen_hooks()
        if loop is None:
            self.kernel.hub.switch()
            return
        if (task := asyncio.current_task(loop)) is not None:
            asyncio._leave_task(loop, task)
        asyncio._set_running_loop(None)
        self.kernel.hub.switch()
        asyncio._set_running_loop(loop)
        sys.set_asyncgen_hooks(*hooks)
        if task is not None:
            asyncio._enter_task(loop, task)

    def step(self, name: str) -> None:
        """Marks a point at which the process does I/O. Other threads may run first, and a fault may be injected."""
        kernel = self.kernel
        kernel.digest = zlib.crc32(f"{kernel.now} {self.ident} {name}".encode(), kernel.digest)
        triggered_traps = [trap for trap in kernel.traps if trap(self.process, name)]
        self.sleep(CATCH_SECONDS if triggered_traps else 0.0)


class Process:
    """A simulated process that runs ``main``.

    ``status`` is None while it runs, and negative if a signal has killed it. The callbacks in ``on_exit`` release
    its resources, as the operating system would.
    """

    def __init__(
        self,
        kernel: Kernel,
        name: str,
        main: Callable[[], object],
        parent: Process | None,
        environment: dict[str, str],
    ) -> None:
        self.kernel = kernel
        self.name = name
        self.pid = next(kernel.pids)
        self.parent = parent
        self.environment = environment
        self.status: int | None = None
        self.memory = 50_000_000
        self.busy_until = 0.0  # when the threads that compute have had their turns
        self.dies_with_parent = False
        self.handlers: dict[int, Any] = {}
        self.signals: deque[Callable[[], object]] = deque()
        self.children: list[Process] = []  # until they are reaped
        self.on_exit: list[Callable[[], object]] = []
        self.exit_waiters = Waiters()
        self.stopped_threads: list[Thread] | None = None  # after SIGSTOP, the threads that are runnable
        self.stdout = self.stderr = _Output(self)
        kernel.processes[self.pid] = self
        if parent is not None:
            parent.children.append(self)
        self.main = Thread(self, main)
        self.main.handle.name = "MainThread"

    def __str__(self) -> str:
        return f"{self.name} {self.pid}"

    def signal(self, number: int) -> None:
        handler = self.handlers.get(number, signal.SIG_DFL)
        if self.status is not None:
            return
        if number == signal.SIGSTOP:
            self.stopped_threads = self.stopped_threads or []
        elif number == signal.SIGCONT:
            threads, self.stopped_threads = self.stopped_threads or [], None
            for thread in threads:
                thread.wake()
        elif callable(handler):
            self.signals.append(lambda: handler(number, None))
            self.main.wake()
        elif handler is signal.SIG_DFL and number not in IGNORED_BY_DEFAULT:
            self.exit(-number)

    def exit(self, status: int) -> None:
        """Ends the process. None of its threads runs again, so no ``finally`` does."""
        if self.status is not None:
            return
        self.status = status
        self.kernel.log(self, f"has ended with status {status}")
        for clean_up in self.on_exit:
            clean_up()
        self.exit_waiters.wake()
        if self.parent is not None:
            self.parent.signal(signal.SIGCHLD)
        for child in self.children:
            if child.dies_with_parent:
                child.exit(-signal.SIGKILL)

    def wait(self, seconds: float | None = None) -> int | None:
        """Waits until the process has ended. Returns its status, or None after ``seconds``."""
        current().wait(lambda: self.status is not None, self.exit_waiters, seconds)
        return self.status


class Kernel:
    """Runs one thread at a time, and advances the clock to the next thread that is due.

    ``digest`` is a checksum of all steps and their times. ``output`` holds the output of all processes. ``lines``
    is the machine's log, which adds timestamps and events such as exits.
    """

    def __init__(self, seed: int) -> None:
        self.now = BOOT
        self.cores = 2
        self.open_files = 100_000
        self.memory = 16_000_000_000
        self.chance = Random(f"{seed} kernel")
        self.hub = getcurrent()
        self.run_queue: list[tuple[float, int, Thread, int]] = []
        self.sequence_numbers = itertools.count()
        self.idents = itertools.count(1)
        self.pids = itertools.count(FIRST_PID)
        self.threads: dict[int, Thread] = {}
        self.processes: dict[int, Process] = {}
        self.traps: list[Callable[[Process, str], bool]] = []
        self.digest = 0
        self.lines: list[str] = []
        self.output: list[tuple[Process, str]] = []

    def run(self, first_process: Process, seconds: float) -> None:
        """Runs until ``first_process`` has exited. Raises TimeoutError after ``seconds`` of virtual time."""
        run_queue = self.run_queue
        streams = (sys.stdout, sys.stderr)
        try:
            while first_process.status is None:
                if not run_queue:
                    raise DeadlockError
                due_at, _, thread, turn = heapq.heappop(run_queue)
                process = thread.process
                if turn != thread.turn or process.status is not None:
                    continue
                self.now = max(self.now, due_at)
                if self.now > BOOT + seconds:
                    raise TimeoutError(f"the simulation has not ended after {seconds:g} virtual seconds")
                thread.turn += 1
                if process.stopped_threads is not None:
                    process.stopped_threads.append(thread)
                elif not thread.has_ended:
                    sys.stdout, sys.stderr = process.stdout, process.stderr
                    thread.switch()
                    process.stdout, process.stderr = sys.stdout, sys.stderr
        finally:
            sys.stdout, sys.stderr = streams

    def resident(self, pid: int) -> int | None:
        return self.processes[pid].memory if pid in self.processes else None

    def available_memory(self, *, limit: int | None = None) -> int:
        used_bytes = sum(process.memory for process in self.processes.values() if process.status is None)
        return (self.memory if limit is None else limit) - used_bytes

    def catch(self, predicate: Callable[[Process, str], bool], seconds: float) -> Process | None:
        """Waits until a process reaches a step for which ``predicate(process, step)`` is true.

        Returns the process, which is paused briefly before that step, or None if ``seconds`` pass first.
        """
        caught_processes: list[Process] = []
        waiters = Waiters()

        def trap(process: Process, step: str) -> bool:
            if caught_processes or not predicate(process, step):
                return False
            caught_processes.append(process)
            waiters.wake()
            return True

        self.traps.append(trap)
        current().wait(lambda: caught_processes, waiters, seconds)
        self.traps.remove(trap)
        return caught_processes[0] if caught_processes else None

    def call_later(self, seconds: float, function: Callable[[], object]) -> None:
        """Calls ``function`` after ``seconds``, in the machine's first process, which no fault affects."""

        def sleep_and_call() -> None:
            current().sleep(seconds)
            function()

        Thread(self.processes[FIRST_PID], sleep_and_call)

    def write(self, process: Process, text: str) -> None:
        self.output.append((process, text))
        self.log(process, text)

    def log(self, process: Process, text: str) -> None:
        self.lines.append(f"{self.now - BOOT:8.3f} {process}: {text}")


class _Output(io.TextIOBase):
    """The stdout and stderr of a process."""

    def __init__(self, process: Process) -> None:
        self._process = process

    def write(self, text: str) -> int:
        if text.strip():
            self._process.kernel.write(self._process, text.rstrip())
        return len(text)


current: Callable[[], Thread] = getcurrent
"""Returns the simulated thread that is running."""


def exit_process(status: int) -> NoReturn:
    """Ends the calling process, as ``os._exit`` does."""
    current().process.exit(status)
    current().suspend()
    raise AssertionError("a thread of an ended process has run")
