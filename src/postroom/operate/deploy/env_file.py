"""Reads a file of environment variables as systemd reads its ``EnvironmentFile=``.

supervisord and cron have no such option, so their files run ``python -m postroom.operate.deploy.env_file PATH
COMMAND…``, which starts the command with these variables. Installed files name this module, so it must not move.
"""

import os
import re
import sys
from pathlib import Path
from typing import Final

from postroom.errors import SettingsError

_ASSIGNMENT: Final = re.compile(
    r"""^[ \t]*(?P<name>\w+)[ \t]*=[ \t]*
    (?:'(?P<single>[^']*)' | "(?P<double>(?:\\.|[^"\\])*)" | (?P<bare>(?:\\.|[^\n\\])*))""",
    re.MULTILINE | re.DOTALL | re.VERBOSE,
)


def read(path: str) -> dict[str, str]:
    """Returns the variables in the file. Raises SettingsError if it cannot be read."""
    try:
        text = Path(path).read_text(encoding="utf-8", errors="surrogateescape")
    except OSError as error:
        raise SettingsError(f"--env-file names {path}, which cannot be read: {error.strerror}") from error
    return {match["name"]: _value(match) for match in _ASSIGNMENT.finditer(text)}


def _value(match: re.Match[str]) -> str:
    if match["single"] is not None:
        return match["single"]
    if match["double"] is not None:
        return re.sub(r'\\(?:\n|(["\\$`]))', r"\1", match["double"])
    return re.sub(r"\\(?:\n|(.))", r"\1", match["bare"].rstrip())


if __name__ == "__main__":
    _, file, *command = sys.argv
    os.execve(command[0], command, os.environ | read(file))  # noqa: S606
