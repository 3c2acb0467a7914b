"""Reads what processes use. The functions return None, and the meters count nothing, if the process has ended or the
system has no ``/proc``."""

import mmap
import os
import time
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec import Struct

COST_FACTOR: Final = 300
"""An expensive reading is repeated only after this many times the CPU time that it took."""
STARTUP_CPU: Final = 0.002
"""Seconds of CPU time that even a program which only waits needs in order to start."""
MIN_FORK_FAULTS: Final = 64
"""A fork with fewer page faults has no memory of its own worth counting."""
FORGET_AFTER: Final = 5.0
"""Seconds after which the children of a thread that is no longer measured are forgotten."""

_FORKED_WITHOUT_EXEC: Final = 0x40  # the kernel's PF_FORKNOEXEC

# Indexes of the fields that follow the name in a ``stat`` file (https://man7.org/linux/man-pages/man5/proc.5.html).
_STATE, _FLAGS, _MINOR_FAULTS, _USER_TIME, _SYSTEM_TIME = 0, 6, 7, 11, 12


def resident(pid: int) -> int | None:
    """Returns the resident size of a process in bytes."""
    fields = _read(f"/proc/{pid}/statm").split()
    return int(fields[1]) * mmap.PAGESIZE if fields else None


def peak_resident(pid: int) -> int | None:
    """Returns the largest resident size that a process has had, in bytes."""
    fields = _read(f"/proc/{pid}/status").partition(b"VmHWM:")[2].split(maxsplit=1)
    return 1024 * int(fields[0]) if fields else None


class ThreadTimes(NamedTuple):
    """The seconds for which a thread has run and has waited for a core, and how many ``turns`` it has had on one.
    The last two are 0 if the system does not record them."""

    ran: float
    waited: float = 0.0
    turns: int = 0


def thread_times(pid: int, thread: int) -> ThreadTimes | None:
    fields = _read(f"/proc/{pid}/task/{thread}/schedstat").split()
    if fields and int(fields[0]):
        return ThreadTimes(int(fields[0]) / 1e9, int(fields[1]) / 1e9, int(fields[2]))
    if fields := _read_stat(pid, thread):  # some sandboxes have only this file
        return ThreadTimes((int(fields[_USER_TIME]) + int(fields[_SYSTEM_TIME])) / os.sysconf("SC_CLK_TCK"))
    return None


class _ThreadSample(Struct, frozen=True):
    ran: float
    waited: float
    is_runnable: bool


class _MemorySample(Struct, frozen=True):
    """An exact ``size``, which is expensive to read, with the process's ``anonymous`` memory at that time."""

    size: int
    anonymous: int
    expires_at: float = 0.0

    def estimate(self, pid: int) -> int:
        """Returns the size, corrected by what the process has allocated or freed since."""
        anonymous = _anonymous_memory(pid)
        return 0 if anonymous is None else max(0, self.size + anonymous - self.anonymous)


class _Descendants(Struct):
    """The samples of one measurement, by thread id and by process id."""

    measured_at: float
    threads: dict[int, _ThreadSample] = {}
    forks: dict[int, _MemorySample] = {}


class ChildrenMeter:
    """Measures the subprocesses that the threads of process ``pid`` have started, with their own descendants."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._descendants: dict[int, _Descendants] = {}  # by the thread that has started them
        self._pruned_at = time.monotonic()

    def measure(self, thread: int, interval: float) -> tuple[float, int]:
        """Returns how many cores the thread's descendants have wanted in the last ``interval`` seconds, and how many
        bytes they use now.

        The cores are a sample. Processes that are shorter than the interval are counted correctly only on average."""
        now = time.monotonic()
        self._prune(now)
        previous = self._descendants.pop(thread, None)
        if not (children := _children(self._pid, thread)):
            return 0.0, 0
        previous = previous or _Descendants(now)
        current = self._descendants[thread] = _Descendants(now)
        cores, memory = 0.0, 0
        for pid, threads in _walk(children):
            for each in threads:
                if (sample := _sample_thread(pid, each)) is not None:
                    current.threads[each] = sample
                    cores += _wanted_cores(previous.threads.get(each), sample, interval)
            memory += self._memory(pid, previous, current)
        return cores, memory

    def _prune(self, now: float) -> None:
        if now - self._pruned_at >= FORGET_AFTER:
            self._descendants = {
                thread: each for thread, each in self._descendants.items() if each.measured_at > now - FORGET_AFTER
            }
            self._pruned_at = now

    def _memory(self, pid: int, previous: _Descendants, current: _Descendants) -> int:
        """Returns the bytes that a process uses. For a fork, these are the pages that it no longer shares."""
        fields = _read_stat(pid, pid)
        if not fields or _has_only_parents_memory(fields):
            return 0
        if not int(fields[_FLAGS]) & _FORKED_WITHOUT_EXEC:
            return _anonymous_memory(pid) or 0
        sample = previous.forks.get(pid)
        if sample is None or sample.expires_at <= current.measured_at:
            sample = _sample_private_memory(pid)
        current.forks[pid] = sample
        return sample.estimate(pid)


class TreeMeter:
    """Measures the memory of a process and its descendants. Shared pages count once, and cached files do not count.

    The kernel needs about 10 ms to add up a gigabyte of pages, and listing the children takes a read for each thread.
    So both are repeated only as often as ``COST_FACTOR`` allows, and the growth of each process is added between."""

    def __init__(self) -> None:
        self._samples: dict[int, _MemorySample] = {}
        self._list_at = 0.0
        self._survey_at = 0.0

    def measure(self, pid: int) -> int:
        """Returns the bytes that the process and its descendants use."""
        now = time.monotonic()
        if pid not in self._samples or now >= self._survey_at:
            self._survey(pid)
        elif now >= self._list_at:
            self._add_new_processes(pid)
        return sum(sample.estimate(member) for member, sample in self._samples.items())

    def _survey(self, pid: int) -> None:
        """Samples all processes together, because the share of each in a page depends on the others."""
        started = time.thread_time()
        self._samples = {member: _sample_proportional_memory(member) for member in self._list(pid)}
        self._survey_at = _next_reading(started)

    def _add_new_processes(self, pid: int) -> None:
        """What a new process shares with its parent is already counted, so only its private pages are added."""
        self._samples = {
            member: self._samples.get(member) or _sample_private_memory(member) for member in self._list(pid)
        }

    def _list(self, pid: int) -> list[int]:
        started = time.thread_time()
        members = [pid]
        for member, _ in _walk([pid]):
            if member != pid and (fields := _read_stat(member, member)) and not _has_only_parents_memory(fields):
                members.append(member)
        self._list_at = _next_reading(started)
        return members


def _walk(pids: list[int]) -> Iterator[tuple[int, list[int]]]:
    """Yields each of these processes and of their descendants, with the ids of its threads."""
    pending, seen = set(pids), set()
    while pending:
        pid = pending.pop()
        seen.add(pid)
        try:
            threads = [int(name) for name in os.listdir(f"/proc/{pid}/task")]  # noqa: PTH208 - a Path is slower
        except OSError:
            continue
        yield pid, threads
        pending.update(child for thread in threads for child in _children(pid, thread) if child not in seen)


def _children(pid: int, thread: int) -> list[int]:
    return [int(word) for word in _read(f"/proc/{pid}/task/{thread}/children").split()]


def _sample_thread(pid: int, thread: int) -> _ThreadSample | None:
    times, fields = thread_times(pid, thread), _read_stat(pid, thread)
    if times is None or not fields:
        return None
    return _ThreadSample(times.ran, times.waited, is_runnable=fields[_STATE] == b"R")


def _wanted_cores(previous: _ThreadSample | None, current: _ThreadSample, interval: float) -> float:
    """Returns the share of the interval in which a thread has wanted a core.

    A new thread stands for those that have begun and ended unseen, so its present state counts for the whole
    interval. The time spent waiting for a core counts only if the thread still wants one: on a busy machine, a
    thread that mostly sleeps also waits each time it wakes up."""
    if previous is None or interval <= 0:
        return float(current.is_runnable and current.ran > STARTUP_CPU)
    if previous.is_runnable and current.is_runnable:
        return 1.0
    seconds = current.ran - previous.ran
    if current.is_runnable:
        seconds += current.waited - previous.waited
    return min(1.0, max(0.0, seconds / interval))


def _has_only_parents_memory(stat: list[bytes]) -> bool:
    """Returns whether a process is a fork that has hardly written to memory. That includes a child between vfork
    and exec, for which the kernel reports all of the parent's memory as private."""
    return bool(int(stat[_FLAGS]) & _FORKED_WITHOUT_EXEC) and int(stat[_MINOR_FAULTS]) < MIN_FORK_FAULTS


def _sample_private_memory(pid: int) -> _MemorySample:
    started = time.thread_time()
    sizes, anonymous = _page_totals(pid), _anonymous_memory(pid) or 0
    return _MemorySample(sizes.get(b"Private_Dirty:", anonymous), anonymous, _next_reading(started))


def _sample_proportional_memory(pid: int) -> _MemorySample:
    sizes, anonymous = _page_totals(pid), _anonymous_memory(pid) or 0
    in_memory = sizes.get(b"Pss:", anonymous) - sizes.get(b"Pss_File:", 0)
    return _MemorySample(in_memory + sizes.get(b"SwapPss:", 0), anonymous)


def _next_reading(started: float) -> float:
    """Returns the monotonic time at which to repeat a reading that began at the thread's CPU time ``started``."""
    return time.monotonic() + COST_FACTOR * (time.thread_time() - started)


def _page_totals(pid: int) -> dict[bytes, int]:
    """Returns the fields of ``smaps_rollup`` in bytes. There are none for a process of another user."""
    lines = _read(f"/proc/{pid}/smaps_rollup").splitlines()[1:]
    return {words[0]: 1024 * int(words[1]) for words in map(bytes.split, lines)}


def _anonymous_memory(pid: int) -> int | None:
    """Returns the resident bytes of a process that belong to no file, or None if it has ended."""
    fields = _read(f"/proc/{pid}/statm").split()
    if not fields or not int(fields[0]):  # a zombie has no size
        return None
    return (int(fields[1]) - int(fields[2])) * mmap.PAGESIZE


def _read_stat(pid: int, thread: int) -> list[bytes]:
    return _read(f"/proc/{pid}/task/{thread}/stat").rpartition(b")")[2].split()


def _read(path: str) -> bytes:
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except OSError:
        return b""
    try:
        return os.read(descriptor, 4096)
    except OSError:
        return b""
    finally:
        os.close(descriptor)
