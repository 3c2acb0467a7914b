"""A message as columns of a table. Its headers are JSON, or NULL if there are none."""

import msgspec

from postroom.wire.message import Headers, Message, is_header


def message(event_id: str, body: bytes | str, headers: str | None, published: float) -> Message:
    """A message from its columns. Another program may have written them: the values get the right types."""
    if not isinstance(body, bytes):
        body = str(body).encode()
    return Message(str(event_id), body, decoded(headers), published if isinstance(published, float) else 0.0)


def encoded(headers: Headers) -> str | None:
    """For the column ``headers``. The JSON is ASCII, which a database of any encoding can store."""
    if not headers:
        return None
    try:
        return msgspec.json.encode(headers).decode("ascii")
    except UnicodeError:
        import json  # slower, and escapes all other characters

        return json.dumps(headers, separators=(",", ":"))


def decoded(column: str | None) -> Headers:
    """From the column ``headers``. Another program may have written it: what cannot be a header is left out."""
    if not column:
        return {}
    try:
        return valid(msgspec.json.decode(column))
    except msgspec.DecodeError:
        import json  # accepts more, such as half a character

        try:
            return valid(json.loads(column))
        except ValueError:
            return {}


def valid(stored: object) -> Headers:
    """What can be headers."""
    return {name: value for name, value in stored.items() if is_header(value)} if isinstance(stored, dict) else {}
