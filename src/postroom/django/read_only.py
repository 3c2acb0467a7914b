"""Recognises a transaction that cannot write, such as one on a replica. No event can be part of it."""

from typing import Any, Final

_READ_ONLY: Final = {
    "postgresql": "SELECT current_setting('transaction_read_only')",
    "mysql": "SELECT @@global.read_only",
    "sqlite": "PRAGMA query_only",
}

# True if the role may change no relation outside PostgreSQL's catalog. The kinds are tables (r), partitioned tables
# (p), views (v) and foreign tables (f).
_MAY_WRITE_NOTHING: Final = """
SELECT NOT EXISTS (
    SELECT FROM pg_class WHERE relkind IN ('r', 'p', 'v', 'f') AND relnamespace <> 'pg_catalog'::regnamespace
    AND (has_any_column_privilege(oid, 'INSERT, UPDATE') OR has_table_privilege(oid, 'DELETE')))
"""


def is_read_only(connection: Any, has_tables: bool) -> bool:
    """Returns whether this Django connection is read-only. If the routers allow it no tables (``has_tables`` is
    false), a PostgreSQL role that may write no table counts too. Raises what Django raises for a query."""
    if connection.vendor not in _READ_ONLY:
        return False
    if connection.vendor == "sqlite" and "mode=ro" in str(connection.settings_dict["NAME"]):
        return True
    if _is_true(connection, _READ_ONLY[connection.vendor]):
        return True
    return connection.vendor == "postgresql" and not has_tables and _is_true(connection, _MAY_WRITE_NOTHING)


def _is_true(connection: Any, query: str) -> bool:
    connection.validate_no_broken_transaction()
    with connection.cursor() as wrapper, connection.wrap_database_errors:
        wrapper.cursor.execute(query)  # on the driver's cursor, so that assertNumQueries does not count it
        return str(wrapper.cursor.fetchone()[0]).lower() not in ("0", "off", "false")
