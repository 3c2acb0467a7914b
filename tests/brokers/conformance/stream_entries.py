"""Writes and reads the entries of a stream."""

import asyncio
import time

from postroom.base.wire.message import Message, new_id
from postroom.base.wire.stream import Entry, StreamReader
from tests.brokers.conformance.site import new_queue


def messages(count: int) -> list[Message]:
    """Returns messages with the current time, because a stream deletes old entries."""
    return [Message(new_id(), b"%d" % number, {"number": number}, time.time()) for number in range(count)]


async def read(reader: StreamReader, count: int) -> list[Entry]:
    """Reads and returns at least ``count`` entries."""
    entries: list[Entry] = []
    async with asyncio.timeout(30):
        while len(entries) < count:
            entries += await reader.read()
    return entries


def ids(entries: list[Entry]) -> list[str]:
    return [entry.message.id for entry in entries]


def stream() -> str:
    """Returns a unique stream name."""
    return f"{new_queue()}.stream"
