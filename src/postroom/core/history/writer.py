"""Takes a recorder's attempts from its buffer to the store, and stores what is lost on the way as gaps."""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Final

from msgspec import Struct

from postroom.base.wire.message import new_id
from postroom.brokers.segments import GapRow, Segment

from .attempt import RecordedAttempt
from .store import PENDING_SECONDS, HistoryStore

log = logging.getLogger("postroom")

MAX_BUFFERED: Final = 64_000_000  # bytes of attempts that are not yet packed
MAX_UNWRITTEN: Final = 16_000_000  # bytes of segments that are kept while the store is unavailable
_WRITE_BYTES: Final = 500  # about what a pending write takes in memory, besides its segments


class AttemptBuffer:
    """Passes attempts from the thread that records them to the thread that writes them. Each counter has one thread
    that changes it, and a deque is thread-safe, so it needs no lock."""

    def __init__(self) -> None:
        self.added_bytes = self.taken_bytes = 0
        self._batches: deque[tuple[list[RecordedAttempt], int]] = deque()
        self._refusals = self._taken_refusals = 0  # calls of ``add`` that found the buffer full

    @property
    def has_news(self) -> bool:
        return bool(self._batches) or self._refusals > self._taken_refusals

    def add(self, attempts: list[RecordedAttempt], size: int) -> bool:
        """Adds the attempts, or refuses them if they do not fit. Returns whether they should be written at once."""
        buffered = self.added_bytes - self.taken_bytes + size
        if buffered > MAX_BUFFERED:
            self._refusals += 1
            return False
        self.added_bytes += size
        self._batches.append((attempts, size))
        return buffered > MAX_BUFFERED // 4

    def take(self) -> list[RecordedAttempt]:
        attempts: list[RecordedAttempt] = []
        for _ in range(len(self._batches)):
            batch, size = self._batches.popleft()
            self.taken_bytes += size
            attempts += batch
        return attempts

    def take_refusals(self) -> int:
        """Returns how often attempts were refused since the last call."""
        count = self._refusals - self._taken_refusals
        self._taken_refusals += count
        return count


class OwnGapState(Enum):
    """The values are stored as the ``kind`` of a consumer's own gap."""

    PENDING = "pending"
    CLOSED = ""


class Gaps:
    """The gaps of one consumer. Each write moves its own gap, which begins where its written attempts end, and
    remains if the consumer is killed. ``lost`` covers the attempts that are lost, until that gap is stored."""

    def __init__(self, queues: Callable[[], Iterable[str]]) -> None:
        self.lost: GapRow | None = None
        self._queues = queues
        self._id = new_id()
        self._began = self.packed_until = time.time()
        self._written_until = 0.0

    def advance(self, now: float, write_count: int, state: OwnGapState) -> list[GapRow]:
        """Moves the own gap to ``now``, and returns it as it is after each write. ``state`` applies to the last."""
        since = self.packed_until
        queues = " ".join(self._queues())
        own_gaps = []
        # A write is recognised by the start of its gap. So all but the last move that start by a part of a
        # millisecond, which leaves the gap open for the attempts that are still unwritten.
        for number in range(1, write_count):
            gap_start = since + (min(now, since + 0.001) - since) * number / write_count
            own_gaps.append(GapRow(self._id, gap_start, now, OwnGapState.PENDING.value, queues))
        own_gaps.append(GapRow(self._id, now, now, state.value, queues))
        self.packed_until = now
        return own_gaps

    def note_write(self, own_gap: GapRow, stored_until: float) -> bool:
        """Notes a write, before which the own gap began at ``stored_until`` in the store. Returns whether the store
        has lost earlier writes, as after a failover, and records that loss."""
        written_until = self._written_until
        self._written_until = own_gap.since
        has_lost_writes = stored_until < written_until
        if has_lost_writes:
            self.record_loss(max(stored_until, self._began), written_until, "its database has lost the latest writes")
        return has_lost_writes

    def record_loss(self, since: float, until: float, reason: str) -> None:
        if self.lost is None:
            log.warning(
                "the history lacks some attempts of this worker, because %s. The jobs are not affected, but "
                "searches will miss these attempts",
                reason,
            )
            self.lost = GapRow(new_id(), since, until, "overflow", " ".join(self._queues()))
        self.lost.since = min(self.lost.since, since)
        self.lost.until = max(self.lost.until, until)


class _PendingWrite(Struct):
    segments: list[Segment]
    own_gap: GapRow

    @property
    def size(self) -> int:
        return sum(segment.size for segment in self.segments)


class HistoryWriter:
    """Packs the attempts in ``buffer`` and writes them to ``store``. ``queues`` returns the names of the consumer's
    queues. ``read_payload`` is called for each attempt that has a payload, before it is packed."""

    def __init__(
        self,
        store: HistoryStore,
        buffer: AttemptBuffer,
        queues: Callable[[], Iterable[str]],
        read_payload: Callable[[RecordedAttempt], None],
    ) -> None:
        self.written_bytes = 0  # as the buffer counts them
        self.bytes_since_maintenance = 0
        self._store = store
        self._buffer = buffer
        self._read_payload = read_payload
        self._gaps = Gaps(queues)
        self._unwritten: deque[_PendingWrite] = deque()

    def pack(self, state: OwnGapState) -> None:
        """Packs the buffered attempts into pending writes, after which the consumer's own gap has this ``state``.
        Drops the oldest writes beyond ``MAX_UNWRITTEN``, and records all losses as a gap."""
        since = self._gaps.packed_until
        refusals = self._buffer.take_refusals()
        now = max(time.time(), since + 0.001)
        attempts = self._buffer.take()
        if refusals:
            self._gaps.record_loss(since, now, "they finish faster than they can be written")
        try:
            for attempt in attempts:
                if attempt.payload is not None:
                    self._read_payload(attempt)
            segments = self._store.pack(attempts)
        except Exception as error:  # noqa: BLE001 - that is our bug, but the gap must be recorded
            segments = []
            self._gaps.record_loss(since, now, repr(error))
        groups = self._group(segments)
        own_gaps = self._gaps.advance(now, len(groups), state)
        self._unwritten.extend(map(_PendingWrite, groups, own_gaps, strict=False))
        excess = sum(_WRITE_BYTES + write.size for write in self._unwritten) - MAX_UNWRITTEN
        while excess > 0:
            dropped = self._unwritten.popleft()
            excess -= _WRITE_BYTES + dropped.size
            for segment in dropped.segments:
                self._gaps.record_loss(segment.first, segment.last, "the history has been unavailable for too long")

    def _group(self, segments: list[Segment]) -> list[list[Segment]]:
        """Returns the segments of each write. One takes about 2% of the history's size, and at most about 1 MB."""
        groups: list[list[Segment]] = [[]]
        bytes_per_write = min(self._store.options.size // 50, 1_000_000)
        room = bytes_per_write
        for segment in segments:
            if room <= 0:
                groups.append([])
                room = bytes_per_write
            groups[-1].append(segment)
            room -= segment.size
        return groups

    def write(self) -> None:
        while self._unwritten:
            write = self._unwritten[0]
            own_gap = write.own_gap
            own_gap.until = time.time() + PENDING_SECONDS  # after an outage, it must cover the writes that follow
            gaps = [own_gap]
            # The store ignores a write that it has seen before. So the gap of lost attempts is sent with every
            # pending write, because only the last one is certainly new.
            if self._gaps.lost is not None:
                gaps.append(self._gaps.lost)
            stored_until = self._store.append(write.segments, gaps)
            self._unwritten.popleft()
            if not self._unwritten:
                self._gaps.lost = None
            has_lost_writes = self._gaps.note_write(own_gap, stored_until)
            if has_lost_writes:
                self.pack(OwnGapState(own_gap.kind))
            self.bytes_since_maintenance += write.size
            if self.bytes_since_maintenance > self._store.options.size // 20:  # 5% of the history is new
                self.maintain()
        self.written_bytes = self._buffer.taken_bytes

    def maintain(self) -> None:
        self.bytes_since_maintenance = 0
        self._store.maintain()
