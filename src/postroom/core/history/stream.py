"""The history in a stream, for brokers without tables. A reader loads the latest part of it into memory.

RabbitMQ deletes only whole segments of 16 MB, so attempts can stay for weeks beyond the retention. Whoever can read
the stream can confirm a guessed value of ``search_by`` by its hash.
"""

import math
import time
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.system.threads import new_lock
from postroom.base.wire.message import Message
from postroom.base.wire.stream import RECENT_SUFFIX, Entry
from postroom.brokers.base import Broker
from postroom.brokers.segments import BEGAN, GapRow, Segment, bucket_of
from postroom.errors import BrokerError, PublishError

STREAM: Final = "history" + RECENT_SUFFIX

MAX_LOADED: Final = 100_000_000  # bytes that a reader keeps
LOAD_SECONDS: Final = 3.0  # for which a reader loads ever older entries, before it answers with those that it has
FRESH_SECONDS: Final = 0.2  # for which a reader does not look for new entries, so that one search looks once
FIRST_PAGE: Final = 100  # entries. Each older page is twice as large, up to PAGE
PAGE: Final = 5000
TIMEOUT: Final = 5.0
MAX_WRITE_DELAY: Final = 600.0  # seconds after the end of a period, up to which its attempts are looked for
_ENTRY_BYTES: Final = 200  # about what a loaded entry takes in memory, besides its segments
_UNREADABLE_SECONDS: Final = 60  # of attempts that an entry is assumed to have held if it cannot be decoded


class HistoryEntry(Struct, array_like=True):
    """An entry of the stream. The broker requires JSON."""

    segments: Sequence[Segment]
    gaps: Sequence[GapRow]


def find_entry_after(broker: Broker, until: float) -> Entry | None:
    """Returns an entry by which the attempts that ended before ``until`` were written, or None if that is close to
    the end of the stream. Raises BrokerError."""
    written_by = max(0.0, until) + MAX_WRITE_DELAY
    if written_by >= time.time():
        return None
    newest = broker.newest(STREAM)
    # A read beyond the end would wait in vain, and the broker's clock may be behind the writer's.
    if newest.message.published < written_by + MAX_WRITE_DELAY:
        return None
    entries: list[Entry] = []
    broker.read_range(STREAM, None, time.time() - written_by, 0, entries.extend)
    return entries[0] if newest.offset - entries[0].offset > FIRST_PAGE else None


class StreamSegments:
    """Implements ``SegmentTables``, except that nothing can be replaced. The broker trims the stream.

    With ``since`` and ``last_entry``, it loads only the part of the stream between them."""

    def __init__(self, broker: Broker, since: float = 0.0, last_entry: Entry | None = None) -> None:
        self.where = f"the stream {STREAM}"
        self._broker = broker
        self._since = since
        self._last_entry = last_entry
        self._lock = new_lock()
        self._forget()

    def append(self, segments: Sequence[Segment], gaps: Sequence[GapRow], size: int) -> float:
        id = f"{gaps[0].id}-{gaps[0].since}"
        message = Message(id, msgspec.json.encode(HistoryEntry(segments, gaps)), {}, time.time())
        try:
            self._broker.publish(STREAM, [message], 0, TIMEOUT)
        except PublishError as error:
            raise BrokerError(str(error)) from error
        self._fresh_until = 0.0
        return gaps[0].since  # a confirmed entry is not lost

    def candidates(self, key: bytes | None, since: float, until: float) -> list[tuple[int, str, float]]:
        with self._lock:
            self._load(since)
            bucket = 0 if key is None else bucket_of(key)
            return [
                (id, segment.queue, segment.last)
                for id, segment in self._segments.items()
                if segment.last >= since and segment.first <= until and (key is None or key in segment.keys[bucket])
            ]

    def candidates_by_id(
        self, event_id: str, key: bytes, queue: str | None, since: float
    ) -> list[tuple[int, str, float]]:
        return self.candidates(key, since, math.inf)

    def bodies(self, ids: Sequence[int]) -> dict[int, bytes]:
        with self._lock:
            return {id: self._segments[id].body for id in ids if id in self._segments}

    def gaps(self) -> list[GapRow]:
        with self._lock:
            self._load()
            began = [GapRow(BEGAN, 0, self._began, "before", "")] if self._writes else []
            return began + [gap for gap in self._gaps.values() if gap.kind]

    def marked_at(self, id: str) -> float:
        """Returns the time of the latest loaded row with this id, which need not be a gap, or 0."""
        with self._lock:
            self._load()
            return self._gaps[id].since if id in self._gaps else 0.0

    def small(self) -> list[tuple[int, str, int]]:
        return []

    def replace(self, ids: Sequence[int], segments: Sequence[Segment]) -> bool:
        raise BrokerError(f"nothing can be deleted from {self.where}")

    def trim(self, before: float, size: int) -> None:
        pass

    def size(self) -> int:
        """Returns the bytes that this reader has loaded."""
        with self._lock:
            self._load()
            return self._bytes

    def _forget(self) -> None:
        self._segments: dict[int, Segment] = {}
        self._gaps: dict[str, GapRow] = {}
        self._writes: set[str] = set()
        self._began = float("inf")
        self._bytes = 0
        self._oldest = 0  # the offset from which entries are loaded, or 0 if there are no older ones
        self._newest: Entry | None = None
        self._fresh_until = 0.0
        self._load_until = 0.0

    def _load(self, since: float = 0.0) -> None:
        """Loads the new entries, and older ones until those after the time ``since`` are complete."""
        is_stale = time.monotonic() >= self._fresh_until
        try:
            if is_stale:
                self._load_new()
                self._load_until = time.monotonic() + LOAD_SECONDS
            while self._began > max(since, self._since) and self._may_load_older():
                self._load_older()
        except BrokerError:
            self._forget()
            raise
        if is_stale:
            self._fresh_until = time.monotonic() + FRESH_SECONDS

    def _load_new(self) -> None:
        newest = self._last_entry or self._broker.newest(STREAM)
        last_loaded = self._newest
        entries: list[Entry] = []
        if last_loaded is not None and self._bytes < MAX_LOADED and last_loaded.offset > newest.offset - PAGE:
            entries = self._read(min(last_loaded.offset, newest.offset), newest.offset)
        if last_loaded is None or not any(
            (entry.offset, entry.message.id) == (last_loaded.offset, last_loaded.message.id) for entry in entries
        ):
            self._forget()  # This is the first read, or the stream was replaced.
            self._oldest = max(0, newest.offset - min(PAGE, FIRST_PAGE))
            entries = self._read(self._oldest, newest.offset)
        self._add(entries)
        # The next read certainly reaches this entry, but not always those that were appended together with it.
        self._newest = newest

    def _may_load_older(self) -> bool:
        return self._oldest > 0 and self._bytes < MAX_LOADED / 2 and time.monotonic() < self._load_until

    def _load_older(self) -> None:
        start = max(0, self._oldest - min(PAGE, max(FIRST_PAGE, len(self._writes))))
        entries = self._read(start, self._oldest)
        self._add(entries)
        self._oldest = start if entries[0].offset < self._oldest else 0

    def _read(self, start: int, end: int) -> list[Entry]:
        entries: list[Entry] = []
        self._broker.read_range(STREAM, start, 0.0, end, entries.extend)
        return entries

    def _add(self, entries: Sequence[Entry]) -> None:
        for entry in reversed(entries):
            message = entry.message
            if message.body == b"null" or message.id in self._writes:  # a lost confirm has it appended twice
                continue
            try:
                write = msgspec.json.decode(message.body, type=HistoryEntry)
            except msgspec.DecodeError:
                self._gaps[message.id] = GapRow(
                    message.id, message.published - _UNREADABLE_SECONDS, message.published, "other", ""
                )
                continue
            self._writes.add(message.id)
            self._began = min(self._began, message.published)
            self._bytes += _ENTRY_BYTES + sum(segment.size for segment in write.segments)
            for number, segment in enumerate(write.segments):
                # A segment's id is its entry's offset, followed by 16 bits for its position in the entry.
                self._segments[entry.offset << 16 | number] = segment
            for gap in write.gaps:
                if gap.id not in self._gaps or gap.since > self._gaps[gap.id].since:
                    self._gaps[gap.id] = gap
