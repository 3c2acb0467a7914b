"""Reads what another process uses. Each function returns None if the process has ended, or the system has no
``/proc``."""

import mmap
import os


def resident(pid: int) -> int | None:
    """Returns the resident size of a process in bytes."""
    fields = _read(f"/proc/{pid}/statm").split()
    return int(fields[1]) * mmap.PAGESIZE if fields else None


def peak_resident(pid: int) -> int | None:
    """Returns the largest resident size that a process has had, in bytes."""
    fields = _read(f"/proc/{pid}/status").partition(b"VmHWM:")[2].split(maxsplit=1)
    return 1024 * int(fields[0]) if fields else None


def thread_demand(pid: int, thread: int) -> float | None:
    """Returns the seconds for which a thread has run or waited for a core. Unlike its CPU time, that does not fall
    when other programs keep the machine busy."""
    if fields := _read(f"/proc/{pid}/task/{thread}/schedstat").split():
        return (int(fields[0]) + int(fields[1])) / 1e9
    fields = _read(f"/proc/{pid}/task/{thread}/stat").rpartition(b")")[2].split()  # some sandboxes have only this
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK") if fields else None


def has_children(pid: int, thread: int) -> bool:
    """Returns whether a thread has started a process that has not been waited for."""
    return bool(_read(f"/proc/{pid}/task/{thread}/children"))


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
