"""Detects an SQLite file that is mounted without its folder. SQLite keeps the latest commits in a write-ahead log
beside the file. With such a mount each container has its own log, which is deleted with the container."""

import os
import re
from pathlib import Path

from msgspec import Struct


class Location(Struct, frozen=True):
    """A path within a file system. ``device`` is the file system's number, and ``kind`` its type, such as ext4."""

    device: str
    kind: str
    path: str


def find_location_problem(path: str) -> str:
    """Returns an error message if the file at ``path`` is mounted without its folder. Returns an empty string
    otherwise, also if the mounts are unknown or ``path`` is empty, as for an in-memory database."""
    real_path = os.path.realpath(path)
    file_location = _read_mounts().get(real_path)
    if not path or file_location is None:
        return ""
    folder, name = os.path.split(real_path)
    folder_location = place(folder)
    # A folder and a file in it can be mounted from where they are, as systemd does for ReadWritePaths.
    if folder_location is None or file_location == _within(folder_location, name):
        return ""
    return (
        f"{path} is mounted by itself, without the files that SQLite keeps beside it, so jobs can get lost: "
        "mount the folder that it is in"
    )


def place(path: str) -> Location | None:
    """Returns the file system of ``path`` and the path within it, or None if the mounts are unknown."""
    real_path = Path(os.path.realpath(path))
    mounts = _read_mounts()
    for point in (real_path, *real_path.parents):
        if (mount := mounts.get(str(point))) is not None:
            return _within(mount, os.path.relpath(real_path, point))
    return None


def _read_mounts() -> dict[str, Location]:
    """Returns all mounts by their mount points, or nothing if the system does not list them."""
    try:
        lines = Path("/proc/self/mountinfo").read_text("utf-8", "surrogateescape").splitlines()
    except OSError:
        return {}
    mounts = {}
    for line in lines:  # https://man7.org/linux/man-pages/man5/proc_pid_mountinfo.5.html
        _, _, device, root, point, *rest = line.split(" ")
        kind = rest[rest.index("-") + 1]  # A hyphen ends the optional fields.
        # A later mount at the same point hides the earlier one.
        mounts[_unescaped(point)] = Location(device, kind, _unescaped(root))
    return mounts


def _within(folder: Location, name: str) -> Location:
    return Location(folder.device, folder.kind, os.path.normpath(f"{folder.path}/{name}").replace("//", "/"))


def _unescaped(text: str) -> str:
    """Decodes the octal escapes with which the kernel writes spaces and other special characters in a path."""
    return re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), text)
