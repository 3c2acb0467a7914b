"""Where messages differ from CommonMark's inline signs: those of faces, paths, products and code format nothing."""

import builtins
import re

from markdown_it import MarkdownIt
from markdown_it.rules_inline import StateInline, emphasis, escape, newline

_SPECIAL = {name.strip("_") for each in vars(builtins).values() for name in dir(each) if name.startswith("__")}
"""Python's names with two underscores on each side."""

_OWN = re.compile(
    rf"""
    (?<=\d)\*{{1,2}}(?=\w) | (?<=\w)\*{{1,2}}(?=\d)                         # 5*2
    | \*\.(?=\w|\*(?!\w))                                                   # *.txt
    | (?<=(?<![\w*])/)\*{{1,2}} | \*{{1,2}}/(?!\S)                          # /* a comment */
    | (?<=/)\*{{1,2}}(?=[/\s]|$) | (?<!\S)\*{{1,2}}(?=/)                    # src/**/tests/*
    | (?<!\S)\*[!-)+-/:-@\[-`{{-~]{{1,3}}\*(?!\S)                           # *_*
    | (?<=(?<![^\s(])[^\w\s])_{{1,3}}(?=[^\w\s](?!\w))                      # ^_^
    | __(?:{"|".join(sorted(_SPECIAL))})__                                  # __init__, but not __important__
    | __(?:all|file|main|path|pycache|version|CLASS|DIR|FILE|FUNCTION|LINE|METHOD)__
    | __[A-Za-z]+(?:_|(?<=[a-z])[A-Z])\w{{0,40}}?__(?!\w)                   # __version_info__
    | (?<=[\w./\\])__[a-z]{{1,40}}__ | __[a-z]{{1,40}}__(?=\.\w|[(\[/\\])
    | \[[^][\n]{{0,100}}\]\(\)                                              # call[name]()
    | (?<=[$@])_ | (?<=['"])_(?=['"])                                       # $_
    | (?<![^\s(,])_(?=\.\w|[,)])                                            # _.map((_, x) => x)
    """,
    re.VERBOSE,
)
_ESCAPE = re.compile(r"(?<!\S)\\([*_~`[])|(?<!\S)\\[@#:](?=\w)|^\\[-+#>|<]", re.MULTILINE)
_OPENING, _CLOSING, _ENDING = frozenset("([{"), frozenset(")]}"), frozenset(")]},;:!?")
_ESCAPED_NUMBER = re.compile(r"(?:^|\n)\d{1,9}\Z")  # 1986\. is no item of a list


def change_signs(markdown: MarkdownIt) -> None:
    rules = markdown.inline.ruler
    rules.at("escape", _escape)
    rules.at("emphasis", _emphasis)
    rules.at("newline", _newline)
    rules.before("emphasis", "own", _own)
    markdown.disable("entity")  # who writes &nbsp; writes about it


def _own(state: StateInline, silent: bool) -> bool:
    found = _OWN.match(state.src, state.pos, state.posMax)
    if found is None:
        return False
    if not silent:
        state.append_pending(found[0])
    state.pos = found.end()
    return True


def _escape(state: StateInline, silent: bool) -> bool:
    r"""The backslash of ``\*no emphasis\*`` is not shown. Those of ``C:\_old``, ``^\d+\.`` and ``¯\_(ツ)_/¯`` are."""
    start = state.pos
    sign = state.src[start + 1 : min(start + 2, state.posMax)]
    if state.src[start] != "\\" or not sign or sign.isalnum() or sign.isspace():
        return False
    escaped: set[str] = state.env.setdefault("escaped", set())  # what begins with one ends with one
    found = _ESCAPE.match(state.src, start)
    end = {"[": "]"}.get(sign, sign)
    if found and (not found[1] or state.src.find(end, start + 2) > 0):
        escaped.add(end)
    elif sign not in escaped and not (sign in ".)" and _ESCAPED_NUMBER.search(state.src, max(0, start - 10), start)):
        if not silent:
            state.append_pending(f"\\{sign}")
        state.pos += 2
        return True
    return escape(state, silent)


def _emphasis(state: StateInline, silent: bool) -> bool:
    """Nothing begins behind a closing bracket, as in ``[a-z]*``, or ends behind an opening one. Chinese, Japanese and
    Korean have no spaces around ``**「…」**``."""
    start, count = state.pos, len(state.delimiters)
    if not emphasis.tokenize(state, silent):
        return False
    before, after = state.src[max(0, start - 1) : start], state.src[state.pos : state.pos + 1]
    for delimiter in state.delimiters[count:]:
        delimiter.open &= before not in _CLOSING and after not in _ENDING
        delimiter.close &= before not in _OPENING
        if state.src[start] == "*":
            delimiter.open |= _is_wide(before) and after.strip() != ""
            delimiter.close |= _is_wide(after) and before.strip() != ""
    return True


def _newline(state: StateInline, silent: bool) -> bool:
    """Keeps the margin of the next line, because people paste code."""
    start = state.pos + 1
    if not newline(state, silent):
        return False
    if not silent and start < state.pos:
        state.push("margin", "", 0).content = state.src[start : state.pos].expandtabs(4)
    return True


def _is_wide(character: str) -> bool:
    return "\u2e80" <= character <= "\uffef"
