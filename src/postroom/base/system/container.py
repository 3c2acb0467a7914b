"""Reads how many cores and how much memory this process may use, considering its container."""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def cores(root: Path = Path("/")) -> int:
    """Returns how many cores this process may use, considering its CPU affinity and its container's CPU quota."""
    usable = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for folder, version in _control_groups(root, "cpu"):
        names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if version == 1 else ("cpu.max",)
        with suppress(OSError, ValueError):  # no such file, or "max"
            quota, period = map(int, " ".join((folder / name).read_text() for name in names).split())
            if quota > 0:
                usable.append(math.ceil(quota / period))
    return min(usable)


def available_memory(root: Path = Path("/")) -> int | None:
    """Returns how many more bytes this process and its children can use, or None if the system has no ``/proc``."""
    try:
        available = [1024 * _field(root / "proc/meminfo", "MemAvailable:")]
    except (OSError, ValueError):
        return None
    for folder, version in _control_groups(root, "memory"):
        names = (
            ("memory.limit_in_bytes", "memory.usage_in_bytes") if version == 1 else ("memory.max", "memory.current")
        )
        with suppress(OSError, ValueError):  # no such file, or "max"
            limit, used = (int((folder / name).read_text()) for name in names)
            if limit - used < available[0]:
                cache = _field(folder / "memory.stat", "total_inactive_file" if version == 1 else "inactive_file")
                available.append(limit - used + cache)  # the kernel frees that cache when it needs to
    return max(0, min(available))


def _control_groups(root: Path, controller: str) -> Iterator[tuple[Path, int]]:
    """Yields the folder of the process's control group and of each one above it, with the version of their files."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for _, controllers, group in (line.split(":", 2) for line in lines):
        if controllers and controller not in controllers.split(","):
            continue
        version = 1 if controllers else 2
        top = root / "sys/fs/cgroup" / (controller if version == 1 else "")
        path = Path(group.lstrip("/"))
        for folder in (path, *path.parents):
            yield top / folder, version


def _field(file: Path, name: str) -> int:
    """Returns the number after ``name`` in a file with one field on each line. Raises OSError or ValueError."""
    words = file.read_text().split()
    return int(words[words.index(name) + 1])
