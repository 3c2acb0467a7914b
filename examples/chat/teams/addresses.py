"""Finds e-mail addresses in text that people paste."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import batched

from django.core.exceptions import ValidationError
from django.core.validators import EmailValidator

_QUOTED_NAME = re.compile(r'"[^"@\r\n]*"|"[^"<\r\n]*"(?= *<)')
_ENTRY = re.compile(rf"(?:{_QUOTED_NAME.pattern}|[^,;\r\n])+")  # a comma in a quoted name separates nothing
_IN_BRACKETS = re.compile(r"<([^<>]*)>")
_valid = EmailValidator()


@dataclass(frozen=True)
class Addresses:
    good: list[str]  # lower case, each once, in their order
    bad: list[str]
    repeated: int


def read(text: str) -> Addresses:
    """Reads addresses that are separated by white space, commas, semicolons or lines. Accepts names beside them:
    `Ada Lovelace <ada@example.com>`, `"Lovelace, Ada" <ada@example.com>` and `Ada Lovelace ada@example.com`."""
    good: dict[str, None] = {}
    bad: dict[str, None] = {}
    repeated = 0
    for address, as_written in _words(text):
        if address in good:
            repeated += 1
        elif _is_address(address):
            good[address] = None
        else:
            bad[as_written] = None
    return Addresses(list(good), list(bad), repeated)


def _words(text: str) -> Iterator[tuple[str, str]]:
    """Possible addresses in lower case, each with the original text."""
    for entry in _ENTRY.findall(text):
        *named, rest = _IN_BRACKETS.split(entry)
        for name, in_brackets in batched(named, 2, strict=True):
            address = in_brackets.strip().lower()
            before = _with_at_sign(re.sub(r'"[^"]*" *\Z', "", name))
            yield from ((word.lower(), word) for word in before if word.lower() != address)
            yield address, f"{name}<{in_brackets}>".strip()
        bare = _with_at_sign(rest)
        yield from ((word.lower(), word) for word in bare)
        if rest.strip() and not named and not bare:
            yield rest.strip().lower(), rest.strip()


def _with_at_sign(text: str) -> list[str]:
    """The words that are meant as addresses. The others are their owners' names."""
    return [word for word in text.split() if "@" in word]


def _is_address(word: str) -> bool:
    if len(word) > 254:
        return False
    try:
        _valid(word)
    except ValidationError:
        return False
    return word.isascii()  # not every mail server supports SMTPUTF8
