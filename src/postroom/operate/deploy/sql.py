"""The SQL that creates everything that Postroom needs in a database, for another role than the application's."""

from postroom.base.databases.dialect import Dialect
from postroom.base.databases.tables import TABLES
from postroom.brokers.postgresql import schema
from postroom.brokers.postgresql.namespace import schema_of


def schema_statements(vendor: str, namespace: str | None, role: str | None) -> list[str]:
    """Returns idempotent statements that create or upgrade the tables, and that let ``role`` use them.

    On PostgreSQL they include the broker's schema for ``namespace``, unless that is None. SQLite has no roles."""
    result = Dialect(vendor).create_statements()
    broker = schema_of(namespace) if vendor == "postgresql" and namespace is not None else None
    if broker is not None:
        result.append(schema.upgrade(broker))
    if role is None or vendor == "sqlite":
        return result
    name = _quoted(role, '"') if vendor == "postgresql" else "@".join(_quoted(p, "`") for p in role.rsplit("@", 1))
    result += [f"GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {name}" for table in TABLES]
    if broker is not None:
        result += schema.grants(broker, name)
        # The broker advances its sequences after a move by logical replication.
        result.append(f'GRANT SELECT, UPDATE ON ALL SEQUENCES IN SCHEMA "{broker}" TO {name}')
    return result


def is_own_table(vendor: str, schema_name: str, name: str) -> bool:
    """Returns whether ``schema_statements`` creates this table, in any namespace."""
    return name in TABLES or (vendor == "postgresql" and schema.is_table(schema_name, name))


def _quoted(name: str, quote: str) -> str:
    return f"{quote}{name.replace(quote, quote * 2)}{quote}"
