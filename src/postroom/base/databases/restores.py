"""Recognizes a restore of PostgreSQL that is under way. It creates the tables, then loads their rows, and adds their
keys last. Until then, the origin may be missing, and a row that Postroom writes could collide with a restored one."""

from typing import Final

BEING_RESTORED: Final = (
    "This database is being restored. Postroom does not use it until the restore has created its tables and their "
    "primary keys."
)

RESTORE_IS_CONNECTED: Final = """
SELECT 1 FROM pg_stat_activity WHERE datname = current_database()
AND (application_name = 'pg_restore' OR application_name = 'psql' AND state_change > now() - interval '1 second')
"""
"""A query that has a row if missing tables must not be created, because a restore may just have dropped them."""


def lacks_key_sql(table: str) -> str:
    """Returns a condition for whether a table has no primary key. ``table`` is an expression for its ``regclass``."""
    return f"(NOT EXISTS (SELECT FROM pg_index WHERE indrelid = {table} AND indisprimary))"
