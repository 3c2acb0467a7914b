"""Remembers which key a queue's latest success or failure had, and when another key last had one."""

import math
import zlib
from collections.abc import Iterable
from typing import Final

from msgspec import Struct, structs

MAX_EVENTS: Final = 20
MAX_NAME_LENGTH: Final = 1000


class LatestKey(Struct, frozen=True, omit_defaults=True):
    """The key of the latest success, or of the latest failure.

    Attributes:
        digest: Tells the key from others. It is empty for an event without a key.
        seconds: The seconds since that attempt.
        other_seconds: The seconds since the latest such attempt of any other key, or None if there was none.
        name: The key itself, if it is known. It comes from a payload, so it must not be stored.
        events: The ids of the latest events that are known to have this key.
    """

    digest: str
    seconds: float
    other_seconds: float | None = None
    name: str = ""
    events: list[str] = []

    def older_by(self, age: float) -> LatestKey:
        other_seconds = self.other_seconds
        if other_seconds is not None:
            other_seconds += age
        return structs.replace(self, seconds=self.seconds + age, other_seconds=other_seconds)

    def seconds_since_other(self, digest: str) -> float:
        """Returns the seconds since an attempt whose key does not have this digest, or infinity."""
        if digest != self.digest:
            return self.seconds
        return math.inf if self.other_seconds is None else self.other_seconds


class KeyTracker:
    """Tracks the keys of either the successes or the failures of a queue, in the order of their times."""

    def __init__(self) -> None:
        self._key = ""
        self._latest_at: float | None = None
        self._other_at: float | None = None
        self._events: dict[str, None] = {}

    def add(self, now: float, key: str, event: str = "") -> None:
        if key != self._key:
            self._key = key
            self._other_at = self._latest_at
            self._events.clear()
        self._latest_at = now
        if event:
            self._events[event] = None
            if len(self._events) > MAX_EVENTS:
                del self._events[next(iter(self._events))]

    def report(self, now: float, *, with_name: bool = False) -> LatestKey | None:
        """Returns None if no attempt has had a key."""
        if self._latest_at is None or (not self._key and self._other_at is None):
            return None
        other_seconds = None if self._other_at is None else now - self._other_at
        name = self._key[:MAX_NAME_LENGTH] if with_name else ""
        return LatestKey(_digest(self._key), now - self._latest_at, other_seconds, name, list(self._events))


def merge_keys(keys: Iterable[LatestKey | None]) -> LatestKey | None:
    """Returns what one tracker would report that had seen the attempts of all these."""
    known_keys = [key for key in keys if key is not None]
    if not known_keys:
        return None
    latest = min(known_keys, key=lambda key: key.seconds)
    other_seconds = min(key.seconds_since_other(latest.digest) for key in known_keys)
    same_keys = [key for key in known_keys if key.digest == latest.digest]
    return LatestKey(
        digest=latest.digest,
        seconds=latest.seconds,
        other_seconds=None if math.isinf(other_seconds) else other_seconds,
        name=max(key.name for key in same_keys),
        events=[event for key in same_keys for event in key.events],
    )


def _digest(key: str) -> str:
    if not key:
        return ""
    return f"{zlib.crc32(key.encode(errors='surrogatepass')):08x}"
