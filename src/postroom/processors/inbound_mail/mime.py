"""Parses MIME mails, including malformed ones, in linear time.

Python's own parser takes minutes for some mails of ten megabytes. So this one only splits the parts at their
boundaries, and leaves the interpretation of their headers to Python."""

import binascii
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from email.errors import HeaderParseError
from email.header import decode_header
from email.message import Message
from itertools import count
from string import ascii_letters, digits

from .charsets import decode_text, sanitize

MAX_DEPTH = 12
MAX_PARTS = 250
MAX_HEADERS_BYTES = 128 * 1024
MAX_PART_HEADERS_BYTES = 4096
MAX_HEADER_LENGTH = 4096  # a longer value is truncated, except in the following headers
UNTRUNCATED_HEADERS = ("from", "authentication-results")  # truncating these could hide a forged sender

_HEADER = re.compile(rb"^([!-9;-~]+)[ \t]*:(.*(?:\n[ \t].*)*)", re.MULTILINE)
_CHARSET = re.compile(rb"charset=[\"']?([\w.:-]{1,40})", re.IGNORECASE)
_TYPE = re.compile(r"[a-z0-9!#$&^_.+-]+/[a-z0-9!#$&^_.+-]+")
_NOT_IN_BASE64 = bytes({*range(256)} - {*(ascii_letters + digits + "+/").encode()})


class TooComplex(Exception):
    """The mail exceeds the limit on its parts, their nesting or the size of its headers."""


@dataclass
class MimePart:
    """A mail or one of its MIME parts. One with ``parts`` has no content of its own."""

    headers: Message[str, str]
    body: bytes = b""
    parts: list[MimePart] = field(default_factory=list)

    @property
    def type(self) -> str:
        """The content type in lower case, such as "text/plain"."""
        content_type = self.headers.get_content_type()
        if content_type.startswith("multipart/") and not self.parts:
            return "text/plain"  # a multipart without parts is read as text
        return content_type if _TYPE.fullmatch(content_type) else "application/octet-stream"

    def leaves(self) -> Iterator[MimePart]:
        """Yields the parts at any depth that have no subparts, in order."""
        if not self.parts:
            yield self
        for part in self.parts:
            yield from part.leaves()

    def parameter(self, name: str, header: str = "content-type") -> str:
        """Returns the decoded value of a header's parameter, such as "charset", or "" if it is missing or
        malformed."""
        try:
            value = self.headers.get_param(name, "", header)
        except ValueError, LookupError, TypeError:
            return ""
        if isinstance(value, tuple):  # RFC 2231: charset, language, value
            charset, _, quoted = value
            return decode_text(quoted.encode("latin-1", "replace"), charset or "utf-8")
        return sanitize(value)

    def content(self) -> bytes:
        """Returns the body, with its transfer encoding (base64 or quoted-printable) decoded."""
        encoding = self.headers.get("content-transfer-encoding", "").strip().lower()
        if encoding == "base64":
            return _decode_base64(self.body)
        return binascii.a2b_qp(self.body) if encoding == "quoted-printable" else self.body

    def text(self) -> str:
        """Returns the content as text, decoded with the charset that the header or the HTML declares."""
        content = self.content()
        charset = self.parameter("charset")
        if not charset and self.type == "text/html":
            charset = _first_charset(content[:2000])
        return decode_text(content, charset)


def parse(mail: bytes) -> MimePart:
    """Parses a mail into a tree of parts. Raises TooComplex if it exceeds a limit."""
    return _parse(mail.replace(b"\r\n", b"\n"), 0, count(1), "")


def _parse(data: bytes, depth: int, numbers: Iterator[int], charset: str) -> MimePart:
    """Parses one part and its subparts. ``numbers`` counts the parts of the whole mail. ``charset`` is that of the
    enclosing part, and is used for the headers if this part declares none."""
    if depth > MAX_DEPTH or next(numbers) > MAX_PARTS:
        raise TooComplex(
            f"it has more than {MAX_PARTS} parts, or its parts are nested more than {MAX_DEPTH} levels deep"
        )
    if data.startswith(b"\n"):
        head = b""
        body = data[1:]
    else:
        head, _, body = data.partition(b"\n\n")
    if len(head) > MAX_HEADERS_BYTES and depth == 0:
        raise TooComplex(f"its headers have more than {MAX_HEADERS_BYTES} bytes")
    charset = _first_charset(data[:20_000]) or charset
    part = MimePart(read_headers(head if depth == 0 else head[:MAX_PART_HEADERS_BYTES], charset), body)
    boundary = part.parameter("boundary") if part.headers.get_content_maintype() == "multipart" else ""
    if boundary:
        part.parts = [
            _parse(subpart, depth + 1, numbers, charset) for subpart in _split_multipart(body, boundary.encode())
        ]
    return part


def read_headers(head: bytes, charset: str = "") -> Message[str, str]:
    """Parses a block of headers. ``charset`` is that of the body, which some clients also use in headers without
    declaring it."""
    headers: Message[str, str] = Message()
    for name, value in _HEADER.findall(head):
        header = name.decode()
        if header.lower() in UNTRUNCATED_HEADERS:
            text = value.decode("utf-8", "replace")
        else:
            value = value[:MAX_HEADER_LENGTH]
            text = value.decode() if value.isascii() and b"\x1b" not in value else decode_text(value, charset)
        headers[header] = re.sub(r"\n[ \t]+", " ", text).strip(" \t\n")
    return headers


def _first_charset(data: bytes) -> str:
    match = _CHARSET.search(data)
    return match[1].decode() if match else ""


def _split_multipart(body: bytes, boundary: bytes) -> list[bytes]:
    """Splits a multipart body at its boundary lines, and returns the parts up to the closing boundary."""
    line = rb"\n--" + re.escape(boundary) + rb"(--)?[ \t]*(?=\n|\Z)"
    pieces = re.split(line, b"\n" + body, maxsplit=MAX_PARTS + 1)  # enough to detect too many parts
    parts = []
    for closing_dashes, part in zip(pieces[1::2], pieces[2::2], strict=True):
        if closing_dashes:
            break
        parts.append(part[1:])
    return parts


def _decode_base64(body: bytes) -> bytes:
    """Decodes base64, tolerating missing padding and a truncated end."""
    try:
        return binascii.a2b_base64(body + b"==")
    except binascii.Error:  # cut off in the middle of a group
        plain = body.translate(None, _NOT_IN_BASE64)
        return binascii.a2b_base64(plain[: len(plain) // 4 * 4])


def decode_encoded_words(value: str) -> str:
    """Returns a header's value on one line, with its encoded words (RFC 2047) decoded."""
    value = value[:MAX_HEADER_LENGTH]
    try:
        words = decode_header(value)
    except HeaderParseError, ValueError:
        return one_line(sanitize(value))
    return one_line("".join(_decode_word(word, charset) for word, charset in words))


def _decode_word(word: str | bytes, charset: str | None) -> str:
    if isinstance(word, str):
        return sanitize(word)
    if charset is None:  # the text between encoded words, which Python returns in this codec
        with suppress(ValueError):
            return sanitize(word.decode("raw-unicode-escape"))
    return decode_text(word, charset or "")


def one_line(text: str) -> str:
    """Collapses all white space to single spaces, and removes the invisible characters that override the text's
    direction."""
    return " ".join(re.sub("[\u202a-\u202e\u2066-\u2069]", "", text).split())
