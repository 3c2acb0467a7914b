"""Reads how many cores, threads, files and bytes this process may use, considering its container."""

import math
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple
lazy import resource

from .process_usage import TreeMeter

HEROKU_SHARED_CORES: Final = {512 << 20: 1, 1024 << 20: 2}
"""The cores of the dynos that share a machine, by their memory. Larger dynos see only their own cores."""
FARGATE_MEMORY_PER_CORE: Final = 2 << 30
"""A task on Fargate has at least this many bytes for each core."""
LIMITS_LIFETIME: Final = 5.0
"""Seconds after which the memory limits are read again, because a running container can be resized."""

_UNLIMITED: Final = 1 << 62  # version 1 of control groups shows a larger number if there is no limit

_own_processes: Final = TreeMeter()


class _ControlGroup(NamedTuple):
    """The folder of a Linux control group. The names of its files depend on the ``version``, which is 1 or 2."""

    folder: Path
    version: int


def cores(root: Path = Path("/")) -> int:
    """Returns how many cores this process may use, considering its CPU affinity, its container's CPU quota, and the
    size of its dyno on Heroku or of its task on Fargate. CPU shares are only a weight, so they are ignored."""
    limits: list[int | None] = [_visible_cores()]
    for group in _control_groups(root, "cpu"):
        limits.append(_read_cpu_quota(group))
    for group in _control_groups(root, "memory"):
        if group.version == 1:
            limits.append(_infer_cores_from_memory(group.folder))
    return min(limit for limit in limits if limit is not None)


def _visible_cores() -> int:
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def _read_cpu_quota(group: _ControlGroup) -> int | None:
    """Returns the group's CPU quota, rounded up to whole cores, or None if it has none."""
    with suppress(OSError, ValueError):  # The file is missing, or it says "max".
        if group.version == 1:
            quota = int((group.folder / "cpu.cfs_quota_us").read_text())
            period = int((group.folder / "cpu.cfs_period_us").read_text())
        else:
            quota, period = map(int, (group.folder / "cpu.max").read_text().split())
        if quota > 0:
            return math.ceil(quota / period)
    return None


def _infer_cores_from_memory(folder: Path) -> int | None:
    """Returns the most cores that come with the memory limit in this folder, or None if that is unknown. Heroku and
    Fargate show no CPU quota, but they sell cores and memory together."""
    limit = _read_number(folder / "memory.limit_in_bytes")
    if limit is None:
        return None
    if "DYNO" in os.environ and not (folder / "memory.usage_in_bytes").exists():  # Dokku sets the variable too
        return HEROKU_SHARED_CORES.get(limit)
    if os.environ.get("AWS_EXECUTION_ENV") == "AWS_ECS_FARGATE":
        task_limit = _read_fields(folder / "memory.stat").get("hierarchical_memory_limit", limit)
        if task_limit < limit:  # otherwise it is the container's limit, and the task may be larger
            return max(1, task_limit // FARGATE_MEMORY_PER_CORE)
    return None


def max_threads(root: Path = Path("/")) -> int | None:
    """Returns how many threads and processes this user or container may have, or None if there is no limit. A small
    dyno on Heroku allows 256."""
    limits = [_read_number(group.folder / "pids.max") for group in _control_groups(root, "pids")]
    user_limit, _ = resource.getrlimit(resource.RLIMIT_NPROC)
    if user_limit != resource.RLIM_INFINITY:
        limits.append(user_limit)
    return min((limit for limit in limits if limit is not None), default=None)


def allow_open_files(limit: int) -> int:
    """Raises the soft limit of open files towards ``limit``, for this process and its future children. Returns how
    many of them are allowed."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard_limit != resource.RLIM_INFINITY:
        limit = min(limit, hard_limit)
    if soft_limit != resource.RLIM_INFINITY and soft_limit < limit:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
        except OSError, ValueError:  # macOS allows less than it says
            return soft_limit
    return limit


def available_memory(root: Path = Path("/"), *, limit: int | None = None) -> int | None:
    """Returns how many more bytes this process and its descendants can use, or None if the system has no ``/proc``.
    Cached files count as available, because the kernel frees them when it needs to.

    ``limit`` is what these processes may use in all. It overrides the limits of the machine and the container."""
    free_bytes = _read_fields(root / "proc/meminfo").get("MemAvailable:")
    if free_bytes is None:
        return None
    if limit is not None:
        return max(0, limit - _own_processes.measure(os.getpid()))
    free_bytes *= 1024  # The file counts in KiB.
    period = time.monotonic() // LIMITS_LIFETIME
    for group_limit, group in _memory_limits(root, period).items():
        free_bytes = min(free_bytes, group_limit - _read_memory_usage(group))
    return max(0, free_bytes)


@lru_cache(maxsize=1)
def _memory_limits(root: Path, period: float) -> dict[int, _ControlGroup]:
    """Returns each limit at which this process is throttled or killed, with the outermost control group that has it.
    They are read again for each new ``period``."""
    groups = {}
    for group in _control_groups(root, "memory"):
        folder = group.folder
        if group.version == 1:
            # On Fargate the limit belongs to a group above, which the container cannot see.
            inherited_limit = _read_fields(folder / "memory.stat").get("hierarchical_memory_limit")
            limits = [_read_number(folder / "memory.limit_in_bytes"), inherited_limit]
        else:
            limits = [_read_number(folder / "memory.max"), _read_number(folder / "memory.high")]
        limit = min((candidate for candidate in limits if candidate is not None), default=_UNLIMITED)
        if limit < _UNLIMITED:
            groups[limit] = group
    return groups


def _read_memory_usage(group: _ControlGroup) -> int:
    """Returns the bytes that a control group uses, without cached files and the kernel's caches of their names."""
    # Unlike the fields "cache" and "file", these exclude shared memory, which the kernel cannot free.
    if group.version == 1:
        usage_file = "memory.usage_in_bytes"
        cache_fields = ["total_active_file", "total_inactive_file"]
    else:
        usage_file = "memory.current"
        cache_fields = ["active_file", "inactive_file", "slab_reclaimable"]
    usage = _read_number(group.folder / usage_file)
    if usage is None:  # Heroku shows only the limit.
        return _own_processes.measure(os.getpid())
    statistics = _read_fields(group.folder / "memory.stat")
    cache_size = sum(statistics.get(name, 0) for name in cache_fields)
    return max(0, usage - cache_size)


def _control_groups(root: Path, controller: str) -> Iterator[_ControlGroup]:
    """Yields the process's control group for a controller such as ``cpu``, and each group above it."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, group_name = line.split(":", 2)
        if not controllers:
            version = 2
            mount_point = root / "sys/fs/cgroup"
        elif controller in controllers.split(","):
            version = 1
            mount_point = root / "sys/fs/cgroup" / controller
        else:
            continue
        path = Path(group_name.lstrip("/"))
        for folder in (path, *path.parents):
            yield _ControlGroup(mount_point / folder, version)


def _read_number(file: Path) -> int | None:
    """Returns the number in a file, or None if there is no such file or it says "max"."""
    try:
        return int(file.read_bytes())
    except OSError, ValueError:
        return None


def _read_fields(file: Path) -> dict[str, int]:
    """Returns the numbers of a file that has a name and a number on each line, or nothing if it cannot be read."""
    try:
        rows = [line.split() for line in file.read_text().splitlines()]
        return {row[0]: int(row[1]) for row in rows if len(row) > 1}
    except OSError, ValueError:
        return {}
