"""Removes what phones, mail servers and mailing lists add to a mail.

An addition needs both its wording, which ``boilerplate`` recognizes, and its position: a warning is above everything
else, and a footer is below everything else. A block is removed whole or not at all."""

from typing import NamedTuple

from . import boilerplate
from .html import TextLine
from .signatures import (
    HORIZONTAL_RULE,
    MAX_SIGNATURE_LINES,
    ends_with_signature,
    is_announced,
    is_only_greeting,
    strip_trailing_blanks,
)

_MAX_FOOTER_BLOCKS = 10


class _Block(NamedTuple):
    """Lines that belong together, joined by spaces, and the index of the first."""

    start: int
    text: str


def strip_additions(
    lines: list[TextLine], sender: str, *, is_top: bool = True, is_below_reply: bool = False
) -> list[TextLine]:
    """Returns the lines without warnings, footers and client signatures.

    ``is_top`` says whether they begin the mail. ``is_below_reply`` says whether they follow the last quote, and the
    sender has written above it."""
    lines = _strip_footers(_strip_list_footer(strip_trailing_blanks(lines)), sender, is_below_reply=is_below_reply)
    if is_top:
        others = (block.start for block in _blocks(lines) if not boilerplate.is_external_sender_warning(block.text))
        start = next(others, len(lines))
        if _blocks(lines[:start]):
            lines = lines[start:]
    return strip_trailing_blanks(_strip_client_signatures(lines))


def _strip_list_footer(lines: list[TextLine]) -> list[TextLine]:
    """Removes a mailing list's footer, which is the last paragraph and directly below a horizontal rule."""
    texts = [line.text for line in lines[-MAX_SIGNATURE_LINES:]]
    rule = max((index for index, text in enumerate(texts) if _is_gap(text)), default=None)
    if rule is None or not texts[rule] or is_announced(texts, rule):
        return lines
    return lines[: rule - len(texts)] if boilerplate.is_list_footer(texts[rule + 1 :]) else lines


def _strip_footers(lines: list[TextLine], sender: str, is_below_reply: bool) -> list[TextLine]:
    """Removes the disclaimers and notices that end the lines. A disclaimer must be set apart from the sender's text
    by a heading, a signature, a horizontal rule or the quote."""
    texts = [line.text for line in lines]
    blocks = _blocks(lines)[-_MAX_FOOTER_BLOCKS:]
    end = len(lines)
    needs_boundary = False
    while blocks:
        start, text = blocks.pop()
        above = blocks[-1].text if blocks else ""
        if boilerplate.is_disclaimer(text, above):
            if boilerplate.is_disclaimer_heading(above):
                start, text = blocks.pop()
            needs_boundary = not boilerplate.has_disclaimer_heading(text)
        elif not boilerplate.is_notice(text, above):
            break
        if is_below_reply and not blocks and all(map(_is_gap, texts[:start])):
            return []
        if is_announced(texts, start) or is_only_greeting(texts[:start]):
            break
        if not needs_boundary or ends_with_signature(lines[:start], sender):
            end = start
            needs_boundary = False
    return lines[:end]


def _strip_client_signatures(lines: list[TextLine]) -> list[TextLine]:
    """Removes lines such as "Sent from my iPhone", unless they are announced or part of a wrapped sentence. People
    type both above and below them."""
    texts = ["", *(line.text for line in lines), ""]
    added = set()
    for number, text in enumerate(texts):
        if not boilerplate.is_client_signature(text) or is_announced(texts, number):
            continue
        above = texts[number - 1]
        below = texts[number + 1]
        if boilerplate.is_client_link(below, text):
            added |= {number, number + 1}
        elif not _is_one_sentence(above, text) and not _is_one_sentence(text, below):
            added.add(number)
    return [line for number, line in enumerate(lines, 1) if number not in added]


def _is_one_sentence(above: str, below: str) -> bool:
    """Returns whether a sentence may run from one line into the next. A line in title case is a name."""
    return (above[-1:].isalnum() or above.endswith(",")) and not above.istitle() and below[:1].islower()


def _blocks(lines: list[TextLine]) -> list[_Block]:
    """Splits the lines into blocks. The sender's words may touch an addition, so a paragraph can have several."""
    blocks: list[tuple[int, list[str]]] = []
    above = ""
    for number, line in enumerate(lines):
        text = "" if _is_gap(line.text) else line.text
        if text and above and boilerplate.continues_block(above, text):
            blocks[-1][1].append(text)
        elif text:
            blocks.append((number, [text]))
        above = text
    return [_Block(start, " ".join(texts)) for start, texts in blocks]


def _is_gap(text: str) -> bool:
    return not text or HORIZONTAL_RULE.fullmatch(text[:100]) is not None
