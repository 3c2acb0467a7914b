"""Creates folders and files beside the database. They get the database's permissions and group and, if root
creates them, its owner."""

import os
import stat
from contextlib import suppress
from pathlib import Path


def folder(path: str, suffix: str) -> Path:
    """Returns the folder at the database's ``path`` plus ``suffix``, creating it if necessary. Raises OSError."""
    place = Path(f"{path}{suffix}")
    if not place.is_dir():
        mode = _mode(path)
        place.mkdir(exist_ok=True)
        mode |= (mode & 0o444) >> 2  # Adds the execute bit wherever the read bit is set.
        copy_ownership(place, path)
        place.chmod(mode)
        with suppress(OSError):  # systemd can forbid this bit
            place.chmod(mode | stat.S_ISGID)  # SQLite's journals in the folder inherit its group.
    return place


def share(file: Path, path: str) -> None:
    """Gives a new file the permissions and the ownership of the database at ``path``."""
    with suppress(OSError):  # some file systems have no permissions
        file.chmod(_mode(path))
    copy_ownership(file, path)


def copy_ownership(file: Path, path: str) -> None:
    """Gives a file the group of the database at ``path``, if this user may. Root also gives it the owner."""
    with suppress(OSError):  # the file may be another user's, or this user may not be in the group
        database = Path(path).stat()
        owner = database.st_uid if os.geteuid() == 0 else -1
        os.chown(file, owner, database.st_gid, follow_symlinks=False)


def _mode(path: str) -> int:
    return Path(path).stat().st_mode & 0o666
