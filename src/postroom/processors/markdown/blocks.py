"""Where messages differ from CommonMark's blocks: nothing that somebody has typed disappears, and what stands below a
quote or a list does not belong to it."""

import re
from functools import cache

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock, blockquote, fence, heading, hr, list_block, reference, table
from pygments.lexers import get_all_lexers

MOST_CELLS = 5_000

_NO_LEXERS = ("csv", "log", "math", "mermaid", "plain", "plaintext", "txt")
_EMPTY_ITEM = re.compile(r"(?:[-+*]|\d{1,9}[.)])\s*")
_CRON = re.compile(r"\*(?: [\d*,/-]+){4}(?: |$)")  # * * * * * command
_NO_QUOTE = re.compile(r">(?:\s*$|=|\d|[:;]['-]?[()\[\]/|DOP])")  # alone, >=5, >5 and >:(
_EMPTY_HEADING = re.compile(r"#+[\s#]*")


def change_blocks(markdown: MarkdownIt) -> None:
    ends = ["paragraph", "reference", "blockquote"]
    rules = markdown.block.ruler
    rules.at("table", _table, {"alt": ["paragraph", "reference"]})
    rules.at("fence", _code, {"alt": [*ends, "list"]})
    rules.at("blockquote", _quote, {"alt": [*ends, "list"]})
    rules.at("hr", _rule, {"alt": [*ends, "list"]})
    rules.at("list", _list, {"alt": ends})
    rules.at("reference", _definition)
    rules.at("heading", _heading, {"alt": ends})
    rules.before("paragraph", "outside", _outside, {"alt": ["paragraph", "blockquote"]})
    markdown.disable("lheading")  # the line below may be a rule between two paragraphs


def _outside(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """The parser asks whether this line ends the paragraph or quote above it. It does if it lacks the quote's sign or
    has no more margin than the list."""
    below_list = state.sCount[start] < state.blkIndent and state.sCount[start] <= state.listIndent
    return silent and (state.parentType == "blockquote" or below_list)


def _code(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Text behind the opening backticks is code too, unless it names a language. So is what stands before the closing
    ones on their line."""
    if silent or not fence(state, start, end, False):
        return silent and fence(state, start, end, True)
    token = state.tokens[-1]
    closed = state.line > start + 1 and _line(state, state.line - 1).startswith(token.markup)
    if not closed and not token.content.strip() and (not token.info.strip() or _is_language(token.info.strip())):
        state.tokens.pop()  # there is no code
        state.line = start
        return False
    lines = token.content.removesuffix("\n").split("\n") if token.content else []
    if state.line - start < len(lines) + 2:  # no line has only the closing backticks
        last = next((number for number, line in enumerate(lines) if line.rstrip().endswith(token.markup)), None)
        if last is not None:
            rest = lines[last].rstrip().removesuffix(token.markup)
            lines = [*lines[:last], rest] if rest.strip() else lines[:last]
            state.line = start + last + 2
            token.map = [start, state.line]
    if token.info.strip() and not _is_language(token.info.strip()):
        lines.insert(0, token.info.strip())
        token.info = ""
    token.content = "".join(f"{line}\n" for line in lines)
    return True


def _is_language(text: str) -> bool:
    """Whether the text names a language, perhaps with attributes: ``js {1,3} title="a"``."""
    word, _, attributes = text.partition(" ")
    return word.lower() in _languages() and (not attributes or attributes[0] in "{[" or "=" in attributes)


@cache
def _languages() -> frozenset[str]:
    return frozenset(name for _, names, _, _ in get_all_lexers(plugins=False) for name in names).union(_NO_LEXERS)


def _quote(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    goes_on = start + 1 < end and _line(state, start + 1).startswith(">")
    return (goes_on or not _NO_QUOTE.match(_line(state, start))) and blockquote(state, start, end, silent)


def _rule(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    return not _CRON.match(_line(state, start)) and hr(state, start, end, silent)


def _list(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    line = _line(state, start)
    has_text = start + 1 < end and not state.isEmpty(start + 1) and state.sCount[start + 1] > state.sCount[start]
    is_list = (has_text or not _EMPTY_ITEM.fullmatch(line)) and not _CRON.match(line)
    return is_list and list_block(state, start, end, silent)


def _heading(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    return not _EMPTY_HEADING.fullmatch(_line(state, start)) and heading(state, start, end, silent)


def _definition(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """``[name]: address`` is shown, unless a link of the same message uses the name."""
    line = _line(state, start)
    if not line.startswith("["):
        return False
    name = f"{line.partition(']')[0]}]".lower()
    return state.src.lower().count(name) > 1 and reference(state, start, end, silent)


def _table(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """A row may be shorter than the first one, and is then filled up, so that a short text could have 65,000 cells.
    If one is longer, its last cells would disappear, so that is no table."""
    columns = _cells(_line(state, start))
    refused = state.env.get("no_table_before", 0)
    if start < refused or columns * (end - start) > MOST_CELLS or not table(state, start, end, True):
        return False
    for line in range(start + 2, end):
        if state.isEmpty(line):
            break
        if _cells(_line(state, line)) > columns:
            state.env["no_table_before"] = line
            return False
    return silent or table(state, start, end, False)


def _cells(row: str) -> int:
    row = row.strip().replace("\\|", "")
    return row.removeprefix("|").removesuffix("|").count("|") + 1


def _line(state: StateBlock, line: int) -> str:
    return state.src[state.bMarks[line] + state.tShift[line] : state.eMarks[line]]
