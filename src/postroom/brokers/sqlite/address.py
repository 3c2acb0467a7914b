"""Parses the broker's URL into the path of its file."""

import os

from postroom.errors import SettingsError


def path_of(url: str) -> str:
    """Returns the real path of the file that ``url`` names. Raises SettingsError if it names none."""
    scheme, _, path = url.partition(":///")
    if scheme != "sqlite" or not path.strip("/"):
        raise SettingsError(f"the broker URL {url!r} names no file; write sqlite:///postroom.db")
    # The settings have made the path absolute. Other libraries write sqlite:////abs, which may leave an extra slash.
    # SQLite keeps its files beside the target of a symbolic link, so Postroom's files go there too.
    return os.path.realpath(path.replace("//", "/", 1) if path.startswith("//") else path)
