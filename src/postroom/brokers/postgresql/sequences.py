"""Keeps the sequences ahead of the numbers that the tables use.

Logical replication does not copy sequences. If one starts again, new events overtake older ones, and their numbers
collide with those of existing rows.
"""

from typing import Final

MARGIN: Final = 10_000
"""How many numbers are skipped when a sequence is advanced, because other sessions may be drawing from it."""


def last_rows(table: str, group: str) -> str:
    """Returns a subquery for the ``name`` and the highest ``seq`` of each group in a table with the key ``(group,
    seq)``. It looks up only the last row of each group, and so skips the dead rows before it."""
    last = f"SELECT {group}, seq FROM postroom.{table} {{}} ORDER BY {group} DESC, seq DESC LIMIT 1"  # noqa: S608
    return f"""(
    WITH RECURSIVE ends (name, seq) AS (
        ({last.format("")})
        UNION ALL
        SELECT previous.* FROM ends, LATERAL ({last.format(f"WHERE {group} < ends.name")}) previous
    ) SELECT * FROM ends) last_rows"""  # noqa: S608


# Only the owner of a table may read and set its sequence, unless that was granted. CASE fixes the order of the tests.
BEHIND: Final = f"""
SELECT name, highest + {MARGIN} FROM (
    SELECT pg_get_serial_sequence(relation, 'seq') AS name, highest FROM (VALUES
        ('postroom.events', greatest(
            (SELECT max(seq) FROM {last_rows("events", "lane")}), (SELECT max(seq) FROM postroom.positions))),
        ('postroom.entries', (SELECT max(seq) FROM {last_rows("entries", "stream")})),
        ('postroom.delayed', (SELECT max(seq) FROM postroom.delayed)),
        ('postroom.dead', (SELECT max(seq) FROM postroom.dead))
    ) used (relation, highest)
) sequences
WHERE CASE WHEN has_sequence_privilege(name, 'UPDATE') AND has_sequence_privilege(name, 'SELECT, USAGE')
           THEN coalesce(pg_sequence_last_value(name), 0) < highest END
"""  # noqa: S608

ADVANCE: Final = f"SELECT setval(name, target) FROM ({BEHIND}) behind (name, target)"  # noqa: S608
"""Advances each sequence that is behind its table, if this role may."""
