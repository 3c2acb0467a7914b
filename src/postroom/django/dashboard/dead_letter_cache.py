"""Groups the dead letters of all queues, in the background: there may be hundreds of thousands."""

import threading
import time
from collections import defaultdict
from collections.abc import Mapping
from concurrent.futures import Future, wait
from functools import lru_cache, partial
from typing import Final

from msgspec import Struct

from postroom.base.system.threads import in_background
from postroom.errors import PostroomError
from postroom.extend import Broker
from postroom.operate.events.dead import LetterGroup, group_dead_letters
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.time_range import ALL_TIME, TimeRange

PAGE_TIMEOUT: Final = 0.2
"""Seconds that a page waits until the dead letters are read."""
GROUP_TIMEOUT: Final = 10.0
"""The same for a page that can show nothing without its group."""
COOLDOWN_FACTOR: Final = 10
"""A queue's dead letters are not read again for this multiple of the time that reading them took."""
MAX_TIME_RANGES: Final = 8
"""For how many ranges of time the groups are cached."""


class _CachedGroups(Struct, frozen=True):
    """The grouped dead letters of a queue. They are not read again before the monotonic time ``cooldown_end``."""

    letter_count: int = 0
    groups: list[LetterGroup] = []
    cooldown_end: float = 0.0


class DeadLetterCache:
    """Caches the dead letters of each queue, grouped by their errors. ``error`` is why the latest scan failed."""

    def __init__(self, broker: Broker, time_range: TimeRange = ALL_TIME) -> None:
        self.error = ""
        self._scan: Future[None] | None = None
        self._read_count = self._total_count = 0
        self._broker = broker
        self._lock = threading.Lock()
        self._entries: defaultdict[str, _CachedGroups] = defaultdict(_CachedGroups)
        self._time_range = time_range
        self._get_range_cache = lru_cache(MAX_TIME_RANGES)(partial(DeadLetterCache, broker))

    @property
    def progress(self) -> str:
        """A sentence that says how many dead letters are read so far. It is empty when the scan has ended."""
        if self._scan is None or self._scan.done():
            return ""
        return f"Still loading: {self._read_count:,} of {self._total_count:,} dead letters are read so far."

    def within(self, time_range: TimeRange) -> DeadLetterCache:
        """Returns the cache of the letters that have died in a range of time."""
        return self._get_range_cache(time_range) if time_range.is_bounded else self

    def get_groups(self, letter_counts: Mapping[str, int]) -> list[LetterGroup]:
        """Returns the groups of dead letters in some queues, the latest first.

        ``letter_counts`` says how many dead letters each of the queues has now. A queue whose count has changed is
        read again in the background. This waits at most ``PAGE_TIMEOUT`` for that, so the groups may be out of date.
        """
        with self._lock:
            changed_counts = {
                queue: count for queue, count in letter_counts.items() if self._needs_scan(queue, count)
            }
            if changed_counts and (self._scan is None or self._scan.done()):
                self.error = ""
                self._read_count, self._total_count = 0, sum(changed_counts.values())
                self._scan = in_background(partial(self._read, changed_counts))
        if self._scan is not None:
            wait([self._scan], PAGE_TIMEOUT)

        groups = []
        for queue, count in letter_counts.items():
            if count:
                groups.extend(self._entries[queue].groups)
        groups.sort(key=lambda group: group.latest.died or 0.0)
        groups.reverse()
        return groups

    def find_group(self, letter_counts: Mapping[str, int], queue: str, error: str) -> LetterGroup | None:
        """Returns one of the groups of ``get_groups``. If it is not cached, this waits longer for the scan."""

        def look() -> LetterGroup | None:
            groups = self.get_groups(letter_counts)
            return next((group for group in groups if (group.queue, group.error) == (queue, error)), None)

        group = look()
        if group is None and self._scan is not None:
            wait([self._scan], GROUP_TIMEOUT)
            group = look()
        return group

    def forget(self, queue: str) -> None:
        """Drops the cached groups of a queue whose dead letters have changed."""
        with self._lock:
            self._entries.pop(queue, None)
        self._get_range_cache.cache_clear()

    def _needs_scan(self, queue: str, letter_count: int) -> bool:
        entry = self._entries[queue]
        return letter_count != entry.letter_count and time.monotonic() >= entry.cooldown_end

    def _read(self, letter_counts: Mapping[str, int]) -> None:
        count_in_earlier_queues = 0

        def note_progress(count: int) -> None:
            self._read_count = count_in_earlier_queues + count

        for queue, letter_count in letter_counts.items():
            started_at = time.monotonic()
            old_entry = self._entries[queue]
            query = SearchQuery(queues=(queue,), time_range=self._time_range)
            try:
                groups = group_dead_letters(self._broker, query, note_progress)
            except PostroomError as error:
                self.error = str(error)
                return
            ended_at = time.monotonic()
            cooldown = COOLDOWN_FACTOR * (ended_at - started_at)
            with self._lock:
                if self._entries[queue] is old_entry:  # Otherwise somebody has changed the dead letters meanwhile.
                    self._entries[queue] = _CachedGroups(letter_count, groups, cooldown_end=ended_at + cooldown)
            count_in_earlier_queues += letter_count
