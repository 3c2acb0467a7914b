"""Records the effects of jobs in files. Each line is appended in a single write, so that a kill cannot truncate it
and the lines of different processes do not interleave."""

import os
from pathlib import Path

_fds: dict[str, int] = {}


def folder() -> Path:
    """Returns the folder of the scene that started this process."""
    return Path(os.environ["SCENE_FOLDER"])


def record(line: str, name: str = "effects") -> None:
    """Appends a line to the scene's file of this name."""
    fd = _fds.get(name)
    if fd is None:
        fd = _fds[name] = os.open(folder() / name, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    os.write(fd, f"{line}\n".encode())
