"""Reads what processes use. The functions return None, and the meters count nothing, if the process has ended or the
system has no ``/proc``."""

import mmap
import os
import time
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from msgspec import Struct

from .process_tree import read_file, read_stat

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
_STATE: Final = 0
_FLAGS: Final = 6
_MINOR_FAULTS: Final = 7
_USER_TIME: Final = 11
_SYSTEM_TIME: Final = 12
_CHILD_USER_TIME: Final = 13
_CHILD_SYSTEM_TIME: Final = 14

# Indexes of the fields in a ``statm`` file.
_TOTAL_PAGES: Final = 0
_RESIDENT_PAGES: Final = 1
_SHARED_PAGES: Final = 2

_KIB: Final = 1024
_NANOSECONDS_PER_SECOND: Final = 1e9


def resident(pid: int) -> int | None:
    """Returns the resident size of a process in bytes."""
    fields = read_file(f"/proc/{pid}/statm").split()
    if not fields:
        return None
    return int(fields[_RESIDENT_PAGES]) * mmap.PAGESIZE


def start_time(pid: int) -> float | None:
    """Returns when the process was started, in seconds since the epoch, or None if the system does not tell."""
    try:
        ticks = int(read_stat(pid, pid)[19])
        age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    except OSError, IndexError, AttributeError:
        return None
    return time.time() - age


def peak_resident(pid: int | Literal["self"]) -> int | None:
    """Returns the largest resident size that a process has had, in bytes."""
    _, _, after_label = read_file(f"/proc/{pid}/status").partition(b"VmHWM:")
    fields = after_label.split(maxsplit=1)
    if not fields:
        return None
    return int(fields[0]) * _KIB


class ProcessTimes(NamedTuple):
    """The CPU seconds of all threads of a process, and of the children that it has waited for."""

    own: float
    children: float


def process_times(pid: int) -> ProcessTimes | None:
    fields = read_stat(pid)
    if not fields:
        return None
    own_ticks = int(fields[_USER_TIME]) + int(fields[_SYSTEM_TIME])
    child_ticks = int(fields[_CHILD_USER_TIME]) + int(fields[_CHILD_SYSTEM_TIME])
    ticks_per_second = os.sysconf("SC_CLK_TCK")
    return ProcessTimes(own_ticks / ticks_per_second, child_ticks / ticks_per_second)


class ThreadTimes(NamedTuple):
    """The scheduler's statistics for a thread.

    Attributes:
        ran: The seconds for which it has run.
        waited: The seconds for which it has waited for a core, or 0 if the system does not record them.
        turns: How often it was given a core, or 0 if the system does not record that.
    """

    ran: float
    waited: float = 0.0
    turns: int = 0


def thread_times(pid: int, thread: int) -> ThreadTimes | None:
    """Returns the scheduler's statistics for the thread with this native id."""
    fields = read_file(f"/proc/{pid}/task/{thread}/schedstat").split()
    if fields:
        run_time, wait_time, turns = map(int, fields[:3])
        if run_time:
            return ThreadTimes(run_time / _NANOSECONDS_PER_SECOND, wait_time / _NANOSECONDS_PER_SECOND, turns)
    fields = read_stat(pid, thread)  # Some sandboxes have only this file.
    if not fields:
        return None
    clock_ticks = int(fields[_USER_TIME]) + int(fields[_SYSTEM_TIME])
    return ThreadTimes(clock_ticks / os.sysconf("SC_CLK_TCK"))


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
        if anonymous is None:
            return 0
        return max(0, self.size + anonymous - self.anonymous)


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
        children = _children(self._pid, thread)
        if not children:
            return 0.0, 0
        previous = previous or _Descendants(now)
        current = self._descendants[thread] = _Descendants(now)
        cores = 0.0
        memory = 0
        for pid, threads in _walk(children):
            for child_thread in threads:
                sample = _sample_thread(pid, child_thread)
                if sample is not None:
                    current.threads[child_thread] = sample
                    cores += _core_demand(previous.threads.get(child_thread), sample, interval)
            memory += self._measure_memory(pid, previous, current)
        return cores, memory

    def _prune(self, now: float) -> None:
        if now - self._pruned_at >= FORGET_AFTER:
            self._descendants = {
                thread: samples
                for thread, samples in self._descendants.items()
                if samples.measured_at > now - FORGET_AFTER
            }
            self._pruned_at = now

    def _measure_memory(self, pid: int, previous: _Descendants, current: _Descendants) -> int:
        """Returns the bytes that a process uses. For a fork, these are the pages that it no longer shares."""
        fields = read_stat(pid, pid)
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
        self._next_listing_at = 0.0
        self._next_survey_at = 0.0

    def measure(self, pid: int) -> int:
        """Returns the bytes that the process and its descendants use."""
        now = time.monotonic()
        if pid not in self._samples or now >= self._next_survey_at:
            self._survey(pid)
        elif now >= self._next_listing_at:
            self._add_new_processes(pid)
        return sum(sample.estimate(member) for member, sample in self._samples.items())

    def _survey(self, pid: int) -> None:
        """Samples all processes together, because the share of each in a page depends on the others."""
        start_cpu_time = time.thread_time()
        self._samples = {member: _sample_proportional_memory(member) for member in self._list_processes(pid)}
        self._next_survey_at = _next_reading_time(start_cpu_time)

    def _add_new_processes(self, pid: int) -> None:
        """Samples the private pages of new processes. What they share with their parents is already counted."""
        self._samples = {
            member: self._samples.get(member) or _sample_private_memory(member)
            for member in self._list_processes(pid)
        }

    def _list_processes(self, pid: int) -> list[int]:
        start_cpu_time = time.thread_time()
        members = [pid]
        for member, _ in _walk([pid]):
            if member == pid:
                continue
            fields = read_stat(member, member)
            if fields and not _has_only_parents_memory(fields):
                members.append(member)
        self._next_listing_at = _next_reading_time(start_cpu_time)
        return members


def _walk(pids: list[int]) -> Iterator[tuple[int, list[int]]]:
    """Yields each of these processes and of their descendants, with the ids of its threads."""
    pending_pids = set(pids)
    seen_pids = set()
    while pending_pids:
        pid = pending_pids.pop()
        seen_pids.add(pid)
        try:
            threads = [int(name) for name in os.listdir(f"/proc/{pid}/task")]  # noqa: PTH208 - a Path is slower
        except OSError:
            continue
        yield pid, threads
        for thread in threads:
            pending_pids.update(child for child in _children(pid, thread) if child not in seen_pids)


def _children(pid: int, thread: int) -> list[int]:
    return [int(word) for word in read_file(f"/proc/{pid}/task/{thread}/children").split()]


def _sample_thread(pid: int, thread: int) -> _ThreadSample | None:
    times = thread_times(pid, thread)
    fields = read_stat(pid, thread)
    if times is None or not fields:
        return None
    return _ThreadSample(times.ran, times.waited, is_runnable=fields[_STATE] == b"R")


def _core_demand(previous: _ThreadSample | None, current: _ThreadSample, interval: float) -> float:
    """Returns the share of the interval in which a thread has wanted a core.

    A new thread stands for those that have begun and ended unseen, so its present state counts for the whole
    interval. The time spent waiting for a core counts only if the thread still wants one: on a busy machine, a
    thread that mostly sleeps also waits each time it wakes up."""
    if previous is None or interval <= 0:
        is_computing = current.is_runnable and current.ran > STARTUP_CPU
        return 1.0 if is_computing else 0.0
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
    start_cpu_time = time.thread_time()
    sizes = _page_totals(pid)
    anonymous_size = _anonymous_memory(pid) or 0
    return _MemorySample(
        sizes.get(b"Private_Dirty:", anonymous_size), anonymous_size, _next_reading_time(start_cpu_time)
    )


def _sample_proportional_memory(pid: int) -> _MemorySample:
    sizes = _page_totals(pid)
    anonymous_size = _anonymous_memory(pid) or 0
    resident_size = sizes.get(b"Pss:", anonymous_size) - sizes.get(b"Pss_File:", 0)
    return _MemorySample(resident_size + sizes.get(b"SwapPss:", 0), anonymous_size)


def _next_reading_time(start_cpu_time: float) -> float:
    """Returns the monotonic time at which to repeat a reading that began at this CPU time of the thread."""
    return time.monotonic() + COST_FACTOR * (time.thread_time() - start_cpu_time)


def _page_totals(pid: int) -> dict[bytes, int]:
    """Returns the fields of ``smaps_rollup`` in bytes. There are none for a process of another user."""
    lines = read_file(f"/proc/{pid}/smaps_rollup").splitlines()[1:]
    sizes = {}
    for line in lines:
        name, kibibytes, *_ = line.split()
        sizes[name] = int(kibibytes) * _KIB
    return sizes


def _anonymous_memory(pid: int) -> int | None:
    """Returns the resident bytes of a process that belong to no file, or None if it has ended."""
    fields = read_file(f"/proc/{pid}/statm").split()
    if not fields or not int(fields[_TOTAL_PAGES]):  # A zombie has no size.
        return None
    return (int(fields[_RESIDENT_PAGES]) - int(fields[_SHARED_PAGES])) * mmap.PAGESIZE
