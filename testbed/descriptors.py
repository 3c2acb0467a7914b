"""Lists what a process has open. It needs Linux."""

from contextlib import suppress
from pathlib import Path


def open_files(pid: int | str = "self") -> list[str]:
    """Returns the path of each file descriptor, or a name such as ``socket:[7]``."""
    paths = []
    for link in list(Path(f"/proc/{pid}/fd").iterdir()):
        with suppress(FileNotFoundError):  # it was closed meanwhile
            paths.append(str(link.readlink()))
    return paths
