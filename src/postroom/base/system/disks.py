"""Finds file systems that are nearly full."""

import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from msgspec import Struct

_MIB: Final = 2**20


class FreeSpaceThreshold(Struct, frozen=True):
    """A disk is below this threshold if less than this ``share`` of it is free, and less than ``size`` bytes."""

    share: float
    size: int


LOW: Final = FreeSpaceThreshold(share=0.1, size=5 * 1024 * _MIB)
CRITICAL: Final = FreeSpaceThreshold(share=0.03, size=500 * _MIB)


class Disk(Struct, frozen=True):
    """The file system that holds ``path`` on ``host``. Sizes are in bytes."""

    host: str
    path: str
    free: int
    size: int

    @property
    def critical(self) -> bool:
        return self.is_below(CRITICAL)

    def is_below(self, threshold: FreeSpaceThreshold) -> bool:
        return self.free < min(threshold.share * self.size, threshold.size)

    def describe(self) -> str:
        share = self.free / self.size
        return f"only {self.free // _MIB:,} MiB ({share:.0%}) are free on the disk of {self.path} on {self.host}"


def find_nearly_full(paths: Iterable[str]) -> list[Disk]:
    """Returns the nearly full file systems that hold these paths, each once. Skips those that are read-only or cannot
    be reached. A network file system can block this call."""
    disks: dict[int, Disk] = {}
    for path in paths:
        with suppress(OSError):
            usage = os.statvfs(path)
            disk = Disk(
                host=socket.gethostname(),
                path=os.path.realpath(path),
                free=usage.f_bavail * usage.f_frsize,
                size=usage.f_blocks * usage.f_frsize,
            )
            if disk.is_below(LOW) and not usage.f_flag & os.ST_RDONLY:
                disks.setdefault(os.stat(path).st_dev, disk)  # noqa: PTH116 - a consumer starts without pathlib
    return list(disks.values())


def find_nearly_full_local_disks() -> list[Disk]:
    """Returns those disks of the working directory, the temporary files and the logs that are nearly full."""
    temporary_folder = os.environ.get("TMPDIR") or "/tmp"  # noqa: S108 - Nothing is written.
    return find_nearly_full((".", temporary_folder, "/var/log"))
