"""Postroom's tables in a project that uses Alembic: autogenerate leaves them alone, and a revision can create them.

Alembic imports this module in every project, while it is being imported itself. So everything is imported late.
"""

from collections.abc import Iterator
from functools import cache
from types import ModuleType
from typing import Any

lazy from alembic import op
lazy from alembic.autogenerate.api import AutogenContext
lazy from alembic.util import DispatchPriority

lazy from postroom.base.databases.dialect import vendor_of
lazy from postroom.base.url import namespace_of, validate_namespace
lazy from postroom.extend import settings
lazy from postroom.operate.deploy.sql import is_own_table, schema_statements

__all__ = ["ignore_tables", "upgrade"]


def upgrade(*, role: str | None = None, broker: bool = True, namespace: str | None = None) -> None:
    """Creates or upgrades Postroom's tables. Call it in a revision's ``upgrade()``, online or with ``--sql``.

    It is idempotent.

    Args:
        role: The application's role, which is granted the use of the tables. SQLite ignores it.
        broker: False leaves out the broker's schema, which only PostgreSQL gets.
        namespace: The setting of that name, if ``env.py`` does not import the call of ``configure``.

    Raises:
        PostroomError: The database is not supported.
        SettingsError: The namespace or another setting is invalid.
    """
    if namespace is None:
        url = settings().broker
        namespace = namespace_of(url) if url.startswith("postgres") else settings().namespace or ""
    vendor = vendor_of(op.get_context().dialect.name)
    for statement in schema_statements(vendor, validate_namespace(namespace, "upgrade()") if broker else None, role):
        op.execute(statement.replace(":", r"\:"))  # a colon would begin a parameter


@cache
def ignore_tables() -> None:
    """Hides Postroom's tables from autogenerate, which would drop them. The filters of ``env.py`` still apply.

    Alembic 1.18 and later call this by themselves. With an older one, call it in ``env.py``."""
    # Alembic has one filter for names, which belongs to env.py. So this wraps the method that calls it.
    run_name_filters = AutogenContext.run_name_filters

    def is_included(context: AutogenContext, name: str | None, type_: Any, parent_names: Any) -> bool:
        if type_ == "table" and _is_hidden(context, parent_names["schema_name"], str(name)):
            return False
        return run_name_filters(context, name, type_, parent_names)

    AutogenContext.run_name_filters = is_included  # type: ignore[method-assign,assignment]


def _is_hidden(context: Any, schema: str | None, name: str) -> bool:
    default = context.dialect.default_schema_name
    schema = schema or default
    if not is_own_table(context.dialect.name, schema or "", name):
        return False
    # If the application has a model for the table, autogenerate would propose to create a hidden one.
    return not any(
        (table.schema or default, table.name) == (schema, name) for table in context.table_key_to_table.values()
    )


class _Plugin(ModuleType):
    """The entry point for Alembic, whose first versions with plugins expect a collection of modules, and whose later
    ones a module. Each fails or warns if it gets the other, so this is both."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, plugin: Any) -> None:
        plugin.add_autogenerate_comparator(
            lambda *_: ignore_tables(), "autogenerate", priority=DispatchPriority.FIRST
        )


plugin = _Plugin(__name__)
