"""Extracts the ``ReceivedMail`` that your application gets from a parsed mail."""

import re
from collections import defaultdict
from dataclasses import dataclass, field
from email.message import Message
from typing import Any
from urllib.parse import quote

from django.conf import settings

from .html import MAX_TEXT_LENGTH, ElementMark, TextLine, to_lines
from .mime import MimePart, decode_encoded_words, one_line
from .phrases import is_reply
from .replies import extract_new_text

MAX_ATTACHMENTS = 50
MAX_FULL_TEXT_LENGTH = 100_000  # characters

_ADDRESS = r"([A-Za-z0-9.!#$%&'*+/=?^_`{|}~-]+@[A-Za-z0-9.-]+)"
_SENDER = re.compile(rf"""(?>"(?:[^"\\]|\\.)*"|[^][()<>"\\@,:;])*+<{_ADDRESS}>|{_ADDRESS}|{_ADDRESS}\s*<(?ai:\3)>""")
"""Matches ``Ada <ada@example.com>``, ``ada@example.com``, or ``ada@example.com <ada@example.com>``."""

_DIGITAL_SIGNATURE_TYPES = (
    "application/pkcs7-signature",
    "application/x-pkcs7-signature",
    "application/pgp-signature",
)


@dataclass(frozen=True)
class Attachment:
    """An attached file. ``name`` (without directories) and the content type ``type`` are as the sender declared
    them."""

    name: str
    type: str
    content: bytes


@dataclass
class ReceivedMail:
    """A received mail, as it is passed to the function in INBOUND_MAIL.

    ``user`` is the user for whom the address was created, if the mail comes from that user, and otherwise None. Do
    not trust ``sender``: anybody can forge it.

    ``text`` is what the sender has written, without quotes and signature. It may be empty.

    ``full_text`` includes quotes and signature, and has up to 100,000 characters.

    ``truncated`` lists which of "text", "full_text" and "attachments" have reached their limit and may lack their
    end."""

    sender: str
    subject: str
    text: str
    attachments: list[Attachment] = field(default_factory=list)
    user: Any = None
    full_text: str = ""
    truncated: list[str] = field(default_factory=list)


def read_mail(mail: MimePart) -> ReceivedMail:
    """Returns the sender, subject, text and attachments of a parsed mail, with ``user`` set to None. Inline images
    that appear only in removed quotes or signatures are left out."""
    reader = _PartReader()
    lines, _ = reader.lines(mail)
    whole = "\n".join(line.text for line in lines)
    lines = [line._replace(text=text) for text, line in zip(whole[:MAX_TEXT_LENGTH].split("\n"), lines, strict=False)]
    subject, author = (decode_encoded_words(mail.headers.get(name, "")) for name in ("subject", "from"))
    replying = is_reply(
        subject, has_references="in-reply-to" in mail.headers or "references" in mail.headers, text=whole
    )
    written = extract_new_text(lines, subject, author, is_reply=replying)
    kept = {ElementMark.NONE} | {line.mark for line in written if line.text}
    dropped = set().union(*reader.images.values()).difference(*(reader.images[mark] for mark in kept))
    files = [file for file in reader.files if file.headers.get("content-id", "").strip("<> ") not in dropped]
    truncated = {
        "text": len(whole) > MAX_TEXT_LENGTH,
        "full_text": len(whole) > MAX_FULL_TEXT_LENGTH,
        "attachments": len(files) > MAX_ATTACHMENTS,
    }
    return ReceivedMail(
        sender=sender_address(mail.headers),
        subject=subject,
        text=_clean_text("\n".join(line.text for line in written)),
        attachments=[Attachment(_filename(file), file.type, file.content()) for file in files[:MAX_ATTACHMENTS]],
        full_text=_clean_text(whole[:MAX_FULL_TEXT_LENGTH]),
        truncated=[name for name in truncated if truncated[name]],
    )


def sender_address(headers: Message[str, str]) -> str:
    """Returns the address in the From header, in lower case.

    Returns "" if the header is missing, repeated or in a rare form, such as with comments. The mail server might read
    another address from such a header, and authenticate that one."""
    lines = headers.get_all("from", [])
    match = _SENDER.fullmatch(lines[0]) if len(lines) == 1 else None
    address = str(match[match.lastindex or 0]).lower() if match else ""
    return address if len(address) <= 254 else ""  # the longest address that SMTP allows


def _clean_text(text: str) -> str:
    """Collapses runs of blank lines, and replaces reply addresses and unsubscribe links with "…". They are the user's
    secrets, and remain in the text if a quote was not recognized."""
    page = getattr(settings, "EMAIL_UNSUBSCRIBE_URL", None)
    secrets = [f"@{getattr(settings, 'INBOUND_MAIL_DOMAIN', None)}".lower()]
    if page:
        secrets += [page.lower(), quote(page, safe="").lower()]  # Outlook wraps links in its own, URL-encoded
    words = re.split(r"(\s+)", re.sub(r"\n{3,}", "\n\n", text).strip("\n"))
    return "".join("…" if any(secret in word.lower() for secret in secrets) else word for word in words)


class _PartReader:
    """Extracts the text of a mail's parts, and collects the other parts in ``files`` and the Content-IDs of inline
    images in ``images``."""

    def __init__(self) -> None:
        self.files: list[MimePart] = []
        self.images: dict[ElementMark, set[str]] = defaultdict(set)

    def lines(self, part: MimePart) -> tuple[list[TextLine], bool]:
        """Returns the lines of text in a part and its subparts, and whether any came from HTML."""
        if not part.parts:
            return self._lines_of_leaf(part), part.type == "text/html"
        parts = part.parts
        if part.type == "multipart/alternative":
            # Gmail adds alternatives in formats that only it reads.
            parts = [child for child in parts if not child.type.startswith(("text/x-", "text/vnd."))] or parts
        texts = [(lines, is_html) for lines, is_html in map(self.lines, parts) if any(line.text for line in lines)]
        if part.type == "multipart/alternative" and texts:
            # HTML is preferred, because it shows where lines really end and what is quoted.
            html_texts: list[tuple[list[TextLine], bool]] = [(lines, is_html) for lines, is_html in texts if is_html]
            texts = html_texts[:1] or texts[:1]
        return [line for lines, _ in texts for line in lines], any(is_html for _, is_html in texts)

    def _lines_of_leaf(self, part: MimePart) -> list[TextLine]:
        """Returns the lines of a text part. Any other part gives no lines, and is added to ``files`` unless it is a
        digital signature."""
        disposition = part.headers.get("content-disposition", "").lower()
        is_attached = disposition.startswith("attachment") or _filename(part, "")
        if part.type not in ("text/plain", "text/html") or is_attached:
            if part.type not in _DIGITAL_SIGNATURE_TYPES:
                self.files.append(part)
            return []
        text = part.text()
        if part.type == "text/html":
            return to_lines(text, self.images)
        if part.parameter("format").lower() == "flowed":
            return _unflow(text, delete_space=part.parameter("delsp").lower() == "yes")
        return [TextLine(line.rstrip()) for line in text.split("\n", MAX_TEXT_LENGTH + 1)]


def _unflow(text: str, delete_space: bool) -> list[TextLine]:
    """Joins the lines of each unquoted paragraph of format=flowed text (RFC 3676), in which all lines but the last
    end with a space. ``delete_space`` removes that space. A space before a leading ">" says that it is no quote."""
    lines: list[TextLine] = []
    paragraph: list[str] = []
    for line in text.split("\n"):
        if len(lines) > MAX_TEXT_LENGTH:
            break  # the caller reports the text as truncated
        if line.startswith(">"):
            if paragraph:
                lines.append(_join_paragraph(paragraph))
            lines.append(TextLine(line.rstrip()))
            paragraph = []
            continue
        line = line.removeprefix(" ")
        flows = line.endswith(" ") and line != "-- "
        paragraph.append(line[:-1] if flows and delete_space else line)
        if not flows:
            lines.append(_join_paragraph(paragraph))
            paragraph = []
    return [*lines, _join_paragraph(paragraph)]


def _join_paragraph(paragraph: list[str]) -> TextLine:
    """Returns an unquoted paragraph of format=flowed text as one line."""
    text = "".join(paragraph).rstrip()
    return TextLine(text, ElementMark.TYPED if text.startswith(">") else ElementMark.NONE)


def _filename(part: MimePart, default: str = "attachment") -> str:
    """Returns the part's file name, decoded, without directories and cut to 200 characters, or ``default`` if it has
    none."""
    name = part.parameter("filename", "content-disposition") or part.parameter("name")
    if "=?" in name:  # encoded words are not allowed here, but common
        name = decode_encoded_words(name)
    return one_line(re.split(r"[/\\]", name)[-1]).strip(". ")[-200:] or default
