"""Finds file systems that are nearly full."""

import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from msgspec import Struct

LOW: Final = (0.1, 5 << 30)
"""A disk is nearly full if less than this share of it is free, and less than this number of bytes."""
CRITICAL: Final = (0.03, 500 << 20)


class Disk(Struct, frozen=True):
    """The file system that holds ``path`` on ``host``. Sizes are in bytes."""

    host: str
    path: str
    free: int
    size: int

    @property
    def critical(self) -> bool:
        return self.has_less_than(*CRITICAL)

    def has_less_than(self, share: float, free: int) -> bool:
        return self.free < min(share * self.size, free)

    def describe(self) -> str:
        share = self.free / self.size
        return f"only {self.free >> 20:,} MiB ({share:.0%}) are free on the disk of {self.path} on {self.host}"


def find_nearly_full(paths: Iterable[str]) -> list[Disk]:
    """Returns the nearly full file systems that hold these paths, each once. Skips those that are read-only or cannot
    be reached. A network file system can block this call."""
    found: dict[int, Disk] = {}
    for path in paths:
        with suppress(OSError):
            usage = os.statvfs(path)
            size, free = usage.f_blocks * usage.f_frsize, usage.f_bavail * usage.f_frsize
            disk = Disk(socket.gethostname(), os.path.realpath(path), free, size)
            if disk.has_less_than(*LOW) and not usage.f_flag & os.ST_RDONLY:
                found.setdefault(os.stat(path).st_dev, disk)  # noqa: PTH116 - a consumer starts without pathlib
    return list(found.values())


def find_nearly_full_local_disks() -> list[Disk]:
    """Returns those disks of the working directory, the temporary files and the logs that are nearly full."""
    return find_nearly_full((".", os.environ.get("TMPDIR") or "/tmp", "/var/log"))  # noqa: S108 - nothing is written
