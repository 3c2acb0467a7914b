"""Counts errors by kind in memory, and publishes them every second.

Only the first error of each kind in a second becomes a report; the others are counted. So ten thousand errors in a
second take little time and memory, and the failing program never waits for the broker.

Errors sent with the public key have a separate collector, so forged ones cannot crowd out the site's own."""

import threading
import time
from typing import Any
from uuid import uuid4

from postroom import Queue
from postroom.processors.publisher import BackgroundPublisher

from .kinds import kind_of
from .old_data import legacy_kind_of
from .queues import ErrorOccurrences, Report, browser_errors, error_news, errors
from .report import MAX_PUBLIC_CHARACTERS, report_of
from .sentry_event import tags_of

MAX_KINDS = 100
"""The number of kinds that a collector holds between two publishes. Errors of further kinds are counted as lost."""


def publish_errors() -> None:
    """Publishes the collected errors immediately. It is meant for tests: see ``BackgroundPublisher.publish``."""
    _site.publish()
    _public.publish()


def _is_caused_by_report(event: dict[str, Any]) -> bool:
    """Returns whether an error occurred in one of this app's handlers, or in a job that a notification has enqueued,
    such as its mail. Reporting it could loop forever."""
    tags = tags_of(event)
    if tags.get("parent_queue") == error_news.name:
        return True
    return tags.get("queue") in (errors.name, browser_errors.name, error_news.name)


class _ErrorCollector(BackgroundPublisher[ErrorOccurrences]):
    """Counts errors by kind and release, and publishes the counts to one queue every second."""

    what = "errors"
    period = 1.0  # seconds between two publishes

    def __init__(self, queue: Queue[ErrorOccurrences]) -> None:
        self.queue = queue
        self._public = queue is browser_errors
        super().__init__()

    def reset(self) -> None:
        super().reset()
        self._kinds: dict[tuple[str, str], ErrorOccurrences] = {}
        self._lock = threading.RLock()  # a signal handler may report an error while its thread has the lock

    def add(self, event: dict[str, Any]) -> bool:
        """Counts an event from a Sentry SDK. Returns False if there are too many kinds already; the event is then
        counted as lost."""
        if _is_caused_by_report(event):
            return True
        kind = kind_of(event)
        key = kind, str(event.get("release"))[:100]  # a report truncates its release to the same length
        if not self._count(key, 1):
            if len(self._kinds) >= MAX_KINDS:
                self.add_lost(1, "too many different errors at the same time")
                return False
            report = report_of(event, MAX_PUBLIC_CHARACTERS) if self._public else report_of(event)
            unmasked_kind = kind_of(event, mask=False)
            occurrences = ErrorOccurrences(
                legacy_kind_of(event), report, count=0, last=0, public=self._public, same=unmasked_kind, masked=kind
            )
            self._count(key, 1, occurrences)
        return True

    def add_lost(self, number: int, reason: str) -> None:
        """Counts ``number`` dropped errors as occurrences of a placeholder error whose message gives the reason."""
        message = f"Errors were not reported: {reason}"
        event = {"message": message}
        kind = kind_of(event)
        report = Report(id=uuid4().hex, at=time.time(), platform="", message=message, exceptions=[])
        occurrences = ErrorOccurrences(legacy_kind_of(event), report, count=0, last=0, public=self._public, same=kind)
        self._count((kind, ""), number, occurrences)

    def _count(self, key: tuple[str, str], number: int, new: ErrorOccurrences | None = None) -> bool:
        """Adds ``number`` to the count of a kind and release. Returns False if the key is unknown and ``new``, its
        initial entry, is not given."""
        with self._lock:
            occurrences = self._kinds.setdefault(key, new) if new else self._kinds.get(key)
            if occurrences is None:
                return False
            occurrences.count += number
            occurrences.last = time.time()
        self.start()
        return True

    def take(self) -> list[tuple[str, ErrorOccurrences]]:
        with self._lock:
            kinds, self._kinds = self._kinds, {}
        return [("", occurrences) for occurrences in kinds.values()]


_site, _public = _ErrorCollector(errors), _ErrorCollector(browser_errors)
collect = _site.add
collect_public, collect_lost = _public.add, _public.add_lost  # for errors sent with the public key
