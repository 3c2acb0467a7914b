"""Encodes lists as binary array parameters. psycopg would write them as text, which takes ten times as long."""

from collections.abc import Iterable, Sequence
from struct import Struct
from typing import Any, Final

from psycopg.adapt import Dumper
from psycopg.pq import Format

_HEAD: Final = Struct("!iiIii").pack  # dimensions, whether there are NULLs, type, length, first index
_SIZE: Final = Struct("!i").pack
_NULL: Final = _SIZE(-1)

# The OIDs of the elements' types, from the catalog pg_type.
_BYTEA: Final = 17
_INT8: Final = 20
_TEXT: Final = 25
_FLOAT8: Final = 701


class Array(bytes):
    """An array in PostgreSQL's binary format. The statement must name its type, as in ``$1::text[]``."""


class ArrayDumper(Dumper):
    """Makes psycopg send an ``Array`` unchanged."""

    format = Format.BINARY

    def dump(self, obj: Any) -> Any:
        return obj


def text(value: str) -> Array:
    """Encodes one ``text`` like an element of ``texts``, so that the server refuses a NUL, and not psycopg."""
    return Array(value.encode())


def texts(values: Sequence[str | None]) -> Array:
    """Encodes a ``text[]``."""
    return _array(_TEXT, len(values), (None if value is None else value.encode() for value in values))


def blobs(values: Sequence[bytes]) -> Array:
    """Encodes a ``bytea[]``."""
    return _array(_BYTEA, len(values), values)


def floats(values: Sequence[float]) -> Array:
    """Encodes a ``float8[]``."""
    return _packed(_FLOAT8, "id", values)


def numbers(values: Sequence[int]) -> Array:
    """Encodes a ``bigint[]``."""
    return _packed(_INT8, "iq", values)


def _packed(kind: int, pair: str, values: Sequence[float]) -> Array:
    """Encodes an array of 8-byte values. ``pair`` is the struct format of one length and value."""
    pairs: list[float] = [8] * (2 * len(values))
    pairs[1::2] = values
    return Array(_HEAD(1, 0, kind, len(values), 1) + Struct(f"!{pair * len(values)}").pack(*pairs))


def _array(kind: int, length: int, values: Iterable[bytes | None]) -> Array:
    parts = [_HEAD(1, 1, kind, length, 1)]
    for value in values:
        if value is None:
            parts.append(_NULL)
        else:
            parts += (_SIZE(len(value)), value)
    return Array(b"".join(parts))
