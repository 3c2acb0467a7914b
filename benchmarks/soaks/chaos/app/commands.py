"""Postroom's commands, run in this process."""

import contextlib
import io

import msgspec

from benchmarks.soaks.chaos.history import Letter

from .database import database


class CommandFailedError(Exception):
    """It has printed why."""


def postroom(*words: str) -> str:
    """Returns the command's output."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        try:
            database.command(*words)
        except SystemExit as error:
            raise CommandFailedError(f"postroom {' '.join(words)}") from error
    return output.getvalue()


def dead_letters(queue: str) -> list[Letter]:
    lines = postroom("dead", "list", queue, "--json", "-n", "100000").splitlines()
    return [msgspec.json.decode(line, type=Letter) for line in lines]
