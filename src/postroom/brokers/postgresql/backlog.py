"""A query for programs that watch the backlog without Postroom, such as KEDA. Users store it, so the columns that it
reads must stay."""

from collections.abc import Sequence
from typing import Final

from postroom.base.wire.reserved_names import ALL_QUEUES

from .due_times import DUE, IS_TIMED, IS_UNTIMED, IS_UNTIMED_IN_SHARD
from .lanes import SUFFIXES

MAX_COUNT: Final = 100_000
"""Counting stops at this number for each queue and table, so that a long queue does not make the query slow."""

# In these fragments, ``queue`` is the column with the name of the queue that is being counted. Each ORDER BY matches
# an index, so that the planner reads that index instead of the whole table.

_IS_IN_QUEUE: Final = "lane >= queue AND lane < queue || '$'"
"""Matches all lanes of the queue. They have its name, alone or followed by ``#``, which sorts just before ``$``."""

_NOW: Final = "extract(epoch FROM now())::float8"


def query(schema: str, queues: Sequence[str]) -> str:
    """Returns SQL for one number: the events of these queues that are ready, due or in hand. Paused queues do not
    count.

    The table ``events`` may have timed events that are not due yet (see ``due_times``). Leaving them out costs more,
    so the query does that only for a queue that has timed events."""
    quoted_queues = ", ".join("'" + queue.replace("'", "''") + "'" for queue in queues)
    return f"""\
SELECT coalesce(sum(
  CASE WHEN {_has_timed_events(schema)}
  THEN {_count_untimed_and_due_events(schema)}
  ELSE {_count_all_events(schema)} END
  + {_count_due_delayed_events(schema)}
), 0)::bigint
FROM unnest(ARRAY[{quoted_queues}]) queue
WHERE NOT EXISTS (SELECT FROM "{schema}".queues WHERE name IN (queue, '{ALL_QUEUES}') AND paused)"""  # noqa: S608


def _has_timed_events(schema: str) -> str:
    """Returns a subquery that is true if the queue has a timed event, and otherwise NULL."""
    return f"""(
    SELECT true FROM "{schema}".events
    WHERE {_IS_IN_QUEUE} AND {IS_TIMED}
    ORDER BY lane, {DUE} LIMIT 1)"""  # noqa: S608


def _count_untimed_and_due_events(schema: str) -> str:
    """Returns a subquery that counts the queue's rows in ``events``, except those that are not due yet. Each of its
    three parts reads a different index."""
    select_events = f'SELECT FROM "{schema}".events'
    untimed_in_main_lane = f"{select_events} WHERE lane = queue AND {IS_UNTIMED} ORDER BY seq"
    untimed_in_other_lanes = f"""{select_events} WHERE {_IS_IN_QUEUE}
      AND {IS_UNTIMED_IN_SHARD} ORDER BY lane"""
    # The index sorts by due time only within a lane, so each lane is read separately. The leading comma adds the
    # empty suffix of the main lane.
    suffixes = "".join(f",#{suffix}" for suffix in SUFFIXES)
    timed_and_due = f"""SELECT FROM unnest(string_to_array('{suffixes}', ',')) suffix, LATERAL (
      {select_events} WHERE lane = queue || suffix AND {IS_TIMED}
        AND {DUE} <= {_NOW}
      ORDER BY {DUE}) t"""
    return f"""(SELECT count(*) FROM (
    ({untimed_in_main_lane})
    UNION ALL
    ({untimed_in_other_lanes})
    UNION ALL
    {timed_and_due}
    LIMIT {MAX_COUNT}) e)"""  # noqa: S608


def _count_all_events(schema: str) -> str:
    """Returns a subquery that counts the queue's rows in ``events``."""
    return f"""(SELECT count(*) FROM (
    SELECT FROM "{schema}".events
    WHERE {_IS_IN_QUEUE} ORDER BY lane LIMIT {MAX_COUNT}) e)"""  # noqa: S608


def _count_due_delayed_events(schema: str) -> str:
    """Returns a subquery that counts the queue's delayed events that are due, but not yet moved to ``events``."""
    return f"""(SELECT count(*) FROM (
    SELECT FROM "{schema}".delayed
    WHERE {_IS_IN_QUEUE}
      AND due <= {_NOW} ORDER BY lane LIMIT {MAX_COUNT}) d)"""  # noqa: S608
