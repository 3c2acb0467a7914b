"""Reads the broker's password from the file that the setting ``secrets`` names."""

import codecs
import configparser
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from postroom.base.pasted_settings import strip_invisible
from postroom.errors import SettingsError

_OTHER_NAMES: Final = {
    "postgresql_password": ("postgres_password", "pgpassword", "db_password", "database_password", "password"),
    "rabbitmq_password": ("rabbitmq_default_pass", "password"),
}

_HEADER: Final = re.compile(r"\[\s*([\w .-]+?)\s*\]\s*(?:[#;].*)?")
_ASSIGNMENT: Final = re.compile(r"(?:export\s+)?([\w.-]+)\s*[=:](.*)")
_NAMES_PASSWORD: Final = re.compile(
    r"(?i)(?:export\s+)?(?:(?:pg)?password\s*[=:]|(?:rabbit|postgres|db|database)\w*[_ -]pass\w*[\s=:])"
)
"""Matches a line that sets a password, and so is not a password itself."""
_QUOTED: Final = re.compile(
    r"""(?:"((?:\\.|[^"\\])*)"|['\u2018](.*?)['\u2019]|["\u201c](.*?)["\u201d])\s*(?:[#;].*)?"""
)
"""Matches a quoted value and its comment. The groups are for double, single and typographic double quotes."""

_tried_last: dict[tuple[str, str], str] = {}


def passwords(secrets: str, name: str) -> Iterator[str]:
    """Yields at least one candidate for the password ``name`` in the file ``secrets``. Ask for the next one only
    after a refused login.

    Quotes and ``#`` may belong to a password or to the file's syntax, and only the server can tell. So each reading
    is yielded, beginning with the one that was tried last. Raises SettingsError, which never quotes the file."""
    readings = dict.fromkeys(_readings(secrets, _text(secrets), name))
    last = _tried_last.get((secrets, name))
    for password in sorted(readings, key=lambda reading: reading != last):
        _tried_last[secrets, name] = password
        yield password


def _text(secrets: str) -> str:
    try:
        data = Path(secrets).read_bytes()
    except OSError as error:
        raise SettingsError(f"cannot read the secrets file {secrets}: {error}") from error
    # Windows' editors and shells begin a file with a byte-order mark, and some write UTF-16.
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError:
        text = data.decode(encoding, "replace").replace("\ufffd", "\0")
    before, is_unreadable, _ = text.partition("\0")
    if is_unreadable:
        line = before.count("\n") + 1
        raise SettingsError(f"cannot read line {line} of the secrets file {secrets}: save the file as UTF-8")
    return text


def _readings(secrets: str, text: str, name: str) -> list[str]:
    """Returns the candidates for the password ``name`` in ``text``, with the most probable first and the literal one
    last. Raises SettingsError, which names the file ``secrets``, if the password is missing or ambiguous."""
    if (fields := _json_object(text)) is not None:
        candidates = [fields[alias] for alias in (name, *_OTHER_NAMES[name]) if isinstance(fields.get(alias), str)]
        if not candidates:
            raise SettingsError(f'the secrets file {secrets} is JSON, but has no text under "{name}" or "password"')
        return [candidates[0], text.strip()]
    numbered = enumerate(map(strip_invisible, re.split(r"\r\n|\r|\n", text)), 1)
    lines = {number: line for number, line in numbered if line and not line.startswith(("#", ";"))}
    values = _values(lines, name)
    if "[secrets]" in text:
        literal = []
        parser = configparser.ConfigParser(interpolation=None)
        with suppress(configparser.Error, KeyError):  # the error's text may quote the file
            parser.read_string(text)
            literal = [parser["secrets"][name]]
    else:
        is_settings = any(map(_NAMES_PASSWORD.match, lines.values())) or (
            len(lines) > 1 and any(map(_HEADER.fullmatch, lines.values()))
        )
        # The whole file may be the password. So may a single line that looks like an assignment of it.
        literal = [] if is_settings and (len(lines) > 1 or not values) else [text.strip()]
        if not is_settings and len(lines) == 1:
            values = lines
    if not literal and len({_interpreted(value)[0] for value in values.values()}) > 1:
        numbers = " and ".join(map(str, values))
        raise SettingsError(f"the secrets file {secrets} has a different {name} in the lines {numbers}: keep one")
    readings = [reading for value in values.values() for reading in _interpreted(value) if reading]
    if readings or literal:
        return [*readings, *literal]
    suspects = [number for number, line in lines.items() if not _HEADER.fullmatch(line)]
    # Point at the likeliest mistake: an empty assignment, or else a line with the start of the name, as in a typo.
    suspects.sort(key=lambda number: (number not in values, name[:5] not in lines[number].lower()))
    where = f" (see line {suspects[0]})" if suspects else ""
    raise SettingsError(
        f"the secrets file {secrets} has no {name}{where}: write [secrets], and below it {name} = PASSWORD"
    )


def _json_object(text: str) -> dict[str, Any] | None:
    """Returns the fields by their names in lower case, if the file is a JSON object, as secret managers write it."""
    with suppress(ValueError):
        if re.match(r'\s*\{\s*"', text):
            return {name.lower(): value for name, value in json.loads(text).items()}
    return None


def _values(lines: dict[int, str], name: str) -> dict[int, str]:
    """Returns what is assigned to ``name``, or else to one of its other names, by the number of the line."""
    section = "secrets"
    assignments: dict[str, dict[int, str]] = {}
    for number, line in lines.items():
        if header := _HEADER.fullmatch(line):
            section = header[1].lower()
        elif section in ("secrets", "default") and (assignment := _ASSIGNMENT.fullmatch(line)):
            assignments.setdefault(assignment[1].lower().replace("-", "_"), {})[number] = strip_invisible(
                assignment[2]
            )
    return next((assignments[alias] for alias in (name, *_OTHER_NAMES[name]) if alias in assignments), {})


def _interpreted(value: str) -> list[str]:
    """Returns the possible passwords in an assigned value: first without its quotes and trailing comment, and last
    exactly as written."""
    if quoted := _QUOTED.fullmatch(value):
        inner = quoted[1] or quoted[2] or quoted[3] or ""
        return [re.sub(r'\\(["\\$])', r"\1", inner) if quoted[1] else inner, inner, value]
    comments = [comment.start() for comment in re.finditer(r"\s+[#;]", value)]
    # The first # or ; may be part of the password, so the comment may also begin at the second.
    return [*(value[:start] for start in comments[:2]), value]
