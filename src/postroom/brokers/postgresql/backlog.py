"""A query for programs that watch the backlog without Postroom, such as KEDA. Users store it, so the columns that it
reads must stay."""

from collections.abc import Sequence
from typing import Final

from .due_times import DUE, IS_TIMED, IS_UNTIMED, IS_UNTIMED_IN_SHARD
from .lanes import SUFFIXES

MOST: Final = 100_000
"""Counting stops at this number for each queue and table, so that a long queue does not make the query slow."""


def query(schema: str, queues: Sequence[str]) -> str:
    """Returns SQL for one number: the events of these queues that are ready, due or in hand. Paused queues do not
    count. A queue's lanes are its name, and its name followed by ``#``, which sorts just before ``$``."""
    names = ", ".join("'" + queue.replace("'", "''") + "'" for queue in queues)
    lanes = "lane >= queue AND lane < queue || '$'"
    events = f'SELECT FROM "{schema}".events'
    suffixes = ",".join(f"#{suffix}" for suffix in SUFFIXES)
    return f"""\
SELECT coalesce(sum(
  CASE WHEN (
    SELECT true FROM "{schema}".events
    WHERE {lanes} AND {IS_TIMED}
    ORDER BY lane, {DUE} LIMIT 1)
  THEN (SELECT count(*) FROM (
    ({events} WHERE lane = queue AND {IS_UNTIMED} ORDER BY seq)
    UNION ALL
    ({events} WHERE {lanes}
      AND {IS_UNTIMED_IN_SHARD} ORDER BY lane)
    UNION ALL
    SELECT FROM unnest(string_to_array(',{suffixes}', ',')) suffix, LATERAL (
      {events} WHERE lane = queue || suffix AND {IS_TIMED}
        AND {DUE} <= extract(epoch FROM now())::float8
      ORDER BY {DUE}) t
    LIMIT {MOST}) e)
  ELSE (SELECT count(*) FROM (
    {events}
    WHERE {lanes} ORDER BY lane LIMIT {MOST}) e) END
  + (SELECT count(*) FROM (
    SELECT FROM "{schema}".delayed
    WHERE {lanes}
      AND due <= extract(epoch FROM now())::float8 ORDER BY lane LIMIT {MOST}) d)
), 0)::bigint
FROM unnest(ARRAY[{names}]) queue
WHERE queue NOT IN (SELECT name FROM "{schema}".queues WHERE paused)"""  # noqa: S608
