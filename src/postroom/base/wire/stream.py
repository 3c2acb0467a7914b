"""Streams, which every broker offers beside its queues: their names, limits and entries, and how they are read."""

import math
from collections.abc import Callable
from typing import Protocol

import msgspec
from msgspec import Struct

from postroom.base.wire.message import Message
from postroom.errors import BrokerError

STREAM_SUFFIX = ".stream"
"""Ends the name of every stream. A stream is an append-only log with any number of readers."""

RECENT_SUFFIX = ".recent" + STREAM_SUFFIX
"""Ends the name of a stream that is limited to a tenth of the usual size."""

STREAM_RETENTION = 7 * 86400.0
"""Seconds for which a stream keeps its entries, unless it reaches its size limit first."""

MAX_STREAM_SIZE = 1_000_000_000
"""The usual size limit of a stream, in bytes. RabbitMQ has its own limit."""

CANCELLED = "cancelled" + STREAM_SUFFIX
"""The stream that lists cancelled events, on brokers that cannot delete a waiting event."""

SUBMISSIONS = "submissions" + RECENT_SUFFIX
"""The stream by which web processes recognize a form that is sent twice."""

OWNERS = "owners" + STREAM_SUFFIX
"""The stream that says which project each queue belongs to. Its entries must never expire. RabbitMQ gives it the
usual retention, but never deletes a stream's last segment, and this stream is far too small to fill one."""


class Entry(Struct, frozen=True):
    """A message in a stream. Each entry has a higher offset than the one before, but not always by 1."""

    offset: int
    message: Message

    def decode[T](self, record: type[T]) -> T | None:
        """Decodes the JSON body into the type ``record``. Returns None if it does not fit, as for a stream's initial
        entry and those of foreign programs."""
        try:
            return msgspec.json.decode(self.message.body, type=record)
        except msgspec.DecodeError:
            return None


PageCallback = Callable[[list[Entry]], object]
"""Receives consecutive entries of a stream. It must not block."""


class StreamChanged(BrokerError):
    """The stream was truncated or replaced, so a reader may have missed entries."""


class StreamReader(Protocol):
    """Reads a stream, on one asyncio loop."""

    @property
    def lost_since(self) -> float | None:
        """When the connection to the broker was lost, by ``time.monotonic``, or None while it works."""

    async def read(self) -> list[Entry]:
        """Waits for the next entries and returns them, oldest first. Reconnects automatically. Raises StreamChanged,
        and BrokerError for a permanent error, such as a wrong password."""

    async def close(self) -> None:
        """Disconnects."""


def is_stream(name: str) -> bool:
    """Returns whether ``name`` is the name of a stream rather than a queue."""
    return name.endswith(STREAM_SUFFIX)


def stream_retention(stream: str) -> float:
    """Returns the seconds for which a stream in a table keeps its entries."""
    return math.inf if stream == OWNERS else STREAM_RETENTION


def max_stream_size(stream: str) -> int:
    """Returns the size limit of the stream, in bytes."""
    if stream.endswith(RECENT_SUFFIX):
        return MAX_STREAM_SIZE // 10
    return MAX_STREAM_SIZE
