"""Restarts programs that exit, and stops all of them at shutdown, the workers first."""

import asyncio
import contextlib
import os
import random
import signal
import subprocess
import time
from typing import Final

from msgspec import Struct

from postroom.base.formatting import describe_duration
from postroom.base.policy.blame import signal_name
from postroom.base.policy.retry import HEALTHY_AFTER, restart_delay
from postroom.base.system.child_processes import ignores_sighup
from postroom.base.text.shell import shell_command

from .orphan_guard import guard
from .output import MAX_LINE_LENGTH, ProgramOutput

KILL_AFTER: Final = 5.0  # seconds after the grace, in which a consumer closes its connection
EXIT_CHECK_INTERVAL: Final = 0.5  # seconds
CRASH_LOOP: Final = 5  # this many early exits in a row are reported as a crash loop


class Program(Struct, frozen=True):
    """A program to supervise. ``reloads`` is true if it reloads its code on SIGHUP. If ``stops_first`` is true, the
    other programs keep running at shutdown until it has exited, because its work may need them."""

    name: str
    command: list[str]
    reloads: bool = False
    stops_first: bool = False


class Supervisor:
    """Keeps programs running. A program is killed ``grace`` plus ``KILL_AFTER`` seconds after its SIGTERM."""

    def __init__(self, programs: list[Program], grace: float, output: ProgramOutput) -> None:
        self._programs = programs
        self._grace = grace
        self._output = output
        self._running: dict[str, asyncio.subprocess.Process] = {}
        self._starting = asyncio.Lock()  # held while a new process is not in ``_running`` yet
        self._stopping = False
        self._terminated: set[str] = set()  # the programs that have got their SIGTERM
        self._wake_up = asyncio.Event()  # ends the backoff before a restart

    async def run(self) -> None:
        """Runs all programs until a signal stops them."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._ask_to_stop)
        if ignores_sighup():  # Under nohup, the programs must outlive the terminal.
            loop.add_signal_handler(signal.SIGHUP, self._reload_on_sighup)
        else:
            loop.add_signal_handler(signal.SIGHUP, self._ask_to_stop)
        loop.add_signal_handler(signal.SIGQUIT, self._stop_at_once)
        reaping = asyncio.ensure_future(self._reap_orphans())
        await asyncio.gather(*(self._keep_running(program) for program in self._programs))
        reaping.cancel()

    def reload(self) -> None:
        """Sends SIGHUP to the programs that can reload, and starts those that are waiting for a restart."""
        for program in self._programs:
            process = self._running.get(program.name)
            if program.reloads and process is not None:
                process.send_signal(signal.SIGHUP)
        self._wake_up.set()
        self._wake_up.clear()

    def _reload_on_sighup(self) -> None:
        for program in self._programs:
            if not program.reloads:
                self._output.line(program.name, b"keeps its code after SIGHUP: restart postroom run to load new code")
        self.reload()

    def _ask_to_stop(self) -> None:
        if self._stopping:
            self._stop_at_once()
        self._stopping = True
        self._wake_up.set()
        self._terminate_next()

    def _terminate_next(self) -> None:
        """Sends SIGTERM to the programs that stop first, or to the others if none of those is running."""
        running = [program for program in self._programs if program.name in self._running]
        first = [program for program in running if program.stops_first]
        for program in first or running:
            if program.name in self._terminated:
                continue
            self._terminated.add(program.name)
            with contextlib.suppress(ProcessLookupError):
                self._running[program.name].terminate()
            asyncio.get_running_loop().call_later(self._grace + KILL_AFTER, self._kill, program)

    def _kill(self, program: Program) -> None:
        if process := self._running.get(program.name):
            _kill_group(process.pid)

    def _stop_at_once(self) -> None:
        self._stopping = True
        self._wake_up.set()
        for process in self._running.values():
            _kill_group(process.pid)

    async def _reap_orphans(self) -> None:
        """The first process of a container inherits all orphans, which stay zombies until it waits for them. The
        programs themselves are left to asyncio, which needs their exit status."""
        while os.getpid() == 1:
            await asyncio.sleep(EXIT_CHECK_INTERVAL)
            async with self._starting:
                programs = {process.pid for process in self._running.values()}
                while (pid := _ended_child()) and pid not in programs:
                    os.waitpid(pid, 0)

    async def _keep_running(self, program: Program) -> None:
        failures = 0
        while not self._stopping:
            started = time.monotonic()
            ending = await self._run_once(program)
            if self._stopping:
                self._terminate_next()
                return
            run_time = time.monotonic() - started
            failures = failures + 1 if run_time < HEALTHY_AFTER else 1
            delay = restart_delay(failures - 1, random.random())
            text = f"{ending} after {describe_duration(run_time)}. It is started again in {describe_duration(delay)}"
            if failures % CRASH_LOOP == 0:
                text += (
                    f"\nIt has ended within {describe_duration(HEALTHY_AFTER)} in {failures} attempts in a row. Its "
                    f"output above says why. Its command is {shell_command(t'{list(program.command)}')}"
                )
            for line in text.splitlines():
                self._output.line(program.name, line.encode())
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wake_up.wait(), delay)

    async def _run_once(self, program: Program) -> str:
        """Runs a program in a process group of its own and forwards its output. When it exits, kills the rest of the
        group. Returns a phrase that says how it ended, or why it could not start."""
        try:
            async with self._starting:
                process = await asyncio.create_subprocess_exec(
                    *program.command,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    env={**os.environ, "PYTHONUNBUFFERED": "1"},
                    start_new_session=True,
                    limit=MAX_LINE_LENGTH,
                )
        except OSError as error:
            return f"cannot be started ({error})"
        guard_process = guard(process.pid, self._grace + KILL_AFTER)
        self._running[program.name] = process
        if self._stopping:  # the shutdown began while it was starting, so it has done no work yet
            _kill_group(process.pid)
        forwarder = asyncio.ensure_future(self._forward_output(program, process))
        exited = asyncio.ensure_future(process.wait())
        while process.returncode is None:  # wait() also waits for the pipe, which a child may keep open
            await asyncio.wait([exited], timeout=EXIT_CHECK_INTERVAL)
        exited.cancel()
        _kill_group(process.pid)  # processes that it left
        guard_process.communicate(b"\n")
        del self._running[program.name]
        await asyncio.wait([forwarder], timeout=1.0)  # a process that left the group may keep the pipe open
        forwarder.cancel()
        status = process.returncode or 0
        return f"ended with status {status}" if status >= 0 else f"was killed by {signal_name(-status)}"

    async def _forward_output(self, program: Program, process: asyncio.subprocess.Process) -> None:
        reader = process.stdout
        assert reader is not None
        while True:
            try:
                line = await reader.readuntil(b"\n")
            except asyncio.LimitOverrunError as error:
                line = await reader.readexactly(error.consumed)
            except asyncio.IncompleteReadError as error:
                if error.partial:
                    self._output.line(program.name, error.partial.rstrip(b"\r\n"))
                return
            self._output.line(program.name, line.rstrip(b"\r\n"))


def _ended_child() -> int | None:
    """Returns the id of a child process that has ended, without reaping it."""
    try:
        ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return None
    return None if ended is None else ended.si_pid


def _kill_group(pid: int) -> None:
    # macOS answers EPERM if the last process of the group is not reaped yet.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
