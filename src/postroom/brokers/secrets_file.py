"""Reads the broker's password from the file that the setting ``secrets`` names."""

import configparser
import re
from pathlib import Path
from typing import Final

from postroom.errors import SettingsError

_OTHER_FORMAT: Final = re.compile(r'(?i)(?:export\s+)?[\w-]*pass(?:word)?\s*[=:]|\{\s*".*\}$')
"""Matches an assignment or a JSON object, which is surely not a password."""

_QUOTES_OR_COMMENT: Final = re.compile(r"""^(["']).*\1$|^[\u2018\u201c]|\s[#;]""")


def read_password(secrets: str, name: str) -> str:
    """Returns the only line of the file ``secrets``, or else the option ``name`` of its section ``[secrets]``. Raises
    SettingsError, which never quotes the file."""
    try:
        text = Path(secrets).read_text(encoding="utf-8-sig")
    except OSError as error:
        raise SettingsError(f"cannot read the secrets file {secrets}: {error}") from error
    except UnicodeDecodeError:
        raise SettingsError(f"the secrets file {secrets} is not UTF-8: save it as UTF-8") from None
    stripped = text.strip()
    is_one_password = "\n" not in stripped and stripped != "[secrets]" and not _OTHER_FORMAT.match(stripped)
    password = stripped if is_one_password else _read_option(secrets, text, name)
    if not password:
        raise SettingsError(
            f"the password in the secrets file {secrets} is empty: write it there, or remove the setting secrets if "
            "the broker needs no password"
        )
    if _QUOTES_OR_COMMENT.search(password):
        raise SettingsError(
            f"the password in the secrets file {secrets} has quotes around it or a comment after it: remove them. If "
            "they belong to the password, give it in the broker's URL instead"
        )
    return password


def _read_option(secrets: str, text: str, name: str) -> str:
    parser = configparser.ConfigParser(interpolation=None)
    # The parser's own messages quote the file.
    try:
        parser.read_string(text)
        password = parser["secrets"][name]
    except KeyError:
        problem = f"has no {name} in a section [secrets]"
    except configparser.MissingSectionHeaderError as error:
        problem = f"is neither one password nor an INI file, because line {error.lineno} is in no section"
    except configparser.ParsingError as error:
        problem = f"has no = in line {error.errors[0][0]}"
    except (configparser.DuplicateOptionError, configparser.DuplicateSectionError) as error:
        problem = f"repeats a name in line {error.lineno}"
    else:
        if "\n" not in password:
            return password
        problem = f"has an indented line below {name}"
    raise SettingsError(
        f"the secrets file {secrets} {problem}: write only the password, or [secrets] and below it {name} = PASSWORD"
    )
