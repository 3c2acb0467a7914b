"""Replaces the values of secrets by asterisks, in texts, in data and in exceptions."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from traceback import format_exception
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from . import MASK

MAX_ENCODINGS: Final = 3
"""How often a secret may have been encoded, as in the ``repr`` of a URL that is a parameter of another URL."""
MIN_LENGTH_IN_WORD: Final = 4
"""A secret with fewer bytes is masked only where it is a whole word. Otherwise no traceback would stay readable."""
MIN_FRAGMENT_LENGTH: Final = 12
"""A secret's beginning or end is masked from this length on, because a library may have cut off the rest. Beside
three dots, ``MIN_LENGTH_IN_WORD`` is enough."""
MIN_LINE_LENGTH: Final = 8
"""A line of a secret is masked by itself from this length on, because the traceback of a group indents each line."""
MAX_NESTING: Final = 50
"""The depth of data, and of the causes of an exception, beyond which nothing is kept."""

_PERCENT_ESCAPE: Final = re.compile(rb"%[0-9a-fA-F]{2}")
_BACKSLASH_ESCAPE: Final = re.compile(
    rb"""\\(?: ud[89ab][0-9a-f]{2}\\ud[c-f][0-9a-f]{2} | u[0-9a-f]{4} | x[0-9a-f]{2} | (?-i:[\\/'"bfnrt]) )""",
    re.VERBOSE | re.IGNORECASE,
)
_CONTROL_CHARACTERS: Final = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t"}

Span = tuple[int, int]


class Masker:
    """Masks secrets, also where they are percent-encoded, or escaped as by ``repr`` or JSON. It is made from their
    ``forms_of``."""

    def __init__(self, forms: Iterable[bytes]) -> None:
        self._forms = set(forms)

    def text(self, text: str) -> str:
        """Returns the text with asterisks for each secret. Secrets that overlap get one mask."""
        data = _to_bytes(text)
        spans = sorted(self._find(data, MAX_ENCODINGS))
        if not spans:
            return text
        kept = []
        position = 0
        for start, end in spans:
            if start >= position:
                kept.append(data[position:start].decode(errors="replace"))
            position = max(position, end)
        return MASK.join([*kept, data[position:].decode(errors="replace")])

    def data(self, value: Any, enclosing: tuple[int, ...] = ()) -> Any:
        """Returns a copy of nested dicts and lists in which all texts are masked. Any other object whose text has a
        secret is replaced by its masked text."""
        if isinstance(value, str):
            return self.text(value)
        if id(value) in enclosing or len(enclosing) > MAX_NESTING:
            return MASK
        enclosing += (id(value),)
        if isinstance(value, dict):
            return {self.data(key): self.data(item, enclosing) for key, item in value.copy().items()}
        if type(value) in (list, tuple):
            return type(value)(self.data(item, enclosing) for item in value)
        for describe in (str, repr):
            with suppress(Exception):  # An object's text may raise anything, and then it reveals nothing.
                text = describe(value)
                if (masked := self.text(text)) != text:
                    return masked
        return value

    def exception(self, error: BaseException) -> BaseException:
        """Returns the error itself if its traceback shows no secret. Otherwise returns a substitute for code that
        formats exceptions itself. It has the same name, frames and causes, with masked messages and notes."""
        text = "".join(format_exception(error))
        return error if self.text(text) == text else self._substitute(error, set())

    def _substitute(self, error: BaseException, seen: set[int], depth: int = MAX_NESTING) -> Exception:
        seen.add(id(error))
        try:
            message = self.text(error.message if isinstance(error, BaseExceptionGroup) else str(error))
        except Exception:  # noqa: BLE001 - a __str__ of the user's may raise anything
            message = ""
        original_class = type(error)
        names = {"__module__": original_class.__module__, "__qualname__": original_class.__qualname__}
        if isinstance(error, BaseExceptionGroup) and depth > 0:
            members = [self._substitute(member, seen, depth - 1) for member in error.exceptions]
            substitute: Exception = type(original_class.__name__, (ExceptionGroup,), names)(message, members)
        else:
            substitute = type(original_class.__name__, (Exception,), names)(message)
        for link in ("__cause__", "__context__"):
            linked = getattr(error, link)
            if linked is not None and id(linked) not in seen and depth > 0:
                setattr(substitute, link, self._substitute(linked, seen, depth - 1))
        substitute.__suppress_context__ = error.__suppress_context__
        if hasattr(error, "__notes__"):
            substitute.__notes__ = self.data(error.__notes__)
        substitute.__traceback__ = error.__traceback__
        return substitute

    def _find(self, data: bytes, encodings: int) -> Iterator[Span]:
        """Yields where the secrets are. It decodes the data instead of encoding the secrets, because libraries
        disagree about which characters to escape."""
        searched = _with_spaces(data)
        backwards = searched[::-1]
        for form in self._forms:
            start = searched.find(form)
            while start >= 0:
                end = start + len(form)
                if len(form) >= MIN_LENGTH_IN_WORD or _is_whole_word(data, start, end):
                    yield start, end
                start = searched.find(form, start + 1)
            yield from _beginnings(searched, form)
            yield from ((len(data) - end, len(data) - start) for start, end in _beginnings(backwards, form[::-1]))
        if encodings == 0:
            return
        for escape in (_PERCENT_ESCAPE, _BACKSLASH_ESCAPE):
            decoded, count = escape.subn(_unescape, data)
            if count and (spans := list(self._find(decoded, encodings - 1))):
                origins = _origins(data, escape)
                yield from ((origins[start], origins[end]) for start, end in spans)


def forms_of(secret: str | bytes) -> set[bytes]:
    """Returns what a ``Masker`` must search for to find this secret."""
    data = _to_bytes(secret) if isinstance(secret, str) else secret
    forms = {data.strip(), unquote_to_bytes(data).strip()}  # A library may normalize the escapes in a URL.
    forms.update(line for line in map(bytes.strip, data.splitlines()) if len(line) >= MIN_LINE_LENGTH)
    if isinstance(secret, str):
        with suppress(UnicodeEncodeError):  # HTTP headers have this encoding, and so has the escape ``\xe4``.
            forms.add(secret.encode("latin-1").strip())
    return {_with_spaces(form) for form in forms if form}


def _to_bytes(text: str) -> bytes:
    return text.encode(errors="backslashreplace")


def _with_spaces(data: bytes) -> bytes:
    """Makes a plus equal to the space that it stands for in a query string."""
    return data.replace(b"+", b" ")


def _beginnings(data: bytes, form: bytes) -> Iterator[Span]:
    """Yields where the data has enough of the beginning of a secret."""
    head = form[:MIN_LENGTH_IN_WORD]
    start = data.find(head) if form != head else -1
    while start >= 0:
        end = start + len(head)
        while end - start < len(form) and end < len(data) and data[end] == form[end - start]:
            end += 1
        is_fragment = end - start >= MIN_FRAGMENT_LENGTH or data.startswith(b"...", end)
        if is_fragment:
            yield start, end
        start = data.find(head, end if is_fragment else start + 1)


def _is_whole_word(data: bytes, start: int, end: int) -> bool:
    return not data[start - 1 : start].isalnum() and not data[end : end + 1].isalnum()


def _unescape(match: re.Match[bytes]) -> bytes:
    escape = match[0]
    if escape.startswith((b"%", b"\\x", b"\\X")):
        return bytes.fromhex(escape[-2:].decode())
    if len(escape) == len(rb"\n"):
        return _CONTROL_CHARACTERS.get(escape[1:], escape[1:])
    code_units = bytes.fromhex(escape.lower().replace(b"\\u", b"").decode())
    return code_units.decode("utf-16-be", errors="replace").encode()


def _origins(data: bytes, escape: re.Pattern[bytes]) -> list[int]:
    """Returns the position in ``data`` of each byte that decoding its escapes gives, and of their end."""
    origins: list[int] = []
    position = 0
    for match in escape.finditer(data):
        origins += range(position, match.start())
        origins += [match.start()] * len(_unescape(match))
        position = match.end()
    return [*origins, *range(position, len(data) + 1)]
