"""Reads what Linux knows about a process."""

import os
import time
from contextlib import suppress
from pathlib import Path


def cpu(pid: int) -> float:
    """Returns the CPU seconds that all threads of a process have used."""
    return _seconds(pid, 11)


def exact_cpu(pid: int) -> float:
    """Like ``cpu``, but to the nanosecond instead of the clock tick. Raises OSError if the process has ended."""
    return time.clock_gettime(~pid << 3 | 2)  # the id that clock_getcpuclockid(3) returns


def cpu_of_ended_children(pid: int) -> float:
    """Returns the CPU seconds of the children that a process has reaped."""
    return _seconds(pid, 13)


def tree(pid: int) -> list[int]:
    """Returns the ids of a process and of all its descendants."""
    children: list[str] = []
    with suppress(OSError):  # the process has ended
        for thread in Path(f"/proc/{pid}/task").glob("*"):
            with suppress(OSError):  # the thread has ended
                children += (thread / "children").read_text().split()
    return [pid, *(descendant for child in children for descendant in tree(int(child)))]


def connections(pids: list[int], port: int) -> int:
    """Returns the number of TCP connections that these processes have to a port."""
    descriptors = set()
    for pid in pids:
        for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
            with suppress(OSError):  # it was closed
                descriptors.add(str(descriptor.readlink()))
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return sum(fields[2].endswith(f":{port:04X}") and f"socket:[{fields[9]}]" in descriptors for fields in sockets)


def pss(pid: int) -> float:
    """Returns a process's proportional set size in MB: its private memory plus its part of the shared memory."""
    return _megabytes(pid, "smaps_rollup", "Pss:")


def pss_of_tree(pid: int) -> float:
    """Returns the proportional set size in MB of a process and all its descendants."""
    megabytes = 0.0
    for member in tree(pid):
        with suppress(OSError, RuntimeError):  # the process has ended
            megabytes += pss(member)
    return megabytes


def peak(pid: int) -> float:
    """Returns a process's peak resident set size in MB."""
    return _megabytes(pid, "status", "VmHWM:")


def _seconds(pid: int, field: int) -> float:
    """Returns the sum of a user time and the system time that follows it."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[field]) + int(fields[field + 1])) / os.sysconf("SC_CLK_TCK")


def _megabytes(pid: int, file: str, name: str) -> float:
    for line in Path(f"/proc/{pid}/{file}").read_text().splitlines():
        if line.startswith(name):
            return int(line.split()[1]) / 1024
    raise RuntimeError(f"no {name} of {pid}")
