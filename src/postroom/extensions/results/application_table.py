"""Adapts statements to the application's database, where the table has another name and may be on MariaDB."""

from functools import cache
from typing import Final

from postroom.base.databases.tables import RESULTS

_IGNORE_CONFLICTS: Final = "ON CONFLICT DO NOTHING"


@cache
def translate_statement(vendor: str, statement: str) -> str:
    """Rewrites a statement on the table ``results`` for the application's database."""
    for keyword in ("INTO", "FROM", "UPDATE"):
        statement = statement.replace(f"{keyword} results", f"{keyword} {RESULTS}")
    if vendor == "mysql" and _IGNORE_CONFLICTS in statement:
        statement = statement.replace(_IGNORE_CONFLICTS, "").replace("INSERT", "INSERT IGNORE", 1)
    return statement
