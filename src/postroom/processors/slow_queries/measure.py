"""Measures each query. This must cost almost nothing, because most queries are fast."""

import logging
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from django.core.signals import setting_changed
from django.dispatch import receiver

from postroom import current_events
from postroom.processors.durations import seconds_of_setting

from .calling_line import record_calling_line
from .collect import MeasuredQuery, collect, collect_lost
from .queues import slow_queries
from .shape import shape_of

log = logging.getLogger("postroom")

DEFAULT_SLOW_THRESHOLD = 0.1
SLOW_THRESHOLD = seconds_of_setting("SLOW_QUERIES_OVER", DEFAULT_SLOW_THRESHOLD)
REPEAT_THRESHOLD = 10
"""The number of times that a request must make a query for it to be reported, however fast it is."""
MAX_SQL_LENGTH = 10_000
"""The number of characters of a query that are kept. The rest is ignored."""
MAX_PER_REQUEST = 1000
"""The limit for each request on the distinct queries that are counted, and on the slow ones that are kept."""


@receiver(setting_changed)
def _follow_settings(setting: str, **_: object) -> None:
    global SLOW_THRESHOLD
    if setting == "SLOW_QUERIES_OVER":
        SLOW_THRESHOLD = seconds_of_setting(setting, DEFAULT_SLOW_THRESHOLD)


class RequestQueries:
    """Tracks the queries of one request, to find those that are slow or repeated."""

    __slots__ = ("first", "runs", "shapes", "slow")

    def __init__(self) -> None:
        self.first: list[tuple[str, float, str]] = []  # the first queries, as (sql, seconds, vendor)
        # The counters by SQL, because computing each query's shape would be slow.
        self.runs: dict[str, MeasuredQuery] = {}
        self.shapes: dict[str, MeasuredQuery] = {}
        self.slow: list[MeasuredQuery] = []

    def count(self, sql: str, seconds: float, context: dict[str, Any]) -> None:
        """Counts one execution of a query. When the count reaches ``REPEAT_THRESHOLD``, records the calling line."""
        run = self.runs.get(sql) or self._new_run(sql, seconds, context["connection"].vendor)
        if run is not None:
            run.times += 1
            run.seconds += seconds
            if run.times == REPEAT_THRESHOLD:
                record_calling_line(run)

    def _new_run(self, sql: str, seconds: float, vendor: str) -> MeasuredQuery | None:
        """Returns the counter for SQL that is not in ``runs`` yet, or None if the query is not counted now.

        A request's first queries are only put aside, and counted when more follow. So a request with too few queries
        to reach ``REPEAT_THRESHOLD`` computes no shapes."""
        if len(self.first) < REPEAT_THRESHOLD - 1:
            self.first.append((sql, seconds, vendor))
            return None
        if not self.shapes:
            for earlier_sql, earlier_seconds, earlier_vendor in self.first:
                if (run := self._run_of_shape(earlier_sql, earlier_vendor)) is not None:
                    run.times += 1
                    run.seconds += earlier_seconds
        return self._run_of_shape(sql, vendor)

    def _run_of_shape(self, sql: str, vendor: str) -> MeasuredQuery | None:
        """Returns the counter for the query's shape, and creates it if needed. Returns None if the request has too
        many distinct shapes."""
        shape = shape_of(sql, vendor).lower()
        if shape not in self.shapes:
            if len(self.shapes) == MAX_PER_REQUEST:
                return None
            self.shapes[shape] = MeasuredQuery(sql, vendor)
        if len(self.runs) < MAX_PER_REQUEST:
            self.runs[sql] = self.shapes[shape]
        return self.shapes[shape]

    def slow_or_repeated(self) -> list[MeasuredQuery]:
        """Returns the request's slow queries, followed by those that reached ``REPEAT_THRESHOLD``."""
        repeated = [run for run in self.shapes.values() if run.times >= REPEAT_THRESHOLD]
        for run in repeated:
            run.at = time.time()
        return self.slow + repeated


request_queries: ContextVar[RequestQueries | None] = ContextVar("postroom_queries_of_request", default=None)


def measure(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    """Runs a query as a Django execute wrapper, times it, and records it if it is slow or part of a request. A
    failure to record it is only logged."""
    began = time.perf_counter()
    try:
        return execute(sql, params, many, context)
    finally:
        seconds = time.perf_counter() - began
        queries = request_queries.get()
        try:
            if queries is not None:
                queries.count(_sql_text(sql, context), seconds, context)
            if seconds >= SLOW_THRESHOLD:
                _record_slow(queries, _sql_text(sql, context), seconds, context)
        except Exception:
            log.exception("a query was not measured for the list of slow queries. The query itself is not affected")


def _sql_text(sql: Any, context: dict[str, Any]) -> str:
    if not isinstance(sql, str):
        # psycopg's composed queries are objects.
        sql = sql.as_string(context["connection"].connection) if hasattr(sql, "as_string") else str(sql)
    text: str = sql[:MAX_SQL_LENGTH]
    return text


def _record_slow(queries: RequestQueries | None, sql: str, seconds: float, context: dict[str, Any]) -> None:
    """Records a slow query. In a request it is kept until the request ends; otherwise it is collected at once."""
    slow = MeasuredQuery(sql, context["connection"].vendor, times=1, seconds=seconds, at=time.time())
    record_calling_line(slow)
    if queries is None:
        events = current_events()
        queue = events[0].queue if events else ""
        if queue != slow_queries.name:  # otherwise that handler's own slow queries would feed it forever
            collect([slow], f"queue {queue}" if queue else "", "")
    elif len(queries.slow) < MAX_PER_REQUEST:
        queries.slow.append(slow)
    else:
        collect_lost(1)
