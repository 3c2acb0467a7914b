"""Removes passwords, tokens and other secrets from error reports.

Reports from browsers are untrusted, so every pattern here must run in linear time."""

import json
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any
from urllib.parse import quote, quote_plus

REMOVED = "[removed]"
MIN_SECRET_LENGTH, MAX_SECRET_LENGTH = 6, 500
"""The lengths of the secret values that are searched for in other texts. A shorter or longer one is removed only
where its name marks it as a secret."""
MAX_SECRETS = 200

_SECRET_SUBSTRINGS = re.compile(
    r"passw|passphrase|passcode|pwd|secret|token|(?:api|access|private|signing|encryption|master|ssh)key|credential|"
    r"authori[sz]ation|bearer|cookie|csrf|xsrf|session(?:id|key)|signature|cardnum"
)
_SECRET_WORDS = {"pass", "pw", "pin", "otp", "auth", "sid", "jwt", "cvc", "cvv", "iban"}
"""The words that mark a name as secret only as whole words, because harmless ones such as "compass" contain them."""
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")

_NAME = r"""(?<![\w-])([\w-]++)[\\"'\]]{0,20}\s{0,3}"""
_NAME_IN_TEXT = re.compile(rf"""{_NAME}(?:=>|[:=]|%3D|(?<=["']),)\s{{0,3}}""", re.IGNORECASE)
_NAME_IN_CODE = re.compile(rf"{_NAME}[:=]\s{{0,3}}")
_TYPE = r"(?:[\w.\[\]]{1,50}(?: \| None)?\s?=\s?)?"
# A literal ends with the same quote after as many backslashes as it began with: there may be JSON in JSON.
_LITERAL = r"""(\\*+(?:\"{3}|'{3}|["']))(?>(?!(?<!\\)\1).)*+(?:\1)?"""
_VALUE_IN_TEXT = re.compile(rf"{_TYPE}[\w.]{{0,30}}\(?{_LITERAL}|[\[({{][^\])}}]*+|[^\s,;&)}}\]]++", re.DOTALL)
_VALUE_IN_CODE = re.compile(rf"{_TYPE}[bfru]{{0,2}}{_LITERAL}", re.DOTALL | re.IGNORECASE)

_SECRET_FORMATS = (
    re.compile(r"""((?<![\w-])(?:authorization|cookie|set-cookie): ?)[^\r\n"']++""", re.IGNORECASE),
    re.compile(r"((?<!\w)(?:bearer|basic) )[\w.~+/=-]{8,}", re.IGNORECASE),
    re.compile(r"""(://[^\s"'/:@]*+:)(?!\d{1,5}/)(?:(?!://)[^\s"'])+(?=@)"""),
    re.compile(r"()(?<![\w-])eyJ[\w-]{5,}+\.[\w-]++(?:\.[\w-]*+)?"),  # a JSON web token
)
"""The patterns of secrets that are recognized by their format. Group 1 is the prefix to keep."""

_QUOTED = re.compile(r"""b?(["'])(.*)\1""", re.DOTALL)
_COMMON_VALUE = re.compile(
    r"(?>pass|word|secret|token|key|cookie|csrf|xsrf|middleware|session|id|api|access|refresh|auth|bearer|basic|http|"
    r"none|null|true|false|filtered|removed|[\W_])++",
    re.IGNORECASE,
)
"""Matches values that consist only of common words, such as that of a variable ``token_name``. They are not searched
for, because many harmless texts contain them."""


def is_secret(name: str) -> bool:
    """Returns whether the name of a variable or field suggests that its value is a secret."""
    return _is_secret(name[:200])  # the cache must not keep long names


@lru_cache(1000)
def _is_secret(name: str) -> bool:
    words = [word.lower() for word in _WORD.findall(name)]
    return not _SECRET_WORDS.isdisjoint(words) or _SECRET_SUBSTRINGS.search("".join(words)) is not None


def without_secrets(text: str, known: Iterable[str] = ()) -> str:
    """Returns the text with ``REMOVED`` in place of the ``known`` secrets and of anything that looks like one."""
    return _redact_named(without_formats(without_known(text, known)), _NAME_IN_TEXT, _VALUE_IN_TEXT)


def without_literals(code: str, known: Iterable[str] = ()) -> str:
    """Returns a line of source code with ``REMOVED`` in place of hard-coded and ``known`` secrets. Names and calls
    stay."""
    return _redact_named(without_formats(without_known(code, known)), _NAME_IN_CODE, _VALUE_IN_CODE)


def without_known(text: str, known: Iterable[str]) -> str:
    """Returns the text with ``REMOVED`` in place of the ``known`` secrets."""
    for secret in known:
        text = text.replace(secret, REMOVED)
    return text


def without_formats(text: str) -> str:
    """Returns the text with ``REMOVED`` in place of the secrets that have a recognizable format."""
    for pattern in _SECRET_FORMATS:
        text = pattern.sub(lambda match: match[1] + REMOVED, text)
    return text


def _redact_named(text: str, name: re.Pattern[str], value: re.Pattern[str]) -> str:
    """Replaces each value that follows a secret name with ``REMOVED``. The two patterns match a name with its
    separator, and a value."""
    parts = []
    copied_up_to = 0
    for name_match in name.finditer(text):
        value_start = name_match.end()
        if name_match.start() < copied_up_to or text.startswith(REMOVED, value_start) or not is_secret(name_match[1]):
            continue
        if value_match := value.match(text, value_start):
            parts += [text[copied_up_to:value_start], REMOVED]
            copied_up_to = value_match.end()
    return "".join([*parts, text[copied_up_to:]])


def secrets_of(data: Any) -> Iterator[str]:
    """Yields the values stored under secret names anywhere in the JSON data."""
    todo = [(False, data)]
    while todo:
        secret, value = todo.pop()
        if isinstance(value, dict):
            todo += [(is_secret(str(name)), part) for name, part in value.items()]
        elif isinstance(value, list):
            todo += [(secret, part) for part in value]
        elif secret and isinstance(value, str):
            yield value


def spellings_of(values: Iterable[str]) -> set[str]:
    """Returns the texts to search for in order to find these secret values, up to about ``MAX_SECRETS``."""
    secrets: set[str] = set()
    for value in values:
        if len(secrets) >= MAX_SECRETS:
            break
        if len(value) <= MAX_SECRET_LENGTH:
            secrets |= {
                spelling
                for spelling in _spellings(value)
                if len(spelling) >= MIN_SECRET_LENGTH and not _COMMON_VALUE.fullmatch(spelling)
            }
    return secrets


def _spellings(value: str) -> set[str]:
    """Returns the forms in which a value may appear in a text: as given, unquoted, unescaped, and escaped for Python,
    JSON or a URL. The Python SDK reports variables as their ``repr``."""
    quoted = _QUOTED.fullmatch(value)
    text = re.sub(r"\\(.)", r"\1", quoted[2]) if quoted else value
    spellings = {value, quoted[2] if quoted else value, text, repr(text)[1:-1], json.dumps(text)[1:-1]}
    if len(text) < MIN_SECRET_LENGTH or _COMMON_VALUE.fullmatch(text):
        return spellings
    return spellings | {quote(text, errors="replace"), quote_plus(text, errors="replace")}
