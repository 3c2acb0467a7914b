"""Decodes the bytes of a mail, even if its declared charset is missing or wrong.

Charset labels follow the WHATWG Encoding Standard, as in browsers and web mail. Many clients declare a charset and
use a superset of it: a text in "iso-8859-1" has the quotation marks of windows-1252."""

import codecs
import re
from contextlib import suppress

try:
    import webencodings
except ImportError as error:
    raise ImportError(
        f"receiving mail needs webencodings: pip install 'postroom[inbound-mail]' ({error})", name=error.name
    ) from error

_CONTROL_CHARACTERS = {
    code: None for code in (*range(32), *range(0x7F, 0xA0), 0xFEFF, 0xFFFE, 0xFFFF) if chr(code) not in "\t\n"
}
_SUPERSETS = {
    "ascii": "cp1252",
    "big5": "big5hkscs",
    "euc_kr": "cp949",
    "gb2312": "gb18030",
    "gbk": "gb18030",
    "iso8859-1": "cp1252",
    "iso8859-11": "cp874",
    "iso8859-9": "cp1254",
    "shift_jis": "cp932",
    "tis-620": "cp874",
}
_IGNORED_CODECS = ("punycode", "idna", "unicode_escape", "raw_unicode_escape")  # the first two are slow
_TRIED_BEFORE_UTF8 = frozenset(
    ("big5hkscs", "cp874", "cp932", "cp949", "cp950", "euc_jp", "gb18030", "hz", "iso2022_kr", "johab", "utf-7")
)
"""Codecs in which a short text can be valid UTF-8 by chance. For all others, UTF-8 is tried first."""


def decode_text(content: bytes, charset: str) -> str:
    """Decodes bytes whose declared charset is ``charset``, and sanitizes the text. Undecodable bytes are replaced.

    If the charset is missing or wrong, it tries UTF-8, which most clients write, and windows-1252, which old ones
    do."""
    codec = _codec_name(charset)
    if codec.startswith("iso2022_jp") or (codec == "utf-8" and b"\x1b$B" in content):
        return sanitize(_decode_iso_2022_jp(content))
    if codec.startswith("utf-16") and b"\0" in content:
        return sanitize(content.decode(codec, "replace"))
    for attempt in (codec, "utf-8") if codec in _TRIED_BEFORE_UTF8 else ("utf-8", codec):
        try:
            return sanitize(content.decode(attempt))
        except LookupError, ValueError:
            continue
    if codec == "euc_jp":
        return sanitize(_decode_euc_jp(content))
    text = content.decode("utf-8" if codec.startswith("utf-") else codec, "replace")
    if codec == "utf-8" and not any("\x7f" < character != "\ufffd" for character in text):
        text = content.decode("cp1252", "replace")  # not one character of it is UTF-8
    return sanitize(text)


def sanitize(text: str) -> str:
    """Removes control characters other than tabs and newlines, and replaces lone surrogates. Databases reject some of
    these."""
    return text.translate(_CONTROL_CHARACTERS).encode("utf-8", "replace").decode()


def _codec_name(charset: str) -> str:
    """Returns the name of Python's codec for a charset label, or "utf-8" for an unknown one such as
    "unknown-8bit"."""
    label = charset.partition("*")[0].strip(" \t\n\"'").lower()  # RFC 2231 allows a language behind a "*"
    names = [label, label.removeprefix("x-")]
    if label.isascii() and (encoding := webencodings.lookup(label)):
        names.append(encoding.codec_info.name)
    for name in names:
        with suppress(LookupError, ValueError):
            codec = codecs.lookup(name).name
            b" ".decode(codec, "replace")  # raises for codecs that are not text encodings
            return "utf-8" if codec in _IGNORED_CODECS else _SUPERSETS.get(codec, codec)
    return "utf-8"


def _decode_iso_2022_jp(content: bytes) -> str:
    """Decodes ISO-2022-JP by converting it to Shift JIS (cp932). Python's own codec lacks characters such as "①" and
    "髙", which is common in names."""
    first, *others = re.split(rb"\x1b(\$[@B]|\$\([A-Z]|\([A-Z])", content)
    text = [first]
    for escape, part in zip(others[::2], others[1::2], strict=True):
        if escape in (b"$B", b"$@"):  # two-byte characters follow
            part = re.sub(rb"[!-~]{2}", _to_shift_jis, part)
        elif escape == b"(I":  # half-width katakana follow
            part = bytes(byte | 0x80 if byte > 32 else byte for byte in part)
        text.append(part)
    return b"".join(text).decode("cp932", "replace")


def _decode_euc_jp(content: bytes) -> str:
    """Decodes EUC-JP by converting it to Shift JIS (cp932), because Python's own codec lacks characters such as
    "①"."""
    content = re.sub(rb"\x8f[\xa1-\xfe]{2}", b"?", content)  # rare characters that Shift JIS lacks
    return re.sub(rb"\x8e([\xa1-\xdf])|[\xa1-\xfe]{2}", _to_shift_jis, content).decode("cp932", "replace")


def _to_shift_jis(match: re.Match[bytes]) -> bytes:
    """Returns the Shift JIS bytes of one matched character of ISO-2022-JP or EUC-JP."""
    if match[0][0] == 0x8E:  # the prefix of a half-width katakana, whose second byte is the same in Shift JIS
        return match[0][1:]
    row = match[0][0] & 0x7F
    cell = match[0][1] & 0x7F
    # Shift JIS packs two rows of the JIS X 0208 table into one lead byte. Lead bytes skip 0xA0 to 0xDF, and trail
    # bytes skip 0x7F.
    lead = ((row - 0x21) >> 1) + 0x81
    trail = cell + 0x7E if row % 2 == 0 else cell + 0x1F + (cell >= 0x60)
    return bytes((lead if lead < 0xA0 else lead + 0x40, trail))
