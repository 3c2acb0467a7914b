"""Escapes text from payloads, headers and log lines for a terminal."""

import re
from typing import Any, Final, TextIO

import msgspec

_INDENT: Final = "    "
_COLOUR: Final = re.compile(r"(\x1b\[[0-9;]*m)")


def show(text: str = "", end: str = "\n", file: TextIO | None = None, flush: bool = False) -> None:
    """Prints a text with its unprintable characters escaped. Commands use this instead of ``print``."""
    print(safe_lines(text), end=end, file=file, flush=flush)


def safe(text: str) -> str:
    """Escapes line ends and other unprintable characters, so that they cannot move the cursor or hide anything."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text)


def safe_lines(text: str) -> str:
    """Escapes unprintable characters, but keeps the line ends."""
    return "\n".join(safe(line.expandtabs()) for line in text.split("\n"))


def safe_record(text: str) -> str:
    """Escapes unprintable characters, and indents all lines but the first, so that none of them can pass for a
    record of a log."""
    return safe_lines(text).rstrip("\n").replace("\n", f"\n{_INDENT}")


def safe_coloured(line: str) -> str:
    """Escapes the unprintable characters of a line that another program has formatted, but keeps its colours."""
    parts = _COLOUR.split(line.expandtabs())  # Texts alternate with colour codes.
    parts[::2] = [safe(text) for text in parts[::2]]
    return "".join(parts)


def json_line(value: Any) -> str:
    """Returns a value as one line of JSON, with unprintable characters escaped."""
    return _safe_json_line(msgspec.json.encode(value).decode())


def safe_json(text: str) -> str:
    """Escapes the unprintable characters of JSON that is indented with spaces, without changing its value."""
    return "\n".join(map(_safe_json_line, text.split("\n")))


def _safe_json_line(line: str) -> str:
    if line.isprintable():
        return line
    # Unprintable characters occur only in strings, where an escape means the same.
    return "".join(char if char.isprintable() else json_escaped(char) for char in line)


def json_escaped(text: str) -> str:
    """Returns the text with every character as a JSON escape sequence."""
    utf16 = text.encode("utf-16-be", "surrogatepass")
    code_units = [utf16[start : start + 2] for start in range(0, len(utf16), 2)]
    return "".join(f"\\u{unit.hex()}" for unit in code_units)
