"""Finds and ends the processes that a thread has started. Without Linux's ``/proc``, it finds none."""

import os
import signal
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from .threads import sleep

POLL_INTERVAL: Final = 0.01

# These are indexes of the fields that follow the name in /proc/PID/stat.
_STATE: Final = 0
_GROUP: Final = 2
_STARTED: Final = 19

_ZOMBIE: Final = b"Z"
_READ_SIZE: Final = 4096


class Process(NamedTuple):
    """A process. ``started`` is in clock ticks, and tells it from a later process with the same id."""

    pid: int
    started: int

    def is_running(self) -> bool:
        fields = read_stat(self.pid)
        return bool(fields) and int(fields[_STARTED]) == self.started and fields[_STATE] != _ZOMBIE

    def is_in_our_group(self) -> bool:
        fields = read_stat(self.pid)
        return bool(fields) and int(fields[_GROUP]) == os.getpgrp()

    def open_files(self) -> set[str]:
        """Returns the targets of its descriptors, such as ``pipe:[4711]``."""
        folder = f"/proc/{self.pid}/fd"
        files = set()
        for name in _list_folder(folder):
            with suppress(OSError):
                files.add(os.readlink(f"{folder}/{name}"))  # noqa: PTH115
        return files


def is_visible() -> bool:
    """Returns whether the system shows the threads of this process."""
    return bool(_list_folder("/proc/self/task"))


def pid_namespace() -> str:
    """Returns a name that two processes share only if they see the same process ids, or "" without ``/proc``. A
    host's name does not say that, because containers may share it."""
    boot_id = read_file("/proc/sys/kernel/random/boot_id").decode().strip()
    try:
        return boot_id and f"{boot_id} {Path('/proc/self/ns/pid').readlink()}"
    except OSError:
        return ""


def tick_at(moment: float) -> int:
    """Converts a monotonic time to the clock of ``Process.started``."""
    since_boot = moment - time.monotonic() + time.clock_gettime(time.CLOCK_BOOTTIME)
    return int(since_boot * os.sysconf("SC_CLK_TCK"))


def children_of_thread(thread: int) -> list[Process]:
    """Returns the children of the thread with this native id, including those that have yet to be waited for."""
    return _children(f"/proc/self/task/{thread}")


def with_descendants(processes: Iterable[Process]) -> set[Process]:
    """Returns those of the processes that are running, and all running processes below them."""
    tree: set[Process] = set()
    stack = list(processes)
    while stack:
        process = stack.pop()
        if process not in tree and process.is_running():
            tree.add(process)
            task_folder = f"/proc/{process.pid}/task"
            for task in _list_folder(task_folder):
                stack += _children(f"{task_folder}/{task}")
    return tree


def descendants_of(pid: int) -> set[Process]:
    """Returns the running processes below the one with this id."""
    fields = read_stat(pid)
    if not fields:
        return set()
    process = Process(pid, started=int(fields[_STARTED]))
    return with_descendants([process]) - {process}


def kill_descendants(pid: int) -> None:
    """Sends SIGKILL to the processes below this one, except those that have left our process group."""
    send_signal(signal.SIGKILL, filter(Process.is_in_our_group, descendants_of(pid)))


def terminate(processes: Collection[Process], grace: float) -> None:
    """Sends SIGTERM to the processes and their descendants, and SIGKILL to those that are left after ``grace``
    seconds. It does not reap them, so that whoever waits for them gets their status."""
    deadline = time.monotonic() + grace
    survivors = with_descendants(processes)
    send_signal(signal.SIGTERM, survivors)
    while True:
        survivors = with_descendants(survivors)
        if not survivors or time.monotonic() >= deadline:
            break
        sleep(POLL_INTERVAL)
    send_signal(signal.SIGKILL, survivors)


def send_signal(number: int, processes: Iterable[Process]) -> None:
    # The oldest come first, because a parent could restart its child.
    for process in sorted(processes, key=lambda process: (process.started, process.pid)):
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process.pid, number)


def _children(task_folder: str) -> list[Process]:
    children = []
    for pid in map(int, read_file(f"{task_folder}/children").split()):
        fields = read_stat(pid)
        if fields:
            children.append(Process(pid, started=int(fields[_STARTED])))
    return children


def read_stat(pid: int, thread: int | None = None) -> list[bytes]:
    """Returns the fields that follow the name in the ``stat`` file of a process or of one of its threads, or nothing
    if that is gone."""
    folder = f"/proc/{pid}"
    if thread is not None:
        folder += f"/task/{thread}"
    return read_file(f"{folder}/stat").rpartition(b")")[2].split()


def read_file(path: str) -> bytes:
    """Returns the content of a file below ``/proc``, or nothing if it cannot be read."""
    content = b""
    with suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY)  # A file object is slower.
        try:
            while chunk := os.read(descriptor, _READ_SIZE):
                content += chunk
        finally:
            os.close(descriptor)
    return content


def _list_folder(folder: str) -> list[str]:
    try:
        return os.listdir(folder)  # noqa: PTH208
    except OSError:
        return []
