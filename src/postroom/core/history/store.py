"""Finds, erases, merges and trims the recorded attempts, wherever they are stored."""

import copy
import hashlib
import heapq
import math
import re
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Final
lazy import logging

from msgspec import structs

from postroom.base.settings import HISTORY_OFF, HistoryOptions
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.mail import status_of
from postroom.base.wire.message import Message, new_id, time_in_id
from postroom.base.wire.states import Outcome
from postroom.base.wire.steps import RecordedStep
from postroom.base.wire.stream import RECENT_SUFFIX
from postroom.base.wire.tenants import NO_TENANT
from postroom.brokers.base import Broker
from postroom.brokers.segments import GapRow, Segment, SegmentTables
from postroom.core.runtime.runtime import current, new_broker
from postroom.errors import BrokerError, PostroomError
lazy from postroom.brokers.sqlite.history import SQLiteSegments

from . import packing
from .attempt import Gap, RecordedAttempt, deciding, storable
from .stream import StreamSegments, find_entry_after

UNRECORDED: Final = "finished" + RECENT_SUFFIX
"""The stream to which consumers append while they work without recording attempts."""
UNRECORDED_INTERVAL: Final = 90.0  # seconds within which such a consumer appends again

PENDING_SECONDS: Final = 45.0
"""Seconds within which a consumer writes again, unless it was killed."""
ERASED: Final = "(erased)"
MERGE_FROM: Final = 30  # small segments of one queue and hour
MAX_MERGED: Final = 500  # segments in one transaction
MAX_RESTARTS: Final = 20  # of a search, because segments were merged or trimmed meanwhile
MAX_CLOCK_SKEW: Final = 300.0  # seconds by which a consumer's clock may be behind a publisher's
MAX_DECIDING: Final = 10  # attempts that are read to learn how an event has ended
SEGMENTS_AT_ONCE: Final = 20
_SEGMENTS_PER_READ: Final = 25
_MAX_SCAN_KEYS: Final = 200  # Each lookup reads an index entry of every segment, so more keys read the segments.
_CURSOR_TOLERANCE: Final = 1e-6  # seconds, because the time in a cursor is rounded
_UNRECORDED_CACHE_SECONDS: Final = 2.0

# Matches what looks like the name of an exception class, such as "ValueError" or "smtplib.SMTPException".
_EXCEPTION_NAME: Final = re.compile(r"([\w.]+\.)?([A-Z]\w*[a-z0-9]|[A-Z]+)[A-Z]\w+|Exception|Error", re.ASCII)


class HistoryStore:
    """The history of the consumers of ``broker``. Any thread may call the methods, which raise BrokerError.

    ``keeps_details`` is false for a stream. Nothing can be erased from it, so it gets only digests of the fields'
    values, the types of exceptions and the status of replies, and no payloads or log lines."""

    def __init__(self, broker: Broker, options: HistoryOptions) -> None:
        self.options = options
        self._broker = broker
        self._tables = _tables_of(broker, options.url)
        self.where = self._tables.where
        self.keeps_details = not isinstance(self._tables, StreamSegments)
        self.skips_late_writes = False
        self._unrecorded = (0.0, 0.0)  # the end of that gap, and until when that need not be looked up again

    def during(self, since: float, until: float) -> HistoryStore:
        """Returns a store that finds the attempts and gaps of this period without reading all newer ones. Tables do
        that anyway. A stream is read only up to shortly after ``until``, and then ``skips_late_writes`` is true."""
        if self.keeps_details or self.options.url == HISTORY_OFF:
            return self
        last_entry = find_entry_after(self._broker, until)
        if last_entry is None:
            return self
        store = copy.copy(self)
        store._tables = StreamSegments(self._broker, since, last_entry)
        store.skips_late_writes = True
        return store

    def find(
        self,
        *,
        id: str | None = None,
        value: str | None = None,
        field: str | None = None,
        tenant: str | None = None,
        parent: str | None = None,
        queues: Collection[str] | None = None,
        outcome: str | None = None,
        name: str | None = None,
        since: float = 0.0,
        until: float = math.inf,
        before: str | None = None,
        limit: int = 100,
    ) -> list[RecordedAttempt]:
        """Returns the latest attempts that match all given filters, newest first. ``value`` is the whole value of
        any field whose path ends in ``field``, in any case. ``tenant`` is a tenant's name or schema, in any case.
        ``parent`` is the id of the event that published them. ``before`` is the ``cursor`` of the previous page's
        last attempt. See ``gaps`` before you conclude that there are no others."""
        if self.options.url == HISTORY_OFF or limit < 1:
            return []
        since = max(since, self._horizon())
        with suppress(ValueError):
            until = min(until, float((before or "").partition("_")[0]) + _CURSOR_TOLERANCE)
        stored_value: str | None = None
        if value is not None:
            stored_value = storable(value) if self.keeps_details else _digest(value)
        if id is not None:
            key: str | None = id
        elif stored_value is not None:
            key = packing.value_key(stored_value)
        elif tenant is not None:
            key = packing.tenant_key(tenant)
        elif parent is not None:
            key = packing.parent_key(parent)
        elif outcome is not None or name is not None:
            key = packing.kind_key(outcome, name)
        else:
            key = None

        def select(attempts: list[RecordedAttempt]) -> list[RecordedAttempt]:
            for attribute, wanted in (("id", id), ("parent_id", parent), ("outcome", outcome), ("name", name)):
                if wanted is not None:
                    get_attribute = attrgetter(attribute)
                    attempts = [attempt for attempt in attempts if get_attribute(attempt) == wanted]
            if stored_value is not None:
                attempts = [attempt for attempt in attempts if _has_value(attempt, field, stored_value)]
            if tenant is not None:
                tenant_key = packing.tenant_key(tenant)
                attempts = [attempt for attempt in attempts if tenant_key in packing.tenant_keys(attempt.tenant)]
            attempts = [attempt for attempt in attempts if since <= attempt.ended <= until]
            if not before:
                return attempts
            clearly_earlier = until - 2 * _CURSOR_TOLERANCE  # Only later attempts need their cursor computed.
            return [attempt for attempt in attempts if attempt.ended < clearly_earlier or attempt.cursor < before]

        for _ in range(MAX_RESTARTS):
            if id is None:
                candidates = self._tables.candidates(None if key is None else packing.hashed(key), since, until)
            else:
                only_queue = next(iter(queues)) if queues is not None and len(queues) == 1 else None
                candidates = self._tables.candidates_by_id(id, packing.hashed(id), only_queue, since)
            candidates = [
                (segment_id, queue, ended)
                for segment_id, queue, ended in candidates
                if queues is None or queue in queues
            ]
            hint = id or stored_value or parent or name or outcome
            matches = self._latest(candidates, hint, select, limit)
            if matches is not None:
                if self.keeps_details:
                    return matches
                return [_reveal_value(attempt, stored_value, value) for attempt in matches]
        raise BrokerError(f"the history in {self.where} changes faster than it can be searched: try again")

    def slowest(
        self,
        queues: Collection[str] | None,
        since: float,
        until: float,
        *,
        name: str | None,
        value: str | None,
        accepts: Callable[[RecordedAttempt], bool],
        limit: int,
        deadline: float,
    ) -> tuple[list[RecordedAttempt], float | None]:
        """Returns the longest attempts of a period that ``accepts`` selects, slowest first. ``name`` narrows what is
        read. From a stream, an attempt has ``value`` in the place of its digest, and no other fields.

        It reads backwards until the monotonic ``deadline``. If that comes first, it also returns the time up to which
        attempts were not read."""
        if self.options.url == HISTORY_OFF:
            return [], None
        since = max(since, self._horizon())
        key = None if name is None else packing.hashed(packing.kind_key(None, name))
        digest = None if value is None else _digest(value)
        slowest: list[RecordedAttempt] = []
        seen_ids: set[int] = set()
        for _ in range(MAX_RESTARTS):
            candidates = sorted(self._tables.candidates(key, since, until), key=itemgetter(2), reverse=True)
            unread = [
                (id, last) for id, queue, last in candidates if id not in seen_ids and (not queues or queue in queues)
            ]
            for start in range(0, len(unread), _SEGMENTS_PER_READ):
                if seen_ids and time.monotonic() >= deadline:
                    return slowest, unread[start][1]
                bodies = self._tables.bodies([id for id, _ in unread[start : start + _SEGMENTS_PER_READ]])
                seen_ids.update(bodies)
                for body in bodies.values():
                    min_seconds = _duration(slowest[-1]) if len(slowest) == limit else 0.0
                    attempts = packing.unpack(body, min_seconds=min_seconds)
                    if not self.keeps_details:
                        attempts = [_reveal_value(attempt, digest, value) for attempt in attempts]
                    attempts = [each for each in attempts if each.seconds is not None and since <= each.ended < until]
                    attempts = list(islice(filter(accepts, sorted(attempts, key=_duration, reverse=True)), limit))
                    if attempts:  # An attempt comes twice if its segment was merged meanwhile.
                        by_cursor = {attempt.cursor: attempt for attempt in slowest + attempts}
                        slowest = heapq.nlargest(limit, by_cursor.values(), key=_duration)
            if all(id in seen_ids for id, _ in unread):
                return slowest, None
        raise BrokerError(f"the history in {self.where} changes faster than it can be searched: try again")

    def last_attempt(self, queue: str, event_id: str) -> RecordedAttempt | None:
        """Returns the attempt that decides how an event stands. It reads only what was recorded since the id was
        made."""
        since = (time_in_id(event_id) or 0.0) - MAX_CLOCK_SKEW
        return deciding(self.find(id=event_id, queues=[queue], since=since, limit=MAX_DECIDING))

    def gaps(self, queues: Collection[str] | None = None, since: float = 0.0) -> list[Gap]:
        """Returns the times after ``since`` for which attempts of these queues may be missing, oldest first."""
        now = time.time()
        if self.options.url == HISTORY_OFF:
            return [Gap(0.0, now, "off")]
        rows = self._tables.gaps()
        began = max((row.until for row in rows if row.kind == "before"), default=now)
        history_start = max(self._horizon(), began)
        gaps = [Gap(0.0, history_start, "before")]
        if (unrecorded_until := min(now, self._unrecorded_until())) > history_start:
            gaps.append(Gap(history_start, unrecorded_until, "unrecorded"))
        for row in rows:
            if row.kind != "before" and row.until > history_start:
                kind = "killed" if row.kind == "pending" and row.until < now else row.kind
                gaps.append(Gap(row.since, max(row.since, min(row.until, now)), kind, tuple(row.queues.split())))
        relevant_gaps = (
            gap for gap in gaps if queues is None or not gap.queues or not {*gap.queues}.isdisjoint(queues)
        )
        return sorted((gap for gap in relevant_gaps if gap.until >= since), key=attrgetter("since"))

    def scan_details(self, value: str) -> Iterator[RecordedAttempt]:
        """Yields the attempts that may contain a value or have it as their id, and some others. Those from a stream
        get the value in the place of its digest."""
        if self.keeps_details:
            yield from self._scan([packing.DETAILS, value])
            return
        digest = _digest(value)
        for attempt in self._scan([packing.value_key(digest), packing.tenant_key(value), value]):
            for texts in attempt.fields.values():
                texts[:] = [value if text == digest else text for text in texts]
            yield attempt

    def scan_families(self, ids: Collection[str]) -> Iterator[RecordedAttempt]:
        """Yields the attempts of the events with these ids, and of those that they have published."""
        for attempt in self._scan([*ids, *map(packing.parent_key, ids)]):
            if attempt.id in ids or attempt.parent_id in ids:
                yield attempt

    def _scan(self, keys: Sequence[str]) -> Iterator[RecordedAttempt]:
        """Yields all attempts of the segments that may have one of the keys. One that is merged meanwhile may come
        twice."""
        hashes = [None] if len(keys) > _MAX_SCAN_KEYS else [packing.hashed(key) for key in keys]
        seen_ids: set[int] = set()
        for _ in range(MAX_RESTARTS):
            ids = {id for key in hashes for id, _, _ in self._tables.candidates(key, 0.0, math.inf)}
            for id, attempts in self._unpack_segments(sorted(ids - seen_ids)):
                if attempts is not None:
                    seen_ids.add(id)
                    yield from attempts
            if ids <= seen_ids:
                return
        raise BrokerError(f"the history in {self.where} changes faster than it can be searched: try again")

    def erase(self, matches: Callable[[RecordedAttempt], bool], dry_run: bool = False) -> list[RecordedAttempt]:
        """Removes the tenant, fields, payload, log, error, traceback and steps of the attempts that have any and that
        ``matches`` selects. Returns these attempts as they were, and with ``dry_run`` changes nothing. That they have
        run stays on record. It also works if the history has been turned off."""
        if not self.keeps_details:
            return []
        erased: list[RecordedAttempt] = []
        seen_ids: set[int] = set()
        for _ in range(MAX_RESTARTS):
            candidates = self._tables.candidates(packing.hashed(packing.DETAILS), 0.0, math.inf)
            is_complete = True
            for id, attempts in self._unpack_segments([id for id, _, _ in candidates if id not in seen_ids]):
                chosen = [
                    attempt.has_details and matches(attempt) and not _is_erased(attempt) for attempt in attempts or ()
                ]
                if attempts is None or (any(chosen) and not dry_run and not self._erase(id, attempts, chosen)):
                    is_complete = False
                    continue
                seen_ids.add(id)
                erased += [attempt for attempt, is_chosen in zip(attempts, chosen, strict=True) if is_chosen]
            if is_complete:
                return erased
            if dry_run:  # a merged segment would be counted again
                erased = []
                seen_ids = set()
        raise BrokerError(f"the history in {self.where} changes faster than it can be searched: try again")

    def mark_erased(self, value: str) -> None:
        """Notes in a stream, which keeps the value's digest, that searches must no longer find attempts by it."""
        now = time.time()
        self.append([], [GapRow(_digest(value), now, now, "", "")])

    def erased_at(self, value: str) -> float:
        """Returns the time of the latest ``mark_erased`` for a value, or 0."""
        return self._tables.marked_at(_digest(value)) if isinstance(self._tables, StreamSegments) else 0.0

    def explain_missing_details(self) -> str:
        """Returns a clause that says why arguments and logs may be missing."""
        if self.keeps_details:
            return "either somebody has erased the data, or the setting or option keep_details did not keep it"
        return "on RabbitMQ, keep_details keeps arguments and logs only if the setting history is a PostgreSQL URL"

    def size(self) -> int:
        """Returns the bytes that the history takes."""
        return self._tables.size()

    def add(self, attempts: Sequence[RecordedAttempt]) -> None:
        """Stores attempts at once, for a process that has no ``HistoryRecorder``."""
        segments = [] if self.options.url == HISTORY_OFF else self.pack(attempts)
        for start in range(0, len(segments), SEGMENTS_AT_ONCE):
            now = time.time()
            self.append(segments[start : start + SEGMENTS_AT_ONCE], [GapRow(new_id(), now, now, "", "")])

    # For the recorder

    def pack(self, attempts: Sequence[RecordedAttempt]) -> list[Segment]:
        """Returns the segments for these attempts, without what this store must not keep."""
        by_queue = defaultdict(list)
        for attempt in attempts if self.keeps_details else map(_conceal_attempt, attempts):
            by_queue[attempt.queue].append(attempt)
        return [segment for queue_attempts in by_queue.values() for segment in packing.pack(queue_attempts)]

    def append(self, segments: Sequence[Segment], gaps: Sequence[GapRow]) -> float:
        """Stores the segments and the gaps atomically. The first gap is the writer's own. Returns the ``since`` that
        it had before, or 0, which shows whether earlier writes were lost."""
        return self._tables.append(segments, gaps, self.options.size)

    def maintain(self) -> None:
        """Trims the history to its bounds, and merges small segments. Only those of the same hour are merged, so that
        no attempt is stored much longer than the history reaches. Several processes may do this at the same time."""
        self._tables.trim(self._horizon(), self.options.size)
        groups = defaultdict(list)
        for id, queue, hour in self._tables.small():
            groups[queue, hour].append(id)
        for (_, hour), ids in groups.items():
            is_over = time.time() > (hour + 1) * 3600 + PENDING_SECONDS
            if not is_over and len(ids) < MERGE_FROM:
                continue
            for start in range(0, len(ids), MAX_MERGED):
                parts = dict(self._unpack_segments(ids[start : start + MAX_MERGED]))
                attempts = sorted(
                    (attempt for segment_attempts in parts.values() for attempt in segment_attempts or ()),
                    key=attrgetter("ended"),
                )
                self._tables.replace(list(parts), list(packing.pack(attempts, mergeable=not is_over)))

    def _horizon(self) -> float:
        return max(0.0, time.time() - self.options.days * 86400)

    def _latest(
        self,
        candidates: list[tuple[int, str, float]],
        hint: str | None,
        select: Callable[[list[RecordedAttempt]], list[RecordedAttempt]],
        limit: int,
    ) -> list[RecordedAttempt] | None:
        """Returns up to ``limit`` attempts that ``select`` keeps from the candidate segments, newest first, or None
        if a segment is gone. Each candidate is an id, a queue and the end of its last attempt. ``hint`` is for
        ``unpack``."""
        candidates.sort(key=itemgetter(2), reverse=True)
        matches: list[RecordedAttempt] = []
        oldest = -math.inf  # the time that an attempt must reach to get into the full list
        unpacked = self._unpack_segments([id for id, _, _ in candidates], hint)
        for (_, _, last), (_, attempts) in zip(candidates, unpacked, strict=True):
            if last < oldest:
                break
            if attempts is None:
                return None
            matches += select(attempts)
            if len(matches) >= limit:
                oldest = sorted(map(attrgetter("ended"), matches))[-limit]
                matches = [attempt for attempt in matches if attempt.ended >= oldest]
        return sorted(matches, key=attrgetter("cursor"), reverse=True)[:limit]

    def _unpack_segments(
        self, ids: Sequence[int], hint: str | None = None
    ) -> Iterator[tuple[int, list[RecordedAttempt] | None]]:
        """Yields each segment's id with its attempts, or with None if the segment no longer exists. Attempts that do
        not contain the text ``hint`` may be left out."""
        for start in range(0, len(ids), _SEGMENTS_PER_READ):
            page = ids[start : start + _SEGMENTS_PER_READ]
            bodies = self._tables.bodies(page)
            for id in page:
                yield id, packing.unpack(bodies[id], hint) if id in bodies else None

    def _erase(self, id: int, attempts: list[RecordedAttempt], chosen: list[bool]) -> bool:
        new_attempts = [
            _without_details(attempt, ERASED if attempt.error else "") if is_chosen else attempt
            for attempt, is_chosen in zip(attempts, chosen, strict=True)
        ]
        return self._tables.replace([id], list(packing.pack(new_attempts)))

    def _unrecorded_until(self) -> float:
        until, cached_until = self._unrecorded
        if time.monotonic() >= cached_until:
            latest = self._broker.newest(UNRECORDED).message
            until = 0.0 if latest.body == b"null" else latest.published + UNRECORDED_INTERVAL
            self._unrecorded = until, time.monotonic() + _UNRECORDED_CACHE_SECONDS
        return until


def store_of(broker: Broker) -> HistoryStore:
    """Returns the history of this broker's consumers, where the settings say that it is. Raises SettingsError."""
    runtime = current()
    return _cached_store(broker, runtime.workers.history_options(runtime.configuration))


_cached_store: Final = lru_cache(maxsize=4)(HistoryStore)  # a store may have loaded a stream


def last_attempt(broker: Broker, queue: str, event_id: str) -> RecordedAttempt | None:
    """Returns the attempt that decides how an event stands, or None if the history has none or cannot be read."""
    try:
        return store_of(broker).last_attempt(queue, event_id)
    except PostroomError as error:
        logging.getLogger("postroom").debug("the history of %s %s cannot be read: %s", queue, event_id, error)
        return None


def admit_unrecorded(broker: Broker, timeout: float) -> None:
    """Tells readers that a consumer is working with the history turned off. Raises PublishError."""
    broker.publish(UNRECORDED, [Message(new_id(), b"{}", {}, time.time())], 0, timeout)


def _tables_of(broker: Broker, url: str | None) -> SegmentTables:
    if url is not None and url.startswith("sqlite:"):
        return SQLiteSegments(url.removeprefix("sqlite:///"), of_broker=False)
    if url is not None and url != HISTORY_OFF:
        broker = new_broker(url, current_url=lambda: url)
    return broker.history_tables() or StreamSegments(broker)


def _duration(attempt: RecordedAttempt) -> float:
    return attempt.seconds or 0.0


def _has_value(attempt: RecordedAttempt, field: str | None, value: str) -> bool:
    if not attempt.fields:
        return False
    suffix = "" if field is None else f".{field.casefold()}"
    lists = [values for path, values in attempt.fields.items() if f".{path.casefold()}".endswith(suffix)]
    return any(value.casefold() in map(str.casefold, values) for values in lists)


def _is_erased(attempt: RecordedAttempt) -> bool:
    return attempt == _without_details(attempt, ERASED)


def _without_details(attempt: RecordedAttempt, error: str) -> RecordedAttempt:
    return structs.replace(
        attempt,
        error=error,
        fields={},
        payload=None,
        headers=None,
        log=[],
        traceback="",
        step="",
        timeline=(),
        reply="",
        tenant=NO_TENANT,
    )


def _conceal_attempt(attempt: RecordedAttempt) -> RecordedAttempt:
    if not attempt.has_details:
        return attempt
    bare = _without_details(attempt, _conceal_error(attempt))
    bare.fields = {path: [_digest(value) for value in values] for path, values in attempt.fields.items()}
    bare.step = attempt.step
    bare.tenant = attempt.tenant
    bare.reply = status_of(attempt.reply)
    bare.timeline = tuple(map(_conceal_step, attempt.timeline))
    return bare


def _conceal_error(attempt: RecordedAttempt) -> str:
    """Returns the part of an attempt's error that cannot quote the payload."""
    if attempt.outcome == "interrupted" or attempt.final in (Outcome.CANCELLED, Outcome.DROPPED):  # Postroom's words
        return attempt.error
    info = ErrorInfo.from_stored(attempt.error)
    is_exception = attempt.outcome in ("failed", "buried") and _EXCEPTION_NAME.fullmatch(info.type)
    return info.without_details() if is_exception or not info.type else ""


def _conceal_step(step: RecordedStep) -> RecordedStep:
    error_type = ErrorInfo.from_stored(step.error).type
    error = error_type if _EXCEPTION_NAME.fullmatch(error_type) else ""
    return structs.replace(step, error=error, parts=tuple(map(_conceal_step, step.parts)))


def _reveal_value(attempt: RecordedAttempt, digest: str | None, value: str | None) -> RecordedAttempt:
    """Keeps only the attempt's fields that contain ``digest``, replaces their digests by the searched ``value``, and
    returns the attempt."""
    attempt.fields = {path: [value or ""] for path, digests in attempt.fields.items() if digest in digests}
    return attempt


def _digest(value: str) -> str:
    return hashlib.blake2b(storable(value).casefold().encode(), digest_size=8).hexdigest()
