"""Converts between messages and table columns. Headers are stored as JSON, or as NULL if there are none."""

from typing import Final

import msgspec

from postroom.base.wire.headers import CALL
from postroom.base.wire.message import Headers, Message, is_header


def message(event_id: str, body: bytes | str, headers: str | None, published: float) -> Message:
    """Builds a message from its columns. Coerces their types, because another program may have written them."""
    if not isinstance(body, bytes):
        body = str(body).encode()
    return Message(str(event_id), body, decoded(headers), published if isinstance(published, float) else 0.0)


_ONLY_CALL: Final = msgspec.json.encode({CALL: True}).decode()
"""The column of most jobs."""


def encoded(headers: Headers) -> str | None:
    """Returns the value for the column ``headers``: JSON in ASCII, which a database of any encoding can store."""
    if not headers:
        return None
    if len(headers) == 1 and headers.get(CALL) is True:
        return _ONLY_CALL
    try:
        return msgspec.json.encode(headers).decode("ascii")
    except UnicodeError:
        import json  # slower, and escapes all other characters

        return json.dumps(headers, separators=(",", ":"))


def decoded(column: str | None) -> Headers:
    """Parses the column ``headers``. Drops invalid values, which another program may have written."""
    if not column:
        return {}
    if column == _ONLY_CALL:
        return {CALL: True}
    try:
        return valid(msgspec.json.decode(column))
    except msgspec.DecodeError:
        import json  # accepts more, such as a lone surrogate

        try:
            return valid(json.loads(column))
        except ValueError:
            return {}


def valid(stored: object) -> Headers:
    """Returns the items of decoded JSON that are valid headers."""
    return {name: value for name, value in stored.items() if is_header(value)} if isinstance(stored, dict) else {}
