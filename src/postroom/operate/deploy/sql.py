"""The SQL that creates everything that Postroom needs in a database, for another role than the application's."""

from postroom.base.databases.dialect import Dialect
from postroom.base.databases.origin import record_origin
from postroom.base.databases.tables import RESULTS, TABLES
from postroom.brokers.postgresql import schema
from postroom.brokers.postgresql.namespace import schema_of


def schema_statements(vendor: str, namespace: str | None, role: str | None) -> list[str]:
    """Returns idempotent statements that create or upgrade the tables, and that let ``role`` use them.

    On PostgreSQL they include the broker's schema for ``namespace``, unless that is None. SQLite has no roles."""
    statements = Dialect(vendor).create_statements()
    if vendor == "postgresql":
        statements.append(record_origin(RESULTS))
    broker_schema = None
    if vendor == "postgresql" and namespace is not None:
        broker_schema = schema_of(namespace)
        statements.append(schema.upgrade(broker_schema))
    if role is None or vendor == "sqlite":
        return statements
    if vendor == "postgresql":
        grantee = _quote_identifier(role, '"')
    else:  # MySQL quotes the two parts of user@host separately.
        grantee = "@".join(_quote_identifier(part, "`") for part in role.rsplit("@", 1))
    statements += [f"GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {grantee}" for table in TABLES]
    if broker_schema is not None:
        statements += schema.grants(broker_schema, grantee)
        # The broker advances its sequences after a move by logical replication.
        statements.append(f'GRANT SELECT, UPDATE ON ALL SEQUENCES IN SCHEMA "{broker_schema}" TO {grantee}')
    return statements


def is_own_table(vendor: str, schema_name: str, name: str) -> bool:
    """Returns whether ``schema_statements`` creates this table, in any namespace."""
    return name in TABLES or (vendor == "postgresql" and schema.is_table(schema_name, name))


def _quote_identifier(name: str, quote: str) -> str:
    return f"{quote}{name.replace(quote, quote * 2)}{quote}"
