"""Creates folders and files beside the database. They get the database's permissions and, if root creates them, its
owner, as SQLite's own files do."""

import os
from contextlib import suppress
from pathlib import Path


def folder(path: str, suffix: str) -> Path:
    """Returns the folder at the database's ``path`` plus ``suffix``, creating it if necessary. Raises OSError."""
    place = Path(f"{path}{suffix}")
    if not place.is_dir():
        mode = _mode(path)
        place.mkdir(exist_ok=True)
        place.chmod(mode | (mode & 0o444) >> 2)  # Adds the execute bit wherever the read bit is set.
        _give_to_owner(place, path)
    return place


def share(file: Path, path: str) -> None:
    """Gives a new file the permissions and the owner of the database at ``path``."""
    with suppress(OSError):  # some file systems have no permissions
        file.chmod(_mode(path))
    _give_to_owner(file, path)


def _mode(path: str) -> int:
    return Path(path).stat().st_mode & 0o666


def _give_to_owner(file: Path, path: str) -> None:
    if os.geteuid() == 0:
        with suppress(OSError):  # the root of a container may not know this user
            database = Path(path).stat()
            os.chown(file, database.st_uid, database.st_gid)
