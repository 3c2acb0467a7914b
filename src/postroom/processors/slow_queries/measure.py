"""Measures each query. This must cost almost nothing, because most queries are fast."""

import logging
import sys
import sysconfig
import time
from collections.abc import Callable
from contextvars import ContextVar
from functools import lru_cache
from pathlib import Path
from traceback import walk_stack
from typing import Any

from django.conf import settings

from postroom import current_events

from .collect import Measured, collect, collect_lost
from .queues import slow_queries
from .shape import shape_of

log = logging.getLogger("postroom")

LIMIT = float(getattr(settings, "SLOW_QUERIES_OVER", 0.1))
REPEATS = 10
"""A query that a request makes so many times is reported, however fast it is."""
LONGEST = 10_000
"""Characters of a query that are kept. What follows is not looked at."""
MOST = 1000
"""Different queries of a request that are counted, and slow ones that are kept until its end."""


class Queries:
    """Those of a request."""

    __slots__ = ("first", "runs", "shapes", "slow")

    def __init__(self) -> None:
        self.first: list[tuple[str, float, str]] = []  # with their seconds and vendors
        self.runs: dict[str, Measured] = {}  # by their SQL, because finding the shape of each query would be slow
        self.shapes: dict[str, Measured] = {}
        self.slow: list[Measured] = []

    def count(self, sql: str, seconds: float, context: dict[str, Any]) -> None:
        """The request has made this query once more."""
        run = self.runs.get(sql) or self._new_run(sql, seconds, context["connection"].vendor)
        if run is not None:
            run.times += 1
            run.seconds += seconds
            if run.times == REPEATS:
                run.line = _line()

    def _new_run(self, sql: str, seconds: float, vendor: str) -> Measured | None:
        """None for the first queries of a request: if it makes no more, none is repeated, whatever their shapes."""
        if len(self.first) < REPEATS - 1:
            self.first.append((sql, seconds, vendor))
            return None
        if not self.shapes:
            for earlier, its_seconds, its_vendor in self.first:
                if (run := self._run_of_shape(earlier, its_vendor)) is not None:
                    run.times += 1
                    run.seconds += its_seconds
        return self._run_of_shape(sql, vendor)

    def _run_of_shape(self, sql: str, vendor: str) -> Measured | None:
        """None if the request makes too many different queries."""
        shape = shape_of(sql, vendor).lower()
        if shape not in self.shapes:
            if len(self.shapes) == MOST:
                return None
            self.shapes[shape] = Measured(sql, vendor)
        if len(self.runs) < MOST:
            self.runs[sql] = self.shapes[shape]
        return self.shapes[shape]

    def slow_or_repeated(self) -> list[Measured]:
        repeated = [run for run in self.shapes.values() if run.times >= REPEATS]
        for run in repeated:
            run.at = time.time()
        return self.slow + repeated


of_request: ContextVar[Queries | None] = ContextVar("postroom_queries_of_request", default=None)


def measure(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    """Django calls this instead of ``execute``. The query never fails because of it."""
    began = time.perf_counter()
    try:
        return execute(sql, params, many, context)
    finally:
        seconds = time.perf_counter() - began
        queries = of_request.get()
        try:
            if queries is not None:
                queries.count(_text_of(sql, context), seconds, context)
            if seconds >= LIMIT:
                _keep_slow(queries, _text_of(sql, context), seconds, context)
        except Exception:
            log.exception("a query was not measured")


def _text_of(sql: Any, context: dict[str, Any]) -> str:
    if not isinstance(sql, str):
        # psycopg has objects that put a query together.
        sql = sql.as_string(context["connection"].connection) if hasattr(sql, "as_string") else str(sql)
    text: str = sql[:LONGEST]
    return text


def _keep_slow(queries: Queries | None, sql: str, seconds: float, context: dict[str, Any]) -> None:
    """Keeps a slow query until the end of the request. Outside requests it is collected at once."""
    slow = Measured(sql, context["connection"].vendor, 1, seconds, time.time(), _line())
    if queries is None:
        events = current_events()
        queue = events[0].queue if events else ""
        if queue != slow_queries.name:  # or its worker's own slow queries would give it work for ever
            collect([slow], f"queue {queue}" if queue else "", "")
    elif len(queries.slow) < MOST:
        queries.slow.append(slow)
    else:
        collect_lost(1)


def _line() -> str:
    """The innermost line of the application, such as ``shop/views.py:7 in orders``. Empty if Django itself or a
    library makes the query, without being called by a view."""
    for frame, line in walk_stack(sys._getframe()):
        file = _name(frame.f_code.co_filename)
        if file is None:
            return ""
        if file:
            function = frame.f_code.co_qualname.partition(".<locals>")[0]  # not that of a comprehension in it
            return f"{file}:{line} in {function}"
    return ""


_LIBRARIES = tuple(
    {sysconfig.get_path("stdlib"), sysconfig.get_path("platstdlib"), str(Path(__file__).parents[2]), "<"}
)


@lru_cache(10_000)
def _name(file: str) -> str | None:
    """Its path in the application. Empty for a library's file. None where Django calls a view or middleware."""
    if "/django/core/handlers/" in file:
        return None
    if file.startswith(_LIBRARIES) or "/site-packages/" in file or "/dist-packages/" in file:
        return ""
    folders = [folder for folder in sys.path if folder and file.startswith(f"{folder}/")]
    return file[len(max(folders, key=len)) + 1 :] if folders else file
