"""Block rules that adapt CommonMark to chat messages: no typed text disappears, and a line below a quote or a list
does not continue it lazily."""

import re
from functools import cache

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock, blockquote, fence, heading, hr, list_block, reference, table
from pygments.lexers import get_all_lexers

MAX_CELLS = 5_000

_LANGUAGES_WITHOUT_LEXER = ("csv", "log", "math", "mermaid", "plain", "plaintext", "txt")
_EMPTY_ITEM = re.compile(r"(?:[-+*]|\d{1,9}[.)])\s*")
_CRON = re.compile(r"\*(?: [\d*,/-]+){4}(?: |$)")  # * * * * * command
_NOT_A_QUOTE = re.compile(r">(?:\s*$|=|\d|[:;]['-]?[()\[\]/|DOP])")  # alone, >=5, >5 and >:(
_EMPTY_HEADING = re.compile(r"#+[\s#]*")


def install_block_rules(markdown: MarkdownIt) -> None:
    """Replaces the parser's block rules with those of this module, and disables setext headings."""
    # A rule's "alt" lists the blocks that it can interrupt. To ask whether it does, the parser calls the rule with
    # ``silent``, and the rule then produces no tokens.
    ends = ["paragraph", "reference", "blockquote"]
    rules = markdown.block.ruler
    rules.at("table", _table, {"alt": ["paragraph", "reference"]})
    rules.at("fence", _fence, {"alt": [*ends, "list"]})
    rules.at("blockquote", _quote, {"alt": [*ends, "list"]})
    rules.at("hr", _horizontal_rule, {"alt": [*ends, "list"]})
    rules.at("list", _list, {"alt": ends})
    rules.at("reference", _link_definition)
    rules.at("heading", _heading, {"alt": ends})
    rules.before("paragraph", "ends_container", _ends_container, {"alt": ["paragraph", "blockquote"]})
    markdown.disable("lheading")  # a line of dashes may be meant as a rule between two paragraphs


def _ends_container(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Returns whether a line ends the paragraph or quote above it, because it lacks the quote's ``>`` or is indented
    no further than the list. The rule only terminates blocks, and never produces a token."""
    below_list = state.sCount[start] < state.blkIndent and state.sCount[start] <= state.listIndent
    return silent and (state.parentType == "blockquote" or below_list)


def _fence(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Parses a fenced code block. Text after the opening fence is code too, unless it names a language, and so is
    text before the closing fence on the same line. An unclosed fence without code stays text."""
    if silent:
        return fence(state, start, end, True)
    if not fence(state, start, end, False):
        return False
    token = state.tokens[-1]
    closed = state.line > start + 1 and _line_text(state, state.line - 1).startswith(token.markup)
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
    """Returns whether a fence's info string names a language, possibly with attributes: ``js {1,3} title="a"``."""
    word, _, attributes = text.partition(" ")
    return word.lower() in _languages() and (not attributes or attributes[0] in "{[" or "=" in attributes)


@cache
def _languages() -> frozenset[str]:
    return frozenset(name for _, names, _, _ in get_all_lexers(plugins=False) for name in names).union(
        _LANGUAGES_WITHOUT_LEXER
    )


def _quote(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Parses a block quote. A single line such as ``>``, ``>=5`` or ``>:(`` stays text."""
    continues = start + 1 < end and _line_text(state, start + 1).startswith(">")
    return (continues or not _NOT_A_QUOTE.match(_line_text(state, start))) and blockquote(state, start, end, silent)


def _horizontal_rule(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    return not _CRON.match(_line_text(state, start)) and hr(state, start, end, silent)


def _list(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Parses a list, unless its first line is a cron expression or a marker without content."""
    line = _line_text(state, start)
    has_text = start + 1 < end and not state.isEmpty(start + 1) and state.sCount[start + 1] > state.sCount[start]
    is_list = (has_text or not _EMPTY_ITEM.fullmatch(line)) and not _CRON.match(line)
    return is_list and list_block(state, start, end, silent)


def _heading(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    return not _EMPTY_HEADING.fullmatch(_line_text(state, start)) and heading(state, start, end, silent)


def _link_definition(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Parses a link reference definition, ``[name]: address``, if the name occurs again in the message. An unused one
    stays visible as text."""
    line = _line_text(state, start)
    if not line.startswith("["):
        return False
    name = f"{line.partition(']')[0]}]".lower()
    return state.src.lower().count(name) > 1 and reference(state, start, end, silent)


def _table(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Parses a table, unless a row is longer than the header or the table could exceed ``MAX_CELLS``.

    The extra cells of a long row would disappear. Short rows are padded, so a short text could produce 65,000
    cells."""
    columns = _count_cells(_line_text(state, start))
    first_allowed_line = state.env.get("no_table_before", 0)
    if start < first_allowed_line or columns * (end - start) > MAX_CELLS or not table(state, start, end, silent=True):
        return False
    for line in range(start + 2, end):
        if state.isEmpty(line):
            break
        if _count_cells(_line_text(state, line)) > columns:
            state.env["no_table_before"] = line
            return False
    return silent or table(state, start, end, silent=False)


def _count_cells(row: str) -> int:
    row = row.strip().replace("\\|", "")
    return row.removeprefix("|").removesuffix("|").count("|") + 1


def _line_text(state: StateBlock, line: int) -> str:
    """Returns the text of a line, without its indentation."""
    return state.src[state.bMarks[line] + state.tShift[line] : state.eMarks[line]]
