"""Encodes and decodes message headers as AMQP field tables. pika cannot send floats, and truncates received ones."""

import struct
from collections.abc import Mapping
from typing import Any

from pika import spec

from postroom.base.wire.message import Header, Headers

_SIZE = struct.Struct(">I")
_LONG = struct.Struct(">q")
_DOUBLE = struct.Struct(">d")


def short_text(text: str) -> bytes:
    """Encodes an AMQP short string. Raises ValueError if it is longer than 255 bytes."""
    encoded = text.encode()
    if len(encoded) > 255:
        raise ValueError(f"{text[:40]!r}… is longer than 255 bytes")
    return bytes((len(encoded),)) + encoded


def read_short(data: bytes, offset: int) -> tuple[str, int]:
    """Returns the short string at ``offset`` and the offset after it. ``short_text`` can always encode it again.

    Other programs may send bytes that are not UTF-8, for example as an id. These become escapes like ``\\xff``. If
    that makes the string too long, a digest replaces its end, so that different strings stay different.
    """
    end = offset + 1 + data[offset]
    encoded = data[offset + 1 : end]
    try:
        return encoded.decode(), end
    except UnicodeDecodeError:
        text = encoded.decode("utf-8", "backslashreplace")
        if len(text.encode()) > 255:
            import hashlib  # seldom needed

            text = f"{text[:40]}…{hashlib.sha256(encoded).hexdigest()}"
        return text, end


def encode(headers: Mapping[str, Header]) -> bytes:
    """Encodes a table. Raises ValueError for a name over 255 bytes, an integer over 64 bits, or another type."""
    pieces = [b""]
    for name, value in headers.items():
        pieces.append(short_text(name))
        if isinstance(value, str):
            encoded = value.encode("utf-8", "surrogatepass")
            pieces += (b"S", _SIZE.pack(len(encoded)), encoded)
        elif isinstance(value, bool):
            pieces.append(b"t\x01" if value else b"t\x00")
        elif isinstance(value, float):
            pieces.append(b"d" + _DOUBLE.pack(value))
        elif isinstance(value, int):
            if not -(2**63) <= value < 2**63:
                raise ValueError(f"the header {name!r} is a number of more than 64 bits")
            pieces.append(b"l" + _LONG.pack(value))
        else:
            raise ValueError(f"the header {name!r} is a {type(value).__name__}, not text, a number or a bool")
    table = b"".join(pieces)
    return _SIZE.pack(len(table)) + table


# The field types of a fixed size, with their formats for ``struct``.
_CODES = {"t": "?", "b": "b", "B": "B", "s": "h", "U": "h", "u": "H", "I": "i", "i": "I"}
_CODES |= {"L": "q", "l": "q", "T": "q", "f": "f", "d": "d"}
_FIXED = {ord(kind): struct.Struct(">" + code) for kind, code in _CODES.items()}
_SIZED = b"SxAF"


def nested_headers(properties: bytes) -> Mapping[str, Any]:
    """Returns a message's headers with the arrays and tables that ``decode`` skips. It is slow, and raises whatever
    pika raises for malformed data."""
    return spec.BasicProperties().decode(properties).headers or {}


def decode(data: bytes, offset: int) -> tuple[Headers, int]:
    """Returns the table that starts at ``offset``, and the offset after it.

    Only text, numbers and booleans are kept. A timestamp becomes seconds and a decimal a float. Arrays, tables, byte
    arrays and nulls are skipped. Raises ValueError, IndexError or struct.error for malformed data.
    """
    (size,) = _SIZE.unpack_from(data, offset)
    offset += 4
    end = offset + size
    if end > len(data):
        raise ValueError("a table is longer than what holds it")
    headers: Headers = {}
    while offset < end:
        name, offset = read_short(data, offset)
        kind = data[offset]
        offset += 1
        fixed = _FIXED.get(kind)
        if fixed is not None:
            (headers[name],) = fixed.unpack_from(data, offset)
            offset += fixed.size
        elif kind in _SIZED:
            (length,) = _SIZE.unpack_from(data, offset)
            offset += 4
            if kind == b"S"[0]:
                headers[name] = data[offset : offset + length].decode("utf-8", "replace")
            offset += length
        elif kind == b"D"[0]:
            headers[name] = struct.unpack_from(">i", data, offset + 1)[0] / 10 ** data[offset]
            offset += 5
        elif kind != b"V"[0]:
            raise ValueError(f"unknown kind {kind} in a table")
    return headers, end
