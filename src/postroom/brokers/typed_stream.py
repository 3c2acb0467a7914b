"""A broker's stream whose entries are JSON of one type."""

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NoReturn
lazy import asyncio

import msgspec
from msgspec import Struct

from postroom.base.system.threads import in_background
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.stream import Entry

from .base import Broker

log = logging.getLogger("postroom")


MAX_REMEMBERED: Final = 1000
"""The number of recent ids among which a repeated entry is recognized."""
CLOCK_TOLERANCE: Final = 60.0
"""Seconds by which the clocks of a writer and the broker may differ. A reader that starts too late gets nothing."""


class DecodedEntry[T](Struct, frozen=True):
    """A decoded entry. ``appended`` is a Unix time."""

    id: str
    offset: int
    appended: float
    value: T


class TypedStream[T]:
    """Appends and reads values of ``value_type``. Readers skip entries of another type, and an entry that was
    appended twice because its confirmation was lost. The methods raise BrokerError, and ``append`` PublishError."""

    def __init__(self, broker: Broker, name: str, value_type: type[T]) -> None:
        self.broker = broker
        self.name = name
        self._decode = msgspec.json.Decoder(value_type).decode
        self._seen: dict[str, None] = {}
        self._has_warned = False

    def append(self, value: T, timeout: float) -> str:
        """Appends the value, and returns the id of its entry."""
        message = Message(new_id(), msgspec.json.encode(value), {}, time.time())
        self.broker.publish(self.name, [message], 0, timeout)
        return message.id

    def latest(self) -> T | None:
        """Returns the newest value, or one shortly before it."""
        return self._value_of(self.broker.newest(self.name))

    def read_since(
        self, take: Callable[[DecodedEntry[T]], object], age: float = math.inf, after: int | None = None
    ) -> int | None:
        """Passes the records after the offset ``after``, or else those of the last ``age`` seconds, to ``take``.
        Returns the ``after`` for the next call. That is None if the stream was replaced: read it anew."""
        newest = self.broker.newest(self.name)
        if after is not None and newest.offset <= after:
            return after if newest.offset == after else None
        if after is None:
            self._seen.clear()
        if _is_older(newest, age):
            return newest.offset
        offset = newest.offset

        def take_page(page: list[Entry]) -> None:
            nonlocal offset
            offset = page[-1].offset
            for record in self.records(page):
                take(record)

        start: int | None = None
        if after is not None:
            start = after + 1
        elif age == math.inf:
            start = 0
        self.broker.read_range(self.name, start, age, newest.offset, take_page)
        return offset

    async def follow(
        self, take: Callable[[DecodedEntry[T]], object], age: float, on_caught_up: Callable[[], object] = lambda: None
    ) -> NoReturn:
        """Passes the records of the last ``age`` seconds to ``take``, calls ``on_caught_up``, and then passes each
        new record. Raises BrokerError also if the stream was replaced."""
        # Under gevent, Python would fail at its exit when it joins a thread of asyncio.to_thread.
        newest = await asyncio.wrap_future(in_background(lambda: self.broker.newest(self.name)))
        reader = await asyncio.wrap_future(in_background(lambda: self.broker.reader(self.name, None, float(age))))
        self._seen.clear()
        try:
            offset = newest.offset if _is_older(newest, age) else -1
            has_caught_up = False
            while True:
                if offset >= newest.offset and not has_caught_up:
                    has_caught_up = True
                    on_caught_up()
                page = await reader.read()
                offset = page[-1].offset
                for record in self.records(page):
                    take(record)
        finally:
            await reader.close()

    def records(self, entries: Iterable[Entry]) -> Iterator[DecodedEntry[T]]:
        for entry in entries:
            message = entry.message
            if message.id in self._seen or (value := self._value_of(entry)) is None:
                continue
            self._seen[message.id] = None
            if len(self._seen) > MAX_REMEMBERED:
                del self._seen[next(iter(self._seen))]
            yield DecodedEntry(message.id, entry.offset, message.published, value)

    def _value_of(self, entry: Entry) -> T | None:
        if entry.message.body == b"null":  # A stream begins with this.
            return None
        try:
            return self._decode(entry.message.body)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            if not self._has_warned:
                log.warning(
                    "the broker's internal log %s has entries that this version of Postroom cannot read, so it skips "
                    "them. If a newer version wrote them, upgrade this process too. Reason: %s",
                    self.name,
                    error,
                )
            self._has_warned = True
            return None


def _is_older(entry: Entry, age: float) -> bool:
    return entry.message.published < time.time() - age + CLOCK_TOLERANCE
