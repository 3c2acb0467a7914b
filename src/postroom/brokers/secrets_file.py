"""Reads the broker's password from the file that the setting ``secrets`` names."""

import codecs
import configparser
from pathlib import Path

from postroom.errors import SettingsError


def password(secrets: str, name: str) -> str:
    """Returns the value of ``name`` in the file's section ``[secrets]``, or the whole file if it has no such section.
    Raises SettingsError, which never quotes the file."""
    try:
        data = Path(secrets).read_bytes()
        # Windows' editors and shells begin a file with a byte-order mark, and some write UTF-16.
        utf_16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        text = data.decode("utf-16" if utf_16 else "utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise SettingsError(f"cannot read the secrets file {secrets}: {error}") from error
    if "[secrets]" not in text:
        return text.strip()
    parser = configparser.ConfigParser(interpolation=None)
    try:
        parser.read_string(text)
        return parser["secrets"][name]
    except (configparser.Error, KeyError):
        # The error's own text may quote the file, so it is not passed on.
        raise SettingsError(f"{secrets} has no {name} in its section [secrets]") from None
