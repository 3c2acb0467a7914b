"""A message. Its properties stay encoded, because pika would truncate the floats in its headers."""

from typing import Any

from msgspec import Struct
from pika import data

PROPERTIES = (
    *("content_type", "content_encoding", "headers", "delivery_mode", "priority", "correlation_id", "reply_to"),
    *("expiration", "message_id", "timestamp", "type", "user_id", "app_id", "cluster_id"),
)
FLAGS = {name: 1 << 15 - position for position, name in enumerate(PROPERTIES)}
FIXED_SIZES = {"delivery_mode": 1, "priority": 1, "timestamp": 8}
LENGTH_SIZES = {**dict.fromkeys(PROPERTIES, 1), **dict.fromkeys(FIXED_SIZES, 0), "headers": 4}
"""The number of bytes before each property that hold its length."""


class Message(Struct, frozen=True):
    """``deaths`` are the entries of the header ``x-death``, latest first."""

    exchange: str
    key: str
    properties: dict[str, bytes]
    body: bytes
    deaths: tuple[dict[str, Any], ...] = ()

    @property
    def id(self) -> str:
        return self.properties.get("message_id", b"").decode()

    def encode_properties(self, added_headers: dict[str, Any]) -> bytes:
        properties = dict(self.properties)
        if self.deaths:
            added_headers = {**added_headers, "x-death": list(self.deaths)}
        if added_headers:
            table: list[bytes] = []
            data.encode_table(table, added_headers)
            properties["headers"] = properties.get("headers", b"") + b"".join(table)[LENGTH_SIZES["headers"] :]
        pieces = [sum(FLAGS[name] for name in properties).to_bytes(2)]
        for name in sorted(properties, key=PROPERTIES.index):
            if name not in FIXED_SIZES:
                pieces.append(len(properties[name]).to_bytes(LENGTH_SIZES[name]))
            pieces.append(properties[name])
        return b"".join(pieces)


def split_properties(encoded: bytes) -> dict[str, bytes]:
    """Returns the bytes of each property that is present, without its length."""
    flags = int.from_bytes(encoded[:2])
    properties = {}
    offset = 2
    for name in PROPERTIES:
        if flags & FLAGS[name]:
            start = offset + LENGTH_SIZES[name]
            offset = start + FIXED_SIZES.get(name, int.from_bytes(encoded[offset:start]))
            properties[name] = encoded[start:offset]
    return properties
