"""Escapes text from payloads, headers and log lines for a terminal."""

from typing import Any

import msgspec


def safe(text: str) -> str:
    """Escapes line ends and other unprintable characters, so that they cannot move the cursor or hide anything."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text)


def safe_lines(text: str) -> str:
    """Escapes unprintable characters, but keeps the line ends."""
    return "\n".join(safe(line.expandtabs()) for line in text.split("\n"))


def json_line(value: Any) -> str:
    """Returns a value as one line of JSON, with unprintable characters escaped."""
    line = msgspec.json.encode(value).decode()
    if line.isprintable():
        return line
    # Unprintable characters occur only in strings, where an escape means the same.
    return "".join(char if char.isprintable() else json_escaped(char) for char in line)


def json_escaped(text: str) -> str:
    """Returns the text with every character as a JSON escape sequence."""
    units = text.encode("utf-16-be", "surrogatepass")
    return "".join(f"\\u{units[n]:02x}{units[n + 1]:02x}" for n in range(0, len(units), 2))
