"""Bounds the log of an attempt. Its latest lines are kept, because they say what it does now, or why it failed."""

from typing import Final

from .attempt import LogLine

MAX_LINES: Final = 100
MAX_CHARACTERS: Final = 16_000
OMITTED: Final = "[earlier lines are not kept]"


def latest_lines(lines: list[LogLine]) -> list[LogLine]:
    """Returns the latest lines within the limits. If there were more, a first line says so."""
    characters = 0
    for count, line in enumerate(reversed(lines)):
        characters += len(line.text)
        if count == MAX_LINES or characters > MAX_CHARACTERS:
            return [LogLine(line.at, "WARNING", OMITTED), *lines[len(lines) - count :]]
    return lines
