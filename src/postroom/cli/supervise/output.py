"""Prints the output of several programs: each line begins with the name of its program."""

import json
import sys
import time
from contextlib import suppress
from typing import Final

from postroom.base.text.printable import safe_coloured

MAX_LINE_LENGTH: Final = 65_536  # bytes; a longer one is printed in pieces
_COLOURS: Final = (36, 33, 32, 35, 34, 31)  # of a terminal: cyan, yellow, green, magenta, blue, red


class ProgramOutput:
    """Prints the lines of the programs ``names``: with aligned prefixes, or as JSON objects with ``as_json``."""

    def __init__(self, names: list[str], as_json: bool) -> None:
        self._as_json = as_json
        self._prefixes = {}
        width = max(len(name) for name in names)
        for number, name in enumerate(names):
            prefix = f"{name:{width}} | "
            if sys.stdout.isatty():
                prefix = f"\x1b[{_COLOURS[number % len(_COLOURS)]}m{prefix}\x1b[0m"
            self._prefixes[name] = prefix

    def line(self, program: str, line: bytes) -> None:
        """Prints one line of a program's output, which is given without its newline."""
        text = line.decode("utf-8", "backslashreplace")
        # If the reader has gone, the line is dropped, so that the program does not block on a full pipe.
        with suppress(BrokenPipeError):
            if self._as_json:
                print(self._object(program, text), flush=True)
            else:
                print(self._prefixes[program] + safe_coloured(text.removesuffix("\r")), flush=True)

    def _object(self, program: str, text: str) -> str:
        try:
            fields = json.loads(text)
        except ValueError, RecursionError:
            fields = None
        if not isinstance(fields, dict):
            fields = {"time": round(time.time(), 3), "message": text}
        return json.dumps({"program": program, **fields})
