"""Reads how many cores, threads, files and bytes this process may use, considering its container."""

import math
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from .process_usage import TreeMeter

HEROKU_SHARED_CORES: Final = {512 << 20: 1, 1024 << 20: 2}
"""The cores of the dynos that share a machine, by their memory. Larger dynos see only their own cores."""
FARGATE_MEMORY_PER_CORE: Final = 2 << 30
"""A task on Fargate has at least this many bytes for each core."""
LIMITS_LIFETIME: Final = 5.0
"""Seconds after which the memory limits are read again, because a running container can be resized."""

_UNLIMITED: Final = 1 << 62  # version 1 of control groups shows a larger number if there is no limit

_own_processes: Final = TreeMeter()


def cores(root: Path = Path("/")) -> int:
    """Returns how many cores this process may use, considering its CPU affinity, its container's CPU quota, and the
    size of its dyno on Heroku or of its task on Fargate. CPU shares are only a weight, so they are ignored."""
    usable = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for folder, version in _control_groups(root, "cpu"):
        names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if version == 1 else ("cpu.max",)
        with suppress(OSError, ValueError):  # no such file, or "max"
            quota, period = map(int, " ".join((folder / name).read_text() for name in names).split())
            if quota > 0:
                usable.append(math.ceil(quota / period))
    for folder, version in _control_groups(root, "memory"):
        if version == 1 and (of_platform := _cores_of_platform(folder)) is not None:
            usable.append(of_platform)
    return min(usable)


def _cores_of_platform(folder: Path) -> int | None:
    """Heroku and Fargate show no CPU quota, but they sell cores and memory together. Returns the most cores that
    come with the memory limit in this folder, or None if it tells nothing."""
    limit = _read_number(folder / "memory.limit_in_bytes")
    if limit is None:
        return None
    if "DYNO" in os.environ and not (folder / "memory.usage_in_bytes").exists():  # Dokku sets the variable too
        return HEROKU_SHARED_CORES.get(limit)
    if os.environ.get("AWS_EXECUTION_ENV") == "AWS_ECS_FARGATE":
        of_task = _read_fields(folder / "memory.stat").get("hierarchical_memory_limit", limit)
        if of_task < limit:  # otherwise it is the container's limit, and the task may be larger
            return max(1, of_task // FARGATE_MEMORY_PER_CORE)
    return None


def max_threads(root: Path = Path("/")) -> int | None:
    """Returns how many threads and processes this user or container may have, or None if there is no limit. A small
    dyno on Heroku allows 256."""
    import resource  # Windows has no such module

    limits = [_read_number(folder / "pids.max") for folder, _ in _control_groups(root, "pids")]
    of_user, _ = resource.getrlimit(resource.RLIMIT_NPROC)
    if of_user != resource.RLIM_INFINITY:
        limits.append(of_user)
    return min((limit for limit in limits if limit is not None), default=None)


def allow_open_files(wanted: int) -> int:
    """Raises the soft limit of open files towards ``wanted``, for this process and its future children. Returns how
    many of them are allowed."""
    import resource  # Windows has no such module

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):  # macOS allows less than it says
            return soft
    return wanted


def available_memory(root: Path = Path("/"), *, limit: int | None = None) -> int | None:
    """Returns how many more bytes this process and its descendants can use, or None if the system has no ``/proc``.
    Cached files count as available, because the kernel frees them when it needs to.

    ``limit`` is what these processes may use in all. It overrides the limits of the machine and the container."""
    available = _read_fields(root / "proc/meminfo").get("MemAvailable:")
    if available is None:
        return None
    if limit is not None:
        return max(0, limit - _own_processes.measure(os.getpid()))
    available *= 1024
    for most, (folder, version) in _memory_limits(root, time.monotonic() // LIMITS_LIFETIME).items():
        available = min(available, most - _used(folder, version))
    return max(0, available)


@lru_cache(maxsize=1)
def _memory_limits(root: Path, period: float) -> dict[int, tuple[Path, int]]:
    """Returns each limit at which this process is throttled or killed, with the outermost control group that has it.
    They are read again for each new ``period``."""
    groups = {}
    for folder, version in _control_groups(root, "memory"):
        if version == 1:
            # On Fargate the limit belongs to a group above, which the container cannot see.
            inherited = _read_fields(folder / "memory.stat").get("hierarchical_memory_limit")
            limits = [_read_number(folder / "memory.limit_in_bytes"), inherited]
        else:
            limits = [_read_number(folder / "memory.max"), _read_number(folder / "memory.high")]
        limit = min((each for each in limits if each is not None), default=_UNLIMITED)
        if limit < _UNLIMITED:
            groups[limit] = folder, version
    return groups


def _used(folder: Path, version: int) -> int:
    """Returns the bytes that a control group uses, without cached files."""
    usage = _read_number(folder / ("memory.usage_in_bytes" if version == 1 else "memory.current"))
    if usage is None:  # Heroku shows only the limit
        return _own_processes.measure(os.getpid())
    stat = _read_fields(folder / "memory.stat")
    # Unlike the fields "cache" and "file", these exclude shared memory, which the kernel cannot free.
    names = ("total_active_file", "total_inactive_file") if version == 1 else ("active_file", "inactive_file")
    return max(0, usage - sum(stat.get(name, 0) for name in names))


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


def _read_number(file: Path) -> int | None:
    """Returns the number in a file, or None if there is no such file or it says "max"."""
    try:
        return int(file.read_bytes())
    except (OSError, ValueError):
        return None


def _read_fields(file: Path) -> dict[str, int]:
    """Returns the numbers of a file that has a name and a number on each line, or nothing if it cannot be read."""
    try:
        return {words[0]: int(words[1]) for words in map(str.split, file.read_text().splitlines()) if len(words) > 1}
    except (OSError, ValueError):
        return {}
