"""Tables, sections and progress on a terminal."""

import shutil
import sys
from collections.abc import Sequence

from postroom.base.formatting import truncate
from postroom.base.text.printable import safe

TENANT = "TENANT"


def table(heads: Sequence[str], rows: Sequence[Sequence[str]], right: Sequence[int] = (), fit: bool = False) -> str:
    """Formats the rows as a table, or returns "" if there are none. ``right`` lists the right-aligned columns.
    ``fit`` truncates lines to the width of the terminal. The column ``TENANT`` is left out if it is empty."""
    if not rows:
        return ""
    rows = [[safe(cell) for cell in row] for row in rows]
    columns = [n for n, head in enumerate(heads) if head != TENANT or any(row[n] for row in rows)]
    widths = [max(len(row[column]) for row in (heads, *rows)) for column in range(len(heads))]
    width = shutil.get_terminal_size().columns if fit and sys.stdout.isatty() else None
    lines = []
    for row in (heads, *rows):
        cells = [row[n].rjust(widths[n]) if n in right else row[n].ljust(widths[n]) for n in columns]
        lines.append(truncate("  ".join(cells).rstrip(), width))
    return "\n".join(lines)


def section(head: str, text: str) -> list[str]:
    """Returns the lines of a heading and its indented text, or none if the text is blank."""
    return ["", head, *indent_lines(text)] if text.strip() else []


def indent_lines(text: str) -> list[str]:
    return [f"  {line}" for line in text.rstrip().splitlines()]


class ProgressCounter:
    """Shows a running count on the terminal, and erases it at the end of the ``with`` block."""

    def __init__(self, noun: str) -> None:
        self._noun = noun
        self._shown = False

    def __enter__(self) -> ProgressCounter:
        return self

    def __call__(self, number: int) -> None:
        if sys.stderr.isatty():
            self._shown = True
            print(f"\r{number:,} {self._noun} …", end="", file=sys.stderr, flush=True)

    def __exit__(self, *_: object) -> None:
        self.wipe()

    def wipe(self) -> None:
        """Erases the count, so that something else can be printed."""
        if self._shown:
            self._shown = False
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)
