"""Collects slow queries in memory, and publishes them every few seconds without their values."""

import logging
import threading
from collections import deque
from collections.abc import Iterable

from msgspec import Struct

from postroom.processors.publisher import BackgroundPublisher

from .queues import SlowQueryReport, slow_queries
from .shape import shape_of

log = logging.getLogger("postroom")

MAX_BUFFERED = 2000
"""The number of queries that are buffered while the broker is unavailable or everything is slow. Further ones are
only counted."""
MAX_PER_EVENT = 100
"""The number of queries in one event. Further ones go into further events."""


class MeasuredQuery(Struct, gc=False):
    """A timed query whose SQL still contains its values, unlike that of ``queues.SlowQueryReport``. For a query that
    a request repeats, ``sql`` is the first occurrence."""

    sql: str
    vendor: str
    times: int = 0
    seconds: float = 0.0
    at: float = 0.0
    line: str = ""


class _BufferedQuery(Struct):
    """A query that waits to be published, with the page and the user that made it."""

    query: MeasuredQuery
    page: str
    user: str

    def report(self) -> SlowQueryReport:
        """Returns the payload for this query, without the values in its SQL."""
        query = self.query
        return SlowQueryReport(
            sql=shape_of(query.sql, query.vendor),
            times=query.times,
            seconds=query.seconds,
            at=query.at,
            page=self.page,
            user=self.user,
            line=query.line,
        )


class _QueryCollector(BackgroundPublisher[list[SlowQueryReport]]):
    """Buffers slow queries, and publishes them with their values removed."""

    what = "slow queries"
    period = 5.0  # seconds between two publishes
    queue = slow_queries

    def reset(self) -> None:
        super().reset()
        self._waiting: deque[_BufferedQuery] = deque()
        self._lost = 0
        self._lock = threading.RLock()  # a signal handler may make a slow query while its thread has the lock

    def add(self, queries: Iterable[MeasuredQuery], page: str, user: str) -> None:
        """Buffers queries, with the page and user that made them. Those that do not fit are counted as lost."""
        for query in queries:
            if len(self._waiting) < MAX_BUFFERED:
                self._waiting.append(_BufferedQuery(query, page, user))
            else:
                self.add_lost(1)
        self.start()

    def add_lost(self, number: int) -> None:
        """Counts ``number`` queries that were dropped. The total is logged at the next publish."""
        with self._lock:
            self._lost += number

    def take(self) -> list[tuple[str, list[SlowQueryReport]]]:
        with self._lock:
            lost, self._lost = self._lost, 0
        if lost:
            log.warning(
                "%d slow queries are not shown: there were too many at the same time. No action is needed", lost
            )
        waiting = [self._waiting.popleft() for _ in range(len(self._waiting))]
        reports = [buffered.report() for buffered in waiting]
        return [("", reports[start : start + MAX_PER_EVENT]) for start in range(0, len(reports), MAX_PER_EVENT)]


_collector = _QueryCollector()
collect = _collector.add
collect_lost = _collector.add_lost
publish_queries = _collector.publish
