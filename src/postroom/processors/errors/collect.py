"""Counts errors by kind in memory, and publishes them every second.

Of each kind, only the first error of a second becomes a report; the others are counted. So ten thousand errors in a
second take little time and memory, and the program that has them never waits for the broker.

What came with the public key has its own places, so a stranger's inventions cannot take those of this program."""

import threading
import time
from typing import Any
from uuid import uuid4

from postroom import Queue
from postroom.processors.publisher import BackgroundPublisher

from .kinds import kind_of
from .legacy_kinds import released_kind_of
from .queues import Occurred, Report, browser_errors, errors
from .report import MOST_PUBLIC_CHARACTERS, report_of
from .sentry_event import tags_of

MOST_KINDS = 100
"""If a process has errors of more kinds before it can publish them, the further ones are only counted."""


def publish_errors() -> None:
    """Publishes now what has been collected, for tests: see ``BackgroundPublisher.publish``."""
    _site.publish()
    _public.publish()


class _Collector(BackgroundPublisher[Occurred]):
    what, period = "errors", 1.0

    def __init__(self, queue: Queue[Occurred]) -> None:
        self.queue = queue
        self._public = queue is browser_errors
        super().__init__()

    def reset(self) -> None:
        super().reset()
        self._kinds: dict[tuple[str, str], Occurred] = {}
        self._changing = threading.RLock()  # a signal handler may report an error while its thread has the lock

    def add(self, event: dict[str, Any]) -> bool:
        """Adds an event of a Sentry library. Returns False if there is no room for it; then it is counted."""
        if tags_of(event).get("queue") in (errors.name, browser_errors.name):
            return True  # a worker that stores errors has failed. Reporting this would fail again, and so on for ever
        kind = kind_of(event)
        key = kind, str(event.get("release"))[:100]
        if not self._count(key, 1):
            if len(self._kinds) >= MOST_KINDS:
                self.add_lost(1, "too many different errors at the same time")
                return False
            report = report_of(event, MOST_PUBLIC_CHARACTERS) if self._public else report_of(event)
            same = kind_of(event, mask=False)
            self._count(key, 1, Occurred(released_kind_of(event), report, 0, 0, self._public, same, kind))
        return True

    def add_lost(self, number: int, reason: str) -> None:
        """Adds errors of which only their number is known."""
        message = f"Errors were not reported: {reason}"
        event = {"message": message}
        kind, report = kind_of(event), Report(uuid4().hex, time.time(), "", message, [])
        self._count((kind, ""), number, Occurred(released_kind_of(event), report, 0, 0, self._public, kind))

    def _count(self, key: tuple[str, str], number: int, new: Occurred | None = None) -> bool:
        """Whether the kind is known, or now is."""
        with self._changing:
            counted = self._kinds.setdefault(key, new) if new else self._kinds.get(key)
            if counted is None:
                return False
            counted.count += number
            counted.last = time.time()
        self.start()
        return True

    def take(self) -> list[Occurred]:
        with self._changing:
            kinds, self._kinds = self._kinds, {}
        return list(kinds.values())


_site, _public = _Collector(errors), _Collector(browser_errors)
collect = _site.add
collect_public, collect_lost = _public.add, _public.add_lost  # for what came with the public key
