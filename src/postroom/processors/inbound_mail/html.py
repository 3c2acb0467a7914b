"""Converts the HTML of a mail to lines of text, in linear time.

Existing libraries do not report which lines the mail client has marked as a quote or a signature. Quoted lines begin
with ">", as in plain text."""

import re
from enum import Enum, auto
from html import unescape
from typing import NamedTuple

MAX_TEXT_LENGTH = 500_000  # characters


class ElementMark(Enum):
    """How the mail client has marked the element around a line. This is only a hint, because people type into all of
    these elements. ``OLD_MAIL`` is an earlier mail that is included without being quoted. ``TYPED`` is plain text
    whose leading ">" was typed by the sender."""

    NONE = auto()
    SIGNATURE = auto()
    QUOTE = auto()
    OLD_MAIL = auto()
    TYPED = auto()


class TextLine(NamedTuple):
    """A line of text, and the mark of the element that contains it. ``is_colored`` says that somebody has colored a
    part of it in a mail client's editor."""

    text: str
    mark: ElementMark = ElementMark.NONE
    is_colored: bool = False


_PARAGRAPH_TAGS = re.compile("p|h[1-6]|[uo]l")
_BLOCK_TAGS = re.compile(
    f"{_PARAGRAPH_TAGS.pattern}|address|article|body|blockquote|center|d[dlt]|div|footer|form|header|hr|li|main|pre|section"
    "|signature|table|tr"
)
_INVISIBLE_TAGS = frozenset(["script", "style", "title", "template", "xml"])
_TAG = re.compile(r"<(?:(/?)([a-z][a-z0-9:]*+)|[!?/])[^<>]*+(?:>|(?=</(?:body|html)))", re.IGNORECASE)
_COMMENT = re.compile(r"(?s)<!(?=--).*?(?:--!?>|(?=</style)|\Z)")  # "<!-->" is a comment too
_ATTRIBUTE = re.compile(
    r"\b(alt|class|color|id|href|name|src|start|style|type)\s*=\s*(?:\"([^\"]*)\"|'([^']*)'|([^\s\"'>]+))",
    re.IGNORECASE,
)

_SIGNATURE = re.compile(r"signature|_sig\b")
_OLD_MAIL = re.compile(r"yahoo_quoted|name=quote\b|reference-message|olk_src_body_section|isreplycontent")
_HEADER = re.compile(r"divrplyfwdmsg|stopspelling|zwchr|border-top:\s?solid #(?:e1e1e1|b5c4df)|border-top-color")
"""Matches the markup with which Outlook, Hotmail and Zimbra begin an earlier mail, which has no element of its
own."""

_INDENTED = re.compile(r"(?i)^(?=.*\b40px).*border:\s*(?:none|medium)|^(?: ?margin-\w+: ?0\w{,2};?)+$")
"""Matches the style of a blockquote that a browser's editor uses for indentation, and not for a quote."""

_GRAY = re.compile(r"(?i)|black|white|gr[ae]y|#(\w\w?)\1\1")
"""Matches the colors of ordinary text. Editors write other colors as ``<font color>``, and templates use styles."""

_EMOJI = re.compile(r"(?=.*[^\x00-\xff])(?:[^\w\s]|\d|_){1,20}")
"""Matches the alt text of an emoji, which Gmail and others send as an image."""


def to_lines(html: str, images: dict[ElementMark, set[str]]) -> list[TextLine]:
    """Converts HTML to lines of text. Adds the Content-ID of each inline image to ``images``, under the mark of its
    position. It stops early once there are more than ``MAX_TEXT_LENGTH`` lines."""
    reader = _LineBuilder(images)
    html = re.sub(r"&#[xX]?[0-9a-fA-F]{8,};?", "", _COMMENT.sub("", html))  # unescape() fails for long numbers
    position = 0
    for tag in _TAG.finditer(html):
        reader.text(html[position : tag.start()])
        position = tag.end()
        if tag[1]:
            reader.end(tag[2].lower())
        elif tag[2]:
            reader.start(tag[2].lower(), tag[0])
        if len(reader.lines) > MAX_TEXT_LENGTH:
            return reader.lines  # the caller reports the text as truncated
    reader.text(html[position:])
    reader.end_line()
    return reader.lines


class _LineBuilder:
    """Builds ``lines`` from the start tags, end tags and text of an HTML document."""

    def __init__(self, images: dict[ElementMark, set[str]]) -> None:
        self.lines: list[TextLine] = []
        self._images = images
        self._line: list[str] = []
        self._quotes: list[bool] = []  # for each blockquote that is open, whether its lines are quoted
        self._lists: list[int] = []  # the next number of each open list, or 0 for bullets
        self._pre_depth = 0
        self._skipped_tag = ""  # the invisible element whose content is being skipped
        self._marked_tag = ""  # the open element that the mail client has marked
        self._marked_depth = 0  # how many elements of that name are open, from it inward
        self._mark = ElementMark.NONE  # the mark of the lines in that element
        self._below_header = False
        self._is_in_color = False
        self._is_line_colored = False
        self._link = ""
        self._link_text: list[str] = []

    def text(self, text: str) -> None:
        """Adds text to the current line, collapsing white space except in ``<pre>``."""
        if self._skipped_tag or not text:
            return
        self._is_line_colored |= self._is_in_color and not text.isspace()
        if self._pre_depth:
            first, *others = text.split("\n")
            self._line.append(first)
            for line in others:
                self.end_line()
                self._line.append(line)
        else:
            self._line.append(re.sub(r"[ \t\r\n\f]+", " ", text))
        if self._link:
            self._link_text.append(text)

    def start(self, name: str, tag: str) -> None:
        """Handles a start tag. ``tag`` is its whole source, with the attributes."""
        attributes = _attributes(tag)
        if name == "img" and (source := attributes.get("src", "")).startswith("cid:"):
            self._images[ElementMark.OLD_MAIL if self._below_header else self._current_mark()].add(source[4:])
        if name == "img" and _EMOJI.fullmatch(unescape(attributes.get("alt", ""))):
            self.text(attributes["alt"])
        if self._skipped_tag:
            return
        if name in _INVISIBLE_TAGS and not tag.endswith("/>"):
            self._skipped_tag = name
            return
        if self._marked_tag == "p" and _BLOCK_TAGS.fullmatch(name):  # </p> may be missing
            self._end_mark()
        if name == self._marked_tag:
            self._marked_depth += 1
        if (attributes and name not in ("a", "img")) or name == "signature":
            self._start_mark(name, attributes)
        if name == "br":
            self.end_line()
        elif _BLOCK_TAGS.fullmatch(name):
            self.end_block()
            if name == "li":
                self._line.append(self._next_bullet())
            elif name in ("ol", "ul"):
                self._lists.append(_first_number(attributes) if name == "ol" else 0)
            elif name == "blockquote":
                self._quotes.append(any(self._quotes[-1:]) or not _INDENTED.search(attributes.get("style", "")))
        elif name in ("td", "th"):
            self._line.append(" ")
        elif name == "a":
            self._link, self._link_text = unescape(attributes.get("href", "")), []
        elif name == "font" and not _GRAY.fullmatch(attributes.get("color", "")):
            self._is_in_color = True
        if name == "pre":
            self._pre_depth += 1

    def _start_mark(self, name: str, attributes: dict[str, str]) -> None:
        """Starts a marked section if the element's name or attributes identify a signature or an earlier mail. Marks
        within quotes or other marked sections are ignored."""
        marks = f"{attributes.get('class', '')} {attributes.get('id', '')} name={attributes.get('name', '')}".lower()
        if self._current_mark() is ElementMark.QUOTE:
            return
        is_header = _HEADER.search(f"{marks} {attributes.get('style', '').lower()}") is not None
        self._below_header |= is_header
        is_old = is_header or _OLD_MAIL.search(marks)
        if name != "hr" and not self._marked_tag and (is_old or _SIGNATURE.search(f"{name} {marks}")):
            self.end_block()
            self._marked_tag = name
            self._marked_depth = 1
            self._mark = ElementMark.OLD_MAIL if is_old else ElementMark.SIGNATURE

    def _end_mark(self) -> None:
        self.end_block()
        self._marked_tag, self._mark = "", ElementMark.NONE

    def end(self, name: str) -> None:
        """Handles an end tag."""
        if self._skipped_tag:
            if name == self._skipped_tag:
                self._skipped_tag = ""
            return
        if _BLOCK_TAGS.fullmatch(name):
            self.end_block()
        if _PARAGRAPH_TAGS.fullmatch(name) and self.lines and self.lines[-1].text.strip("> "):
            self.end_line()
        if name == "blockquote":
            del self._quotes[-1:]
        elif name in ("ol", "ul"):
            del self._lists[-1:]
        elif name == "pre":
            self._pre_depth = max(0, self._pre_depth - 1)
        elif name == "font":
            self._is_in_color = False
        elif name == "a" and self._link:
            self._end_link()
        if name == self._marked_tag:
            self._marked_depth -= 1
            if not self._marked_depth:
                self._end_mark()

    def _current_mark(self) -> ElementMark:
        return ElementMark.QUOTE if any(self._quotes[-1:]) else self._mark

    def _next_bullet(self) -> str:
        """Returns the prefix of the next list item, such as "- " or "3. ", and advances the list's number."""
        number = self._lists[-1] if self._lists else 0
        if not number:
            return "- "
        self._lists[-1] += 1
        return f"{number}. "

    def _end_link(self) -> None:
        """Appends the link's URL in parentheses, unless the link's text is empty or part of the URL."""
        text = unescape("".join(self._link_text)).strip()
        link = self._link
        self._link = ""
        if link.startswith(("http://", "https://")) and text and text.rstrip("/") not in link:
            self._line.append(f" ({link})")

    def end_block(self) -> None:
        """Ends the current line at the boundary of a block element, or discards it if it is blank."""
        if "".join(self._line).strip(" "):
            self.end_line()
        self._line = []

    def end_line(self) -> None:
        """Appends the current line to ``lines``, with the prefix "> " if it is quoted."""
        line = unescape("".join(self._line)).replace("\xa0", " ")
        self._line = []
        line = line.rstrip() if self._pre_depth else re.sub(r" {2,}", " ", line).strip()
        mark = self._current_mark()
        text = f"> {line}".rstrip() if mark is ElementMark.QUOTE else line
        self.lines.append(TextLine(text, mark, self._is_line_colored))
        self._is_line_colored = False


def _first_number(attributes: dict[str, str]) -> int:
    """Returns the first number of an ordered list, or 0 if it is numbered with letters or Roman numerals."""
    if attributes.get("type", "1") != "1" or re.search("alpha|latin|roman", attributes.get("style", "")):
        return 0
    start = attributes.get("start", "1")
    return int(start) if re.fullmatch("[0-9]{1,6}", start) else 1


def _attributes(tag: str) -> dict[str, str]:
    """Returns the relevant attributes of a tag by their lower-case names. Of duplicates, the first one wins."""
    return {name.lower(): "".join(values) for name, *values in reversed(_ATTRIBUTE.findall(tag[:4000]))}
