"""Finds the tokens and keys in URLs and paths, wherever these stand in a text and however they are encoded.

Reports from browsers are untrusted, so every pattern here must run in linear time."""

import re
from functools import partial
from urllib.parse import unquote

from .secrets import REMOVED, is_secret, without_formats

MAX_DECODINGS = 4
"""The number of encodings that are undone. A URL in the parameter of another URL is encoded once more."""

_SECRET_PARAMETER = re.compile(r"(?:.*[-_])?key|code|sig|hmac|ticket", re.IGNORECASE)
"""Matches the names that mark a secret in a URL, although they are harmless as names of variables."""
_PLACEHOLDERS = (REMOVED, "{", "${", "%s", "%(")
"""The beginnings of what stands for a value, as in the source code that builds a URL."""
_END_PUNCTUATION = "\\.,:)]}…"

_WORD = re.compile(r"""["']?[^\s"'<>]++""")
_URL_CHARACTER = re.compile(r"[/?&#%;=\\]")
_PARAMETER = re.compile(r"""(?:(?<=[?&;#"'])|^(?=[^&]*+&))(?P<name>[\w.\[\]-]++)=(?P<value>[^?&;#]++)""")
"""Matches a parameter of a query. A query may also be a string of its own, as in the SDK's record of a request."""
_SEGMENT = re.compile(
    r"""
      (?<=/)(?<!//) [\w.:~=+-]++ (?!%\w\w)  # of a path; an encoded one is matched after it has been decoded
    | (?<=//) [\w.~=+-]++ (?=[^/@]*+@)  # the user before a host
    | (?<=[?#]) [\w.:~+-]++ (?![%=])    # a whole query or fragment
    """,
    re.ASCII | re.VERBOSE,
)
_ESCAPE = re.compile(r"(?:\\{1,4}(?:u00|x)|&#x)([0-9a-f]{2});?", re.IGNORECASE)
_ESCAPED_SLASH = re.compile(r"\\{1,8}/|&#0?47;")

_TOKEN = re.compile(r"(?!/)[\w.:~=+/-]{16,}", re.ASCII)
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_SOURCE_FILE = re.compile(r"\.(?:py|[cm]?jsx?|tsx?|vue|css|map|java|go|rb|php|so)(?::\d++){0,2}$")
_SEPARATOR = re.compile(r"[-_.:~=+/]")
_WORD_OR_NUMBER = re.compile(
    r".{0,3}|\d{1,19}|\d\dT\d\d|[A-Z]{1,12}|[A-Z]{0,5}[a-z]{1,20}(?:[A-Z]{1,5}[a-z]{2,20})*\d{0,2}"
)


def without_tokens(text: str) -> str:
    """Returns the text with ``REMOVED`` in place of each token in its URLs. A URL is decoded if that reveals one."""
    return _redact_text(text, [], MAX_DECODINGS)


def tokens_in(text: str) -> list[str]:
    """Returns the tokens that ``without_tokens`` would remove from the text."""
    found: list[str] = []
    _redact_text(text, found, MAX_DECODINGS)
    return found


def looks_random(text: str) -> bool:
    """Returns whether the text has a part that is no word, number or UUID. A slug or a date has none."""
    return not all(map(_WORD_OR_NUMBER.fullmatch, _SEPARATOR.split(_UUID.sub("", text))))


def _redact_text(text: str, found: list[str], decodings: int) -> str:
    """Returns the text without its tokens, and appends them to ``found``."""
    return _WORD.sub(lambda word: _redact_word(word[0], found, decodings), text)


def _redact_word(word: str, found: list[str], decodings: int) -> str:
    if not _URL_CHARACTER.search(word):
        return word
    word = _PARAMETER.sub(partial(_redact_parameter, found), word)
    word = _SEGMENT.sub(partial(_redact_segment, found), word)
    decoded = unquote(_ESCAPE.sub(r"%\1", _ESCAPED_SLASH.sub("/", word)))
    if decoded == word or not decodings:
        return word
    redacted = without_formats(_redact_text(decoded, found, decodings - 1))
    return word if redacted == decoded else redacted.replace("\0", "%00")  # databases reject this character


def _redact_parameter(found: list[str], match: re.Match[str]) -> str:
    name = match["name"]
    value = match["value"].rstrip(_END_PUNCTUATION)
    if not value or match["value"].startswith(_PLACEHOLDERS):
        return match[0]
    if _SECRET_PARAMETER.fullmatch(name) or is_secret(name) or any(map(_is_token, value.split(","))):
        found.append(unquote(value))
        return f"{name}={REMOVED}{match['value'].removeprefix(value)}"
    return match[0]


def _redact_segment(found: list[str], match: re.Match[str]) -> str:
    segment = match[0].rstrip(_END_PUNCTUATION)
    if not _is_token(segment):
        return match[0]
    found.append(segment)
    return REMOVED + match[0].removeprefix(segment)


def _is_token(text: str) -> bool:
    """Returns whether a part of a URL is long and random. A script with a hash in its name is no token, and neither
    is another URL, whose parts are judged separately."""
    if not _TOKEN.fullmatch(text) or "://" in text or _SOURCE_FILE.search(text):
        return False
    return looks_random(text)
