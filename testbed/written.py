"""Reads a file that another process is writing."""

from pathlib import Path


def whole_lines(path: Path) -> list[str]:
    """The lines that have been written to their ends; none where there is no such file yet.

    A reader may find half a line, though it was written by one call.
    """
    text = path.read_text() if path.exists() else ""
    return text[: text.rfind("\n") + 1].splitlines()
