"""Finds a value in payloads and texts. A value matches as a whole, so ``ada@example.com`` is not found in
``nada@example.com``, nor ``4711`` in ``47110``. Upper and lower case are the same."""

import re
from typing import Any, Final, Self

import msgspec

_FIELD: Final = re.compile(r"([^\W\d]\w*(?:\.\w+)*)\s*=\s*([^=].*)", re.DOTALL)
_ADDRESS: Final = re.compile(r"[^\s@*\"]+@[^\s@*\"]+\.\w+")
_MAILBOX: Final = re.compile(rf"(?:\"[^\"]*\"\s*|[^<>=\"]*)<({_ADDRESS.pattern})>")
_QUOTED: Final = re.compile(r"\"([^\"]+)\"|'([^']+)'|“([^”]+)”")
_NUMBER_SIGN: Final = re.compile(r"\A#(?=\d)")
_NOTHING: Final = "(?!)"

# An escaped separator ends in a letter or a digit, but a value may start right after it.
_AFTER_ESCAPE: Final = (
    r"(?<=\\[nrt])|(?<=\\xa0)"  # white space in a repr
    r"|(?<=%(?:0[9AD]|2[0278CF]|3[ABCD]|5B))"  # white space or punctuation in a URL, such as %20
    r"|(?<=\\u(?:00(?:2[27]|3[CE]|A0)|20[01].))"  # a quote, angle bracket, space or dash in JSON
)
_UNSPACED: Final = r"[\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af]"
"""The letters of Thai, Lao, Japanese, Chinese and Korean, which need no space before or after a foreign word."""

_VALUE_START: Final = (
    r"(?:(?<![\w@])"  # not within a word, or after the @ of an address
    r"(?<!\w[.+-])"  # not joined to a word, as "ada" is in "eve.ada"
    r"(?<![^\W\d]'(?<!\bb'))"  # not after the apostrophe of "o'neil", unless it opens a literal b'…'
    rf"|{_AFTER_ESCAPE})"
)
_VALUE_END: Final = r"(?![\w@]|[.+-]\w|%40)"  # not before more of the word, a joined word, or a plain or encoded @
_WORD_START: Final = (
    r"(?:(?<![^\W_])"  # not after a letter or a digit
    r"(?<!\d\.(?=\d))"  # not after a decimal point, as "14" is in "3.14"
    rf"|{_AFTER_ESCAPE})"
)
_WORD_END: Final = r"(?![^\W_]|(?<=\d)\.\d)"  # not before a letter, a digit or a decimal point

# A frame of a traceback, with its lines of source.
_FRAME: Final = re.compile(r'^[ |]*File ".*(?:\n[ |]{4,}.*)*', re.MULTILINE)


class Value:
    """A value to find. ``customer.id=7`` finds it only in fields whose path ends in ``customer.id``.

    ``Value(text)`` matches strictly, as erasing requires: words that are joined by ``.``, ``-``, ``+`` or ``@`` are
    one value. ``Value.for_search(text)`` matches more.

    Attributes:
        text: The value, including the name of its field.
        plain: The value without the name of its field.
        path: The names before the ``=``, if there is one.
        is_address: Whether the text is just an email address.
        spellings: The forms of ``plain`` to look up in an index, where a number sign may be part of the value.
        clue: Letters and digits that every match contains, by which a database can narrow the candidates.
    """

    def __init__(self, text: str, words: bool = False) -> None:
        raw_value = text.strip()
        self.text = _strip_decoration(raw_value) if words else raw_value
        self.is_address = "=" not in text and bool(_ADDRESS.fullmatch(self.text))
        self.path: tuple[str, ...] = ()
        if match := _FIELD.fullmatch(self.text):
            field_name, raw_value = match.groups()
            self.path = tuple(field_name.casefold().split("."))
        self.plain = _strip_decoration(raw_value) if words else raw_value
        self.spellings = tuple(dict.fromkeys((self.plain, _strip_quotes(raw_value), raw_value)))
        clues = re.findall(r"[a-z0-9]+", self.plain.lower())
        self.clue: str = max(clues, key=len, default="")
        self._clues = [clue for clue in clues if clue != "0"]  # JSON may have 25e-2 for 0.25.
        if words and not self.is_address:
            self._text_pattern = _compile_word(self.text)
        else:
            self._text_pattern = _compile_whole(self.text)
        if words and not _ADDRESS.fullmatch(self.plain):
            self._field_pattern = _compile_word(self.plain)
        else:
            self._field_pattern = _compile_whole(self.plain)

    @classmethod
    def for_search(cls, text: str) -> Self:
        """Returns a value that also matches one of several joined words, as ``4711`` does in ``order-4711``.

        An email address still matches only as a whole. A ``*`` at either end stands for any text. Quotes around the
        value and a ``#`` before a number are ignored, and ``Ada <ada@example.com>`` stands for the address.
        """
        return cls(text, words=True)

    def in_text(self, text: str) -> bool:
        return self._has_clues(text) and self._text_pattern.search(text) is not None

    def in_traceback(self, text: str) -> bool:
        """Returns whether the value occurs in a traceback's messages, ignoring files, line numbers and source."""
        return self.in_text(text) and self.in_text(_FRAME.sub("", text))

    def in_field(self, name: str, text: str) -> bool:
        """Returns whether a field with this dotted name and this value matches."""
        if not self._has_clues(text):
            return False
        return self.in_text(text) or self._matches_field(tuple(name.casefold().split(".")), text)

    def in_json(self, body: bytes) -> bool:
        """Returns whether the value occurs in a JSON body's keys or values. Other bodies are searched as text."""
        text = body.decode(errors="replace")
        may_match = self._has_clues(text) and self.clue.encode() in body.lower()
        if not may_match and "\\u" not in text:
            return False
        try:
            if self._in_data(msgspec.json.decode(body), path=()):
                return True
            # A piece of JSON, such as '"team":7', spans several values.
            return '"' in self.text and self.in_text(text)
        except ValueError, RecursionError:
            return self.in_text(text)

    def removed_from(self, text: str, mark: str = "[erased]") -> str:
        """Returns the text with ``mark`` in the place of the value."""
        return self._field_pattern.sub(mark, text)

    def _has_clues(self, text: str) -> bool:
        """Returns whether the text has each word of the value, as every match does. This is far quicker than the
        patterns, whose boundaries are tried at every character."""
        # The patterns also take the two Turkish forms of the letter for an "i".
        folded = text.casefold().replace("\u0131", "i").replace("i\u0307", "i")
        return all(map(folded.__contains__, self._clues))

    def _in_data(self, data: Any, path: tuple[str, ...]) -> bool:
        if isinstance(data, list):
            return any(self._in_data(item, path) for item in data)
        if isinstance(data, dict):
            return any(
                self.in_text(key) or self._in_data(value, (*path, key.casefold())) for key, value in data.items()
            )
        text = data if isinstance(data, str) else msgspec.json.encode(data).decode()
        return self.in_text(text) or self._matches_field(path, text)

    def _matches_field(self, path: tuple[str, ...], text: str) -> bool:
        """Returns whether the field at this path is the one that the value names, and its text matches."""
        if not self.path or path[-len(self.path) :] != self.path:
            return False
        match = self._field_pattern.search(text)
        if match is None:
            return False
        if "*" in self.plain or "@" in self.plain:
            return True  # Other text may surround a wildcard or an address, as in "Ada <ada@example.com>".
        return match[0] == text or text in self.spellings


def _strip_quotes(text: str) -> str:
    match = _QUOTED.fullmatch(text)
    if match is None:
        return text
    content = "".join(match.groups("")).strip()
    return content or text


def _strip_decoration(text: str) -> str:
    """Removes the quotes around a value, the ``#`` before a number, and the name before an address."""
    text = _strip_quotes(text)
    if mailbox := _MAILBOX.fullmatch(text):
        return mailbox[1]
    return _NUMBER_SIGN.sub("", text)


def _compile_whole(text: str) -> re.Pattern[str]:
    """Returns a pattern that matches the text unless it is joined to another word."""
    if not text:
        return re.compile(_NOTHING)
    return _compile_with_boundaries(text, _escape(text), _VALUE_START, _VALUE_END)


def _compile_word(text: str) -> re.Pattern[str]:
    """Returns a pattern that matches the text also among joined words. A ``*`` at either end removes a boundary."""
    literal = text.strip("*")
    if not literal:
        return re.compile(_NOTHING)
    return _compile_with_boundaries(text, _escape(literal), _WORD_START, _WORD_END)


def _compile_with_boundaries(text: str, pattern: str, start: str, end: str) -> re.Pattern[str]:
    """Compiles the pattern for a text, with a boundary at each end where the text has a word character."""
    if text[0].isascii():
        start = f"(?:{start}|(?<={_UNSPACED}))"
    if text[-1].isascii():
        end = f"(?:{end}|(?={_UNSPACED}))"
    if text[0].isalnum() or text[0] == "_":
        pattern = start + pattern
    if text[-1].isalnum() or text[-1] == "_":
        pattern += end
    return re.compile(pattern, re.IGNORECASE)


def _escape(text: str) -> str:
    """Returns a pattern for the literal text, whose ``@`` and ``+`` may be percent-encoded."""
    return re.escape(text).replace("@", "(?:@|%40)").replace(r"\+", r"(?:\+|%2B)")
