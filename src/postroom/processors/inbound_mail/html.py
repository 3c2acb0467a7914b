"""Text from the HTML of mails, in linear time.

Libraries for this do not tell what is quoted, and what is a signature. Here quoted lines begin with ">", as in mails
without HTML, and there are marks for signatures and for the place where an old mail begins.
"""

import re
from html import unescape

MOST_TAGS = 40_000  # what is behind them is left out

OLD_MAIL = "\x01"
"""A line where the mail program says that the old mail begins."""

SIGNATURE = "\x02"
"""The beginning of a line that the program has marked as a signature."""

QUOTE = ">\x03"
"""The beginning of a line that a mail program has quoted. People write ">" too."""

PASSAGE = ">\x04"
"""The beginning of a line that a program or a person has quoted."""

MARKS = ">\x03\x04 "
"""The characters before the text of a quoted line."""

_SPACED = frozenset(["p", "h1", "h2", "h3", "h4", "h5", "h6", "ul", "ol"])
_BLOCKS = _SPACED | {
    "address",
    "article",
    "body",
    "blockquote",
    "center",
    "dd",
    "div",
    "dl",
    "dt",
    "footer",
    "form",
    "header",
    "hr",
    "li",
    "main",
    "pre",
    "section",
    "table",
    "tr",
}
_UNSEEN = frozenset(["script", "style", "title", "template", "xml"])
_TAG = re.compile(r"/?([a-z][a-z0-9:]*)")
_ATTRIBUTE = re.compile(
    r"\b(alt|cite|class|id|href|name|src|start|style|type)\s*=\s*(?:\"([^\"]*)\"|'([^']*)'|([^\s\"'>]+))",
    re.IGNORECASE,
)

# Classes, ids and names that mail programs give to parts of a mail. Outlook puts x_ before those in a mail that it
# answers, and Yahoo some letters and digits.
_SIGNATURES = re.compile(
    r"(?:^|\s)(?:x_)*(?:gmail_signature|gmail_signature_prefix|moz-signature|signature|applemailsignature"
    r"|ms-outlook-mobile-signature|protonmail_signature_block|ymail_android_signature|mobile-signature|composer_signature"
    r"|name=messagesignaturesection|_rc_sig|zm-_id_-sgn\w*|tutanota_signature|front-signature)(?:\s|$)"
)
_QUOTES = re.compile(
    r"(?:^|\s)(?:x_)*(?:gmail_attr|moz-cite-prefix|reply-intro|protonmail_quote|tutanota_quote|\w*yahoo_quoted|zmail_extra"
    r"|name=messagereplysection|name=quote|ms-outlook-mobile-reference-message|mail-editor-reference-message-container"
    r"|olk_src_body_section|isreplycontent|orimsghtmlseperator)(?:\s|$)"
)
_OLD_MAIL = re.compile(
    r"divrplyfwdmsg|stopspelling|replysplit|zwchr|border:\s?none;\s?border-top:\s?solid #(?:e1e1e1|b5c4df) 1\.0pt"
    r"|border-top-color:\s?rgb\(229, 229, 229\)"
)
"""Where Outlook, Hotmail, Zimbra and Windows Mail begin the old mail. It is not in an element of its own."""

_INDENTED = re.compile(r"margin:[^;]*\b40px;\s*border:\s*(?:none|medium)")
"""How browsers indent a paragraph. They use the element for quotes."""

_EMOJI = re.compile(r"(?=.*[^\x00-\xff])(?:[^\w\s]|\d|_){1,20}")
"""Gmail and others send pictures of them."""


def to_text(html: str) -> tuple[str, set[str]]:
    """The text, and the Content-IDs of images that are only in quotes and signatures."""
    reader = _Reader()
    html = re.sub(r"&#[xX]?[0-9a-fA-F]{8,};?", "", html)  # no character; unescape() fails for long ones
    first, *pieces = _without_comments(html).split("<", MOST_TAGS)
    reader.text(first)
    for piece in pieces[: MOST_TAGS - 1]:
        tag, closed, text = piece.partition(">")
        name = _TAG.match(tag[:50].lower())
        if name is None and not tag.startswith(("!", "?", "/")):
            reader.text("<" + piece)  # a "<" that is text
        elif closed:
            if name is not None:
                (reader.end if tag[0] == "/" else reader.start)(name[1], tag)
            reader.text(text)
    reader.end_line()
    return "\n".join(reader.lines), reader.dropped_images - reader.images


def _without_comments(html: str) -> str:
    first, *others = html.split("<!--")
    return first + "".join(other.partition("-->")[2] for other in others)


class _Reader:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self.images: set[str] = set()
        self.dropped_images: set[str] = set()
        self._line: list[str] = []
        self._quotes: list[str] = []  # the mark of each quote that is open
        self._lists: list[int] = []  # the next number in each list that is open, 0 if it has none
        self._pre = 0
        self._dropping = ""  # the element that is left out, until it ends
        self._marked = ""  # the element that the program has marked, until it ends
        self._open = 0  # how many elements of this name are open since then
        self._mark = ""  # of the lines in it
        self._is_old = False
        self._link = ""
        self._link_text: list[str] = []

    def text(self, text: str) -> None:
        if self._dropping or not text:
            return
        if self._pre:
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
        attributes = _attributes(tag) if name in _ATTRIBUTED else {}
        if name == "img" and (source := attributes.get("src", "")).startswith("cid:"):
            is_old = self._is_old or self._quote() == QUOTE or self._mark or self._dropping
            (self.dropped_images if is_old else self.images).add(source[4:])
        if name == "img" and _EMOJI.fullmatch(unescape(attributes.get("alt", ""))):
            self.text(attributes["alt"])
        if self._dropping:
            return
        if name in _UNSEEN:
            self._dropping = name
            return
        if self._marked == "p" and name in _BLOCKS:  # </p> may be missing
            self._end_mark()
        self._open += name == self._marked
        if attributes and name not in ("a", "img"):
            self._find_mark(name, attributes)
        if name == "br":
            self.end_line()
        elif name in _BLOCKS:
            self.end_block()
            if name == "li":
                self._line.append(self._item())
            elif name in ("ol", "ul"):
                self._lists.append(_first_number(attributes) if name == "ol" else 0)
            elif name == "blockquote":
                mark = _mark_of_quote(attributes)
                self._quotes.append(QUOTE if QUOTE in self._quotes[-1:] else mark or "".join(self._quotes[-1:]))
        elif name in ("td", "th"):
            self._line.append(" ")
        elif name == "a":
            self._link, self._link_text = unescape(attributes.get("href", "")), []
        self._pre += name == "pre"

    def _find_mark(self, name: str, attributes: dict[str, str]) -> None:
        """Whether the program says that a signature or an old mail begins."""
        marks = f"{attributes.get('class', '')} {attributes.get('id', '')} name={attributes.get('name', '')}".lower()
        own = not (self._is_old or self._quotes or self._mark == QUOTE)
        if own and name in ("div", "hr") and _OLD_MAIL.search(f"{marks} {attributes.get('style', '').lower()}"):
            self._end_mark()
            self.lines.append(OLD_MAIL)
            self._is_old = True
            return
        mark = QUOTE if _QUOTES.search(marks) else SIGNATURE if _SIGNATURES.search(marks) else ""
        if mark and not self._marked and name != "hr":
            self.end_block()
            self._marked, self._open, self._mark = name, 1, mark

    def _end_mark(self) -> None:
        self.end_block()
        self._marked = self._mark = ""

    def end(self, name: str, _: str) -> None:
        if self._dropping:
            if name == self._dropping:
                self._dropping = ""
            return
        if name in _BLOCKS:
            self.end_block()
        if name in _SPACED and self.lines and self.lines[-1].strip(MARKS):
            self.lines.append(f"{mark} " if (mark := self._quote()) else "")
        if name == "blockquote":
            del self._quotes[-1:]
        elif name in ("ol", "ul"):
            del self._lists[-1:]
        elif name == "pre":
            self._pre = max(0, self._pre - 1)
        elif name == "a" and self._link:
            self._end_link()
        if name == self._marked:
            self._open -= 1
            if not self._open:
                self._end_mark()

    def _quote(self) -> str:
        """The mark of a line that is quoted here."""
        return QUOTE if self._mark == QUOTE else "".join(self._quotes[-1:])

    def _item(self) -> str:
        """What stands before an item of a list."""
        number = self._lists[-1] if self._lists else 0
        if not number:
            return "- "
        self._lists[-1] += 1
        return f"{number}. "

    def _end_link(self) -> None:
        """Says where the link leads, unless its text does."""
        text, link, self._link = unescape("".join(self._link_text)).strip(), self._link, ""
        if link.startswith(("http://", "https://")) and text and text.rstrip("/") not in link:
            self._line.append(f" ({link})")

    def end_block(self) -> None:
        """A block begins or ends: what is before it is a line, unless there is nothing."""
        if "".join(self._line).strip(" "):
            self.end_line()
        self._line = []

    def end_line(self) -> None:
        line = unescape("".join(self._line)).replace("\xa0", " ")
        self._line = []
        if line != "-- ":  # which begins a signature
            line = line.rstrip() if self._pre else re.sub(r" {2,}", " ", line).strip()
        if quote := self._quote():
            line = f"{quote} {line}"
        elif line:
            line = self._mark + line
        self.lines.append(line)


def _mark_of_quote(attributes: dict[str, str]) -> str:
    """Mail programs mark what they quote. People quote and indent too."""
    style = attributes.get("style", "").lower()
    if _INDENTED.search(style):
        return ""
    return QUOTE if "border" in style or attributes.keys() & {"cite", "class", "id", "type"} else PASSAGE


def _first_number(attributes: dict[str, str]) -> int:
    """0 if the list has letters."""
    if attributes.get("type", "1") != "1" or re.search("alpha|latin|roman", attributes.get("style", "")):
        return 0
    start = attributes.get("start", "1")
    return int(start) if re.fullmatch("[0-9]{1,6}", start) else 1


_ATTRIBUTED = _BLOCKS | {"a", "img", "span", "table", "td"}


def _attributes(tag: str) -> dict[str, str]:
    """The first of each name counts."""
    return {name.lower(): "".join(values) for name, *values in reversed(_ATTRIBUTE.findall(tag[:4000]))}
