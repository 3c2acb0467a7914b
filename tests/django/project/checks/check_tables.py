"""The tables that are created without Django are the same as those of the migrations."""

from typing import Any

import pytest
from django.db import connection

from postroom.base.databases.dialect import Dialect
from postroom.base.databases.tables import TABLES

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.databases("sqlite", "postgres", "mariadb")]


def described(table: str) -> Any:
    with connection.cursor() as cursor:
        columns = [
            # Django writes "real" on SQLite, for which "double precision" is another name.
            column._replace(type_code="real")
            if str(column.type_code).lower() in ("real", "double precision")
            else column
            for column in connection.introspection.get_table_description(cursor, table)
        ]
        constraints = connection.introspection.get_constraints(cursor, table)
    keys = [each["columns"] for each in constraints.values() if each["primary_key"]]
    indexes = {
        name.replace("copy_", "postroom_"): each["columns"]
        for name, each in constraints.items()
        # On PostgreSQL Django adds an index for LIKE to a key of text, which no statement of ours uses.
        if not each["primary_key"] and not name.endswith("_like")
    }
    return columns, keys, indexes


@pytest.mark.medium
@pytest.mark.parametrize("table", TABLES)
def test_a_table_is_the_same_as_that_of_the_migrations(table: str) -> None:
    copy = table.replace("postroom_", "copy_")
    with connection.cursor() as cursor:
        for statement in Dialect(connection.vendor).create_statements([table]):
            cursor.execute(statement.replace("postroom_", "copy_"))
        try:
            assert described(copy) == described(table)
        finally:
            cursor.execute(f"DROP TABLE {copy}")


def test_no_table_is_left_out() -> None:
    from django.apps import apps

    assert {model._meta.db_table for model in apps.get_app_config("postroom").get_models()} == set(TABLES)
