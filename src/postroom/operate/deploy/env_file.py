"""Reads a file of environment variables, in the syntax of systemd's ``EnvironmentFile=``.

supervisord and cron have no such option, so their files run ``python -m postroom.operate.deploy.env_file PATH
COMMAND…``, which starts the command with these variables. Installed files name this module, so it must not move.
Like systemd, it skips lines without an assignment. Only ``postroom deploy`` refuses them, in ``env_file_check``.
"""

import codecs
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from postroom.errors import SettingsError

_QUOTED: Final = r"""'[^']*'|"(?:\\.|[^"\\])*+\""""
_ENTRY: Final = re.compile(
    rf"""(?:[ \t]*(?P<name>\w+)[ \t]*=[ \t]*
        (?:(?P<quoted>(?:{_QUOTED})+)(?P<suffix>(?:\\.|[^ \t\n\\])*)
        |(?P<bare>(?:[ \t]*+(?:\\.|[^ \t\n\\]))*))
    )?[^\n]*""",
    re.DOTALL | re.VERBOSE,
)


class Entry(NamedTuple):
    """A line, or the lines of one assignment. ``name`` is None unless it is an assignment."""

    line_number: int
    text: str
    name: str | None
    value: str


class EnvFile:
    """The content of the file at ``path``. Raises SettingsError if it cannot be read."""

    def __init__(self, path: str) -> None:
        try:
            content = Path(path).read_bytes()
        except OSError as error:
            raise SettingsError(f"--env-file names {path}, which cannot be read: {error.strerror}") from error
        self.path = path
        self.has_byte_order_mark = content.startswith(codecs.BOM_UTF8)
        self.has_carriage_returns = b"\r" in content
        text = os.fsdecode(content.removeprefix(codecs.BOM_UTF8))  # So a process gets the same bytes in any locale.
        self.entries = list(_parse(re.sub(r"\r\n?", "\n", text)))
        self.variables = {entry.name: entry.value for entry in self.entries if entry.name is not None}


def _parse(text: str) -> Iterator[Entry]:
    line_number = 1
    position = 0
    while match := _ENTRY.match(text, position):
        yield Entry(line_number, match[0], match["name"], _value(match))
        line_number += match[0].count("\n") + 1
        position = match.end() + 1
        if position >= len(text):
            return


def _value(match: re.Match[str]) -> str:
    quoted_parts = re.findall(_QUOTED, match["quoted"] or "", re.DOTALL)
    unquoted = match["suffix"] or match["bare"] or ""
    return "".join(map(_unquote, quoted_parts)) + re.sub(r"\\(?:\n|(.))", r"\1", unquoted)


def _unquote(part: str) -> str:
    if part.startswith("'"):
        return part[1:-1]
    return re.sub(r'\\(?:\n|(["\\$`]))', r"\1", part[1:-1])


if __name__ == "__main__":
    _, file, *command = sys.argv
    os.execve(command[0], command, os.environ | EnvFile(file).variables)  # noqa: S606
