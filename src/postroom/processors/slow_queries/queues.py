"""The queue of slow queries, and its payload. It contains none of their values: ``shape.py`` has removed them."""

from dataclasses import dataclass

from postroom import Queue


@dataclass(frozen=True)
class SlowQueryReport:
    """A slow query, or one that a request has repeated. ``seconds`` is the total for all ``times`` executions."""

    sql: str
    times: int
    seconds: float
    at: float  # seconds since the epoch
    page: str  # the route; or the queue, if a handler made the query
    user: str  # the user's id
    line: str  # the line of the application that made the query


slow_queries = Queue("slow_queries", list[SlowQueryReport])
