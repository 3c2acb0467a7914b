"""Reads a file that another process is writing."""

from pathlib import Path


def whole_lines(path: Path) -> list[str]:
    """Returns the complete lines of a file, or an empty list if it does not exist yet.

    An unfinished last line is left out, because a reader can see a part of even a single write."""
    text = path.read_text() if path.exists() else ""
    return text[: text.rfind("\n") + 1].splitlines()
