"""Tells a missing file from one that this user may not reach."""

from pathlib import Path


def is_absent(path: Path) -> bool:
    """Returns whether the file does not exist. Unlike ``not path.exists()``, it is False if a folder's permissions
    hide the file, so that the attempt to use the file reports the true cause."""
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False
