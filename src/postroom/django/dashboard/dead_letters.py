"""Groups the dead letters of all queues, in the background: there may be hundreds of thousands."""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import wait
from math import inf
from typing import Final

from msgspec import Struct

from postroom.base.system.threads import in_background
from postroom.errors import PostroomError
from postroom.extend import Broker
from postroom.operate.events.dead import LetterGroup, choose_dead_letters, group_dead_letters

PAGE_TIMEOUT: Final = 0.2
"""Seconds that a page waits until the dead letters are read."""
COOLDOWN_FACTOR: Final = 10
"""A queue's dead letters are not read again for this multiple of the time that reading them took."""

Progress = Callable[[int], None]
"""Is called with the number of dead letters that are read so far."""


class DeadLetterScan:
    """Reads the dead letters of some queues in the background. ``numbers``: how many each queue has. ``ended``: when
    reading ended, by ``time.monotonic``; infinite until then. ``problem``: why it ended early."""

    def __init__(self, numbers: Mapping[str, int], read: Callable[[Progress], object]) -> None:
        self.ended = inf
        self.problem = ""
        self._total = sum(numbers.values())
        self._number = 0
        self._read = read
        self._done = in_background(self._run)

    @property
    def progress(self) -> str:
        """A sentence that says how many dead letters are read so far; empty at the end."""
        return "" if self.ended < inf else f"{self._number:,} of {self._total:,} dead letters are read so far."

    def wait(self) -> None:
        wait([self._done], PAGE_TIMEOUT)

    def _run(self) -> None:
        try:
            self._read(self._note)
        except PostroomError as error:
            self.problem = str(error)
        finally:
            self.ended = time.monotonic()

    def _note(self, number: int) -> None:
        self._number = number


class _CachedGroups(Struct, frozen=True):
    """The cached dead letters of a queue. ``number``: how many. ``until``: when they may be read again."""

    number: int = 0
    groups: list[LetterGroup] = []
    until: float = 0.0


class DeadLetterCache:
    """Caches the groups of dead letters. ``reading`` is the latest background read."""

    def __init__(self, broker: Broker) -> None:
        self.reading: DeadLetterScan | None = None
        self._broker = broker
        self._lock = threading.Lock()
        self._known: defaultdict[str, _CachedGroups] = defaultdict(_CachedGroups)

    def groups(self, numbers: Mapping[str, int]) -> list[LetterGroup]:
        """Returns the cached groups of the queues in ``numbers``, which has each queue's number of dead letters, the
        latest first. If a number has changed, reads that queue again in the background and waits at most
        ``PAGE_TIMEOUT``, so the groups may be out of date."""
        with self._lock:
            now = time.monotonic()
            changed = {
                queue: number
                for queue, number in numbers.items()
                if number != self._known[queue].number and now >= self._known[queue].until
            }
            if changed and (self.reading is None or self.reading.ended < inf):
                self.reading = DeadLetterScan(changed, lambda progress: self._read(changed, progress))
        if self.reading is not None:
            self.reading.wait()
        groups = [group for queue, number in numbers.items() if number for group in self._known[queue].groups]
        return sorted(groups, key=lambda each: each.latest.died or 0.0)[::-1]

    def forget(self, queue: str) -> None:
        """Drops the cached groups of a queue whose dead letters have changed."""
        with self._lock:
            self._known.pop(queue, None)

    def _read(self, numbers: Mapping[str, int], progress: Progress) -> None:
        before = 0
        for queue, number in numbers.items():
            began, known = time.monotonic(), self._known[queue]

            def note(number: int, before: int = before) -> None:
                progress(before + number)

            groups = group_dead_letters(self._broker, [queue], choose_dead_letters(), note)
            ended = time.monotonic()
            with self._lock:
                if self._known[queue] is known:  # otherwise somebody has changed them meanwhile
                    self._known[queue] = _CachedGroups(number, groups, ended + COOLDOWN_FACTOR * (ended - began))
            before += number
