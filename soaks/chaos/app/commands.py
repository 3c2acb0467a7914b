"""Postroom's commands, run in this process."""

import contextlib
import io

import msgspec

from soaks.chaos.history import Letter, order_of

from .database import database


class CommandFailedError(SystemExit):
    """It has printed why, or its message says so. Unless it is caught, it ends the process with status 1."""

    def __init__(self, message: str, output: str = "") -> None:
        super().__init__(message)
        self.output = output


def postroom(*words: str) -> str:
    """Returns the command's output."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        try:
            database.command(*words)
        except SystemExit as error:
            raise CommandFailedError(f"postroom {' '.join(words)}", output.getvalue()) from error
    return output.getvalue()


def search(event: str, *options: str) -> list[str]:
    """Searches all queues for the order of an event, and returns the ids that were found."""
    return search_for(f"order={order_of(event)}", *options)[0]


def search_for(text: str, *options: str) -> tuple[list[str], str]:
    """Returns the ids that were found, and the notes on what the search could not cover and what it has changed."""
    with contextlib.redirect_stderr(io.StringIO()) as notes:
        try:
            lines = postroom("search", text, "--json", "-n", "100000", "--timeout", "60", *options).splitlines()
        except CommandFailedError as error:
            raise CommandFailedError(f"{error}: {notes.getvalue()}") from error
    return [msgspec.json.decode(line)["id"] for line in lines], notes.getvalue()


def dead_letters(queue: str) -> list[Letter]:
    lines = postroom("dead", "list", queue, "--json", "-n", "100000").splitlines()
    return [msgspec.json.decode(line, type=Letter) for line in lines]
