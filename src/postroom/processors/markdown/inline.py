"""Inline rules that adapt CommonMark to chat messages: the punctuation in emoticons, paths, arithmetic and code is
not treated as markup."""

import builtins
import re

from markdown_it import MarkdownIt
from markdown_it.rules_inline import StateInline, emphasis, escape, newline

_DUNDER_NAMES = {name.strip("_") for value in vars(builtins).values() for name in dir(value) if name.startswith("__")}
"""The names of Python's special attributes, such as ``init`` for ``__init__``."""

_LITERAL = re.compile(
    rf"""
    (?<=\d)\*{{1,2}}(?=\w) | (?<=\w)\*{{1,2}}(?=\d)                         # 5*2
    | \*\.(?=\w|\*(?!\w))                                                   # *.txt
    | (?<=(?<![\w*])/)\*{{1,2}} | \*{{1,2}}/(?!\S)                          # /* a comment */
    | (?<=/)\*{{1,2}}(?=[/\s]|$) | (?<!\S)\*{{1,2}}(?=/)                    # src/**/tests/*
    | (?<!\S)\*[!-)+-/:-@\[-`{{-~]{{1,3}}\*(?!\S)                           # *_*
    | (?<=(?<![^\s(])[^\w\s])_{{1,3}}(?=[^\w\s](?!\w))                      # ^_^
    | __(?:{"|".join(sorted(_DUNDER_NAMES))})__                                  # __init__, but not __important__
    | __(?:all|file|main|path|pycache|version|CLASS|DIR|FILE|FUNCTION|LINE|METHOD)__
    | __[A-Za-z]+(?:_|(?<=[a-z])[A-Z])\w{{0,40}}?__(?!\w)                   # __version_info__
    | (?<=[\w./\\])__[a-z]{{1,40}}__ | __[a-z]{{1,40}}__(?=\.\w|[(\[/\\])
    | \[[^][\n]{{0,100}}\]\(\)                                              # call[name]()
    | (?<=[$@])_ | (?<=['"])_(?=['"])                                       # $_
    | (?<![^\s(,])_(?=\.\w|[,)])                                            # _.map((_, x) => x)
    """,
    re.VERBOSE,
)
"""Matches text in which ``*``, ``_`` or brackets are literal, and not markup."""
_ESCAPE = re.compile(r"(?<!\S)\\([*_~`[])|(?<!\S)\\[@#:](?=\w)|^\\[-+#>|<]", re.MULTILINE)
_OPENING, _CLOSING, _ENDING = frozenset("([{"), frozenset(")]}"), frozenset(")]},;:!?")
_ESCAPED_NUMBER = re.compile(r"(?:^|\n)\d{1,9}\Z")  # 1986\. is not a list item


def install_inline_rules(markdown: MarkdownIt) -> None:
    """Replaces the parser's inline rules with those of this module, and disables HTML entities."""
    rules = markdown.inline.ruler
    rules.at("escape", _escape)
    rules.at("emphasis", _emphasis)
    rules.at("newline", _newline)
    rules.before("emphasis", "literal", _literal)
    markdown.disable("entity")  # somebody who types &nbsp; wants it to be shown


def _literal(state: StateInline, silent: bool) -> bool:
    """Consumes text that matches ``_LITERAL`` as plain text, so that it starts no emphasis or link."""
    match = _LITERAL.match(state.src, state.pos, state.posMax)
    if match is None:
        return False
    if not silent:
        state.append_pending(match[0])
    state.pos = match.end()
    return True


def _escape(state: StateInline, silent: bool) -> bool:
    r"""Parses a backslash, and treats it as an escape only where it appears to be meant as one.

    The backslashes of ``\*no emphasis\*`` are hidden. Those of ``C:\_old``, ``^\d+\.`` and ``¯\_(ツ)_/¯`` stay."""
    start = state.pos
    sign = state.src[start + 1 : min(start + 2, state.posMax)]
    if state.src[start] != "\\" or not sign or sign.isalnum() or sign.isspace():
        return False
    escaped: set[str] = state.env.setdefault("escaped", set())  # closing markers whose opening one was escaped
    match = _ESCAPE.match(state.src, start)
    closing_sign = {"[": "]"}.get(sign, sign)
    if match and (not match[1] or state.src.find(closing_sign, start + 2) > 0):
        escaped.add(closing_sign)
    elif sign not in escaped and not (sign in ".)" and _ESCAPED_NUMBER.search(state.src, max(0, start - 10), start)):
        if not silent:
            state.append_pending(f"\\{sign}")
        state.pos += 2
        return True
    return escape(state, silent)


def _emphasis(state: StateInline, silent: bool) -> bool:
    """Parses emphasis delimiters. Emphasis cannot open after a closing bracket, as in ``[a-z]*``, or close after an
    opening one.

    Asterisks next to Chinese, Japanese or Korean text need no spaces around them, as in ``**「…」**``."""
    start = state.pos
    count = len(state.delimiters)
    if not emphasis.tokenize(state, silent):
        return False
    before = state.src[max(0, start - 1) : start]
    after = state.src[state.pos : state.pos + 1]
    for delimiter in state.delimiters[count:]:
        delimiter.open &= before not in _CLOSING and after not in _ENDING
        delimiter.close &= before not in _OPENING
        if state.src[start] == "*":
            delimiter.open |= _is_cjk(before) and after.strip() != ""
            delimiter.close |= _is_cjk(after) and before.strip() != ""
    return True


def _newline(state: StateInline, silent: bool) -> bool:
    """Parses a line break, and keeps the next line's indentation, because people paste code."""
    start = state.pos + 1
    if not newline(state, silent):
        return False
    if not silent and start < state.pos:
        state.push("margin", "", 0).content = state.src[start : state.pos].expandtabs(4)
    return True


def _is_cjk(character: str) -> bool:
    """Returns whether a character is in the Unicode range of Chinese, Japanese and Korean."""
    return "\u2e80" <= character <= "\uffef"
