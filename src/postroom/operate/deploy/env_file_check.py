"""Refuses the lines of a file of environment variables that a shell and a service would read differently.

A shell runs the file as a program, whereas a service expands nothing. So only plain assignments and comments are
accepted. No message quotes a value, which may be a secret.
"""

import os
import re
from typing import Final

from postroom.errors import SettingsError

from .env_file import Entry, EnvFile

MAX_SHOWN_LINES: Final = 10

_COMMENT_OR_BLANK: Final = re.compile(r"[ \t]*(?:#.*)?")
_ASSIGNMENT: Final = re.compile(r"[ \t]*[A-Za-z_][A-Za-z0-9_]*=(?P<value>.*)", re.DOTALL)
_EXPANSION: Final = r"`|\$[A-Za-z0-9_{(\[@*#?$!\\-]"
_QUOTED: Final = rf"""(?:'[^']*'|"(?:\\.|(?!{_EXPANSION})[^"\\])*+")"""
_UNQUOTED: Final = rf"""(?:\\[^\n]|\\\n(?!~)|(?!{_EXPANSION}|:~)[^ \t\n'"\\;&|<>()])"""
_LITERAL: Final = re.compile(rf"(?!~){_QUOTED}*{_UNQUOTED}*|", re.DOTALL)
"""Matches the start of a value, as far as all read it alike. Services keep a quote that follows unquoted text."""
_COMMENT_AFTER_QUOTES: Final = re.compile(rf"{_QUOTED}+[ \t]+#[^\n]*", re.DOTALL)

_MOVE_THE_COMMENT: Final = "has a comment, which would join the value: move it to a line of its own"


def refuse_ambiguous_lines(file: EnvFile, *, is_for_systemd: bool) -> None:
    """Raises SettingsError, which names each such line and its remedy. ``is_for_systemd`` says that systemd will read
    the file, instead of ``env_file``."""
    if any("\0" in entry.text for entry in file.entries):
        raise SettingsError(f"{file.path} has null bytes, as UTF-16 does: save it as UTF-8")
    faults = []
    for entry in file.entries:
        fault = _find_fault(entry)
        if is_for_systemd and not fault:
            fault = _find_fault_for_systemd(file, entry)
        if fault:
            variable = f" ({entry.name})" if entry.name else ""
            faults.append(f"Line {entry.line_number}{variable} {fault}.")
    if not faults:
        return
    if len(faults) > MAX_SHOWN_LINES:
        faults[MAX_SHOWN_LINES:] = [f"In all, {len(faults)} lines need a change."]
    raise SettingsError(f"a shell and the services would read {file.path} differently. {' '.join(faults)}")


def _find_fault(entry: Entry) -> str:
    """Returns why a shell and any service would read the entry differently, with the remedy, or else ""."""
    if _COMMENT_OR_BLANK.fullmatch(entry.text):
        return ""
    if re.match(r"[ \t]*export[ \t]", entry.text):
        return "begins with 'export', so the services would skip it: remove that word"
    assignment = _ASSIGNMENT.fullmatch(entry.text)
    if assignment is None:
        return "is not an assignment: write NAME=value without spaces around the '=', or begin a comment with '#'"
    if _COMMENT_AFTER_QUOTES.fullmatch(assignment["value"]):
        return ""
    rest = _LITERAL.sub("", assignment["value"], count=1)
    if not rest.strip(" \t"):
        return ""
    if re.match(r"[ \t]+#", rest):
        return _MOVE_THE_COMMENT
    if rest.startswith((" ", "\t")):
        return "has a space outside quotes: remove it, or put the whole value in single quotes"
    if re.match(rf"""(?::|\\\n)?~|(?:"[^"]*)?(?:{_EXPANSION})""", rest):
        return "has a $, ` or ~ that only a shell expands: write out the result, or put the value in single quotes"
    return "has a character that is special to a shell, such as & or a quote: put the whole value in quotes"


def _find_fault_for_systemd(file: EnvFile, entry: Entry) -> str:
    """Does the same for what only systemd would misread."""
    if file.has_byte_order_mark and entry.line_number == 1 and "=" in entry.text:
        return "follows a byte-order mark, so systemd would skip it: save the file without that mark"
    if entry.name is None:
        if re.search(r"(?<!\\)(?:\\\\)*\\\Z", entry.text):  # Version 254 has changed that.
            return "ends with a backslash, so older versions of systemd would skip the next line too: remove it"
        return ""
    if file.has_carriage_returns and "\n" in entry.text:
        return "continues after a Windows line end, which systemd would misread: save the file with Unix line ends"
    try:
        os.fsencode(entry.text).decode("utf-8")
    except UnicodeDecodeError:
        return "is not in UTF-8, so systemd would reject the file: save it as UTF-8"
    if _COMMENT_AFTER_QUOTES.fullmatch(entry.text.partition("=")[2]):
        return _MOVE_THE_COMMENT
    return ""
