"""Finds a value in payloads and texts. A value matches as a whole, so ``ada@example.com`` is not found in
``nada@example.com``, nor ``4711`` in ``47110``. Upper and lower case are the same."""

import re
from typing import Any, Final

import msgspec

_FIELD: Final = re.compile(r"([^\W\d]\w*(?:\.\w+)*)\s*=\s*([^=].*)", re.DOTALL)
_ADDRESS: Final = re.compile(r"[^\s@*\"]+@[^\s@*\"]+\.\w+")
_QUOTED: Final = re.compile(r"\"([^\"]+)\"|'([^']+)'|“([^”]+)”")
_NUMBER_SIGN: Final = re.compile(r"\A#(?=\d)")
_ESCAPE: Final = (  # of a separator, in a repr, a URL or quoted JSON
    r"(?<=\\[nrt])|(?<=\\xa0)|(?<=%(?:0[9AD]|2[0278CF]|3[ABCD]|5B))|(?<=\\u(?:00(?:2[27]|3[CE]|A0)|20[01].))"
)
_UNSPACED: Final = r"[\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af]"
"""The letters of Thai, Lao, Japanese, Chinese and Korean, which need no space before or after a foreign word."""
_WHOLE: Final = rf"(?:(?<![\w@])(?<!\w[.+-])(?<![^\W\d]'(?<!\bb'))|{_ESCAPE})", r"(?![\w@]|[.+-]\w|%40)"
_WORD: Final = rf"(?:(?<![^\W_])(?<!\d\.(?=\d))|{_ESCAPE})", r"(?![^\W_]|(?<=\d)\.\d)"
_FRAME: Final = re.compile(r'^[ |]*File ".*(?:\n[ |]{4,}.*)*', re.MULTILINE)


class Value:
    """A value to find. ``customer.id=7`` finds it only in fields whose path ends in ``customer.id``.

    By default, words that are joined by ``.``, ``-``, ``+`` or ``@`` are one value. That is what deleting needs. With
    ``words``, the value may be one of them, as ``4711`` is in ``order-4711``, unless it is an email address. A ``*``
    at either end then stands for any text, and quotes around the value and a ``#`` before a number are ignored."""

    def __init__(self, text: str, words: bool = False) -> None:
        self.text = _bare(text.strip()) if words else text.strip()
        self.is_address = "=" not in text and bool(_ADDRESS.fullmatch(self.text))
        field = _FIELD.fullmatch(self.text)
        self.path: tuple[str, ...] = tuple(field[1].casefold().split(".")) if field else ()
        """The names before the ``=``, if there is one."""
        typed = field[2] if field else text.strip()
        self.plain = _bare(typed) if words else typed
        """The value without the name of its field."""
        self.spellings = tuple(dict.fromkeys((self.plain, _unquoted(typed), typed)))
        """The forms of ``plain`` to look up in an index, because the number sign may be part of a stored value."""
        self._in_text = _pattern(self.text, words and not self.is_address)
        self._in_field = _pattern(self.plain, words and not _ADDRESS.fullmatch(self.plain))
        self.clue: str = max(re.findall(r"[a-z0-9]+", self.plain.lower()), key=len, default="")
        """Letters and digits that every match contains, by which a database can narrow the candidates."""

    def in_text(self, text: str) -> bool:
        return self._in_text.search(text) is not None

    def in_traceback(self, text: str) -> bool:
        """Returns whether the value occurs in a traceback's messages, ignoring files, line numbers and source."""
        return self.in_text(text) and self.in_text(_FRAME.sub("", text))

    def in_field(self, name: str, text: str) -> bool:
        """Returns whether a field with this dotted name and this value matches."""
        path = tuple(name.casefold().split("."))
        return self.in_text(text) or self._at(path, text)

    def in_json(self, body: bytes) -> bool:
        """Returns whether the value occurs in a JSON body's keys or values. Other bodies are searched as text."""
        if self.clue.encode() not in body.lower() and b"\\u" not in body:
            return False
        try:
            data = msgspec.json.decode(body)
            # A piece of JSON, such as '"team":7', spans several values.
            return self._in_data(data, ()) or ('"' in self.text and self.in_text(body.decode()))
        except (ValueError, RecursionError):
            return self.in_text(body.decode(errors="replace"))

    def removed_from(self, text: str, mark: str = "[erased]") -> str:
        """Returns the text with ``mark`` in the place of the value."""
        return self._in_field.sub(mark, text)

    def _in_data(self, data: Any, path: tuple[str, ...]) -> bool:
        if isinstance(data, list):
            return any(self._in_data(each, path) for each in data)
        if isinstance(data, dict):
            return any(self.in_text(key) or self._in_data(its, (*path, key.casefold())) for key, its in data.items())
        text = data if isinstance(data, str) else msgspec.json.encode(data).decode()
        return self.in_text(text) or self._at(path, text)

    def _at(self, path: tuple[str, ...], text: str) -> bool:
        if not self.path or path[-len(self.path) :] != self.path:
            return False
        found = self._in_field.search(text)
        is_whole = found is not None and (found[0] == text or text in self.spellings)
        return is_whole or (found is not None and ("*" in self.plain or "@" in self.plain))


def _unquoted(text: str) -> str:
    quoted = _QUOTED.fullmatch(text)
    return (quoted and "".join(quoted.groups("")).strip()) or text


def _bare(text: str) -> str:
    return _NUMBER_SIGN.sub("", _unquoted(text))


def _pattern(text: str, words: bool) -> re.Pattern[str]:
    core = text.strip("*") if words else text
    if not core:
        return re.compile("(?!)")
    before, after = _WORD if words else _WHOLE
    if text[0].isascii():
        before = f"(?:{before}|(?<={_UNSPACED}))"
    if text[-1].isascii():
        after = f"(?:{after}|(?={_UNSPACED}))"
    if not text[0].isalnum() and text[0] != "_":
        before = ""
    if not text[-1].isalnum() and text[-1] != "_":
        after = ""
    literal = re.escape(core).replace("@", "(?:@|%40)").replace(r"\+", r"(?:\+|%2B)")
    return re.compile(before + literal + after, re.IGNORECASE)
