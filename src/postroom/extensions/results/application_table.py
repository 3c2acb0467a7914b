"""The table ``results`` as it is in the application's database, which has another name and may be on MariaDB."""

from functools import cache

from postroom.base.databases.tables import RESULTS


@cache
def translate_statement(vendor: str, statement: str) -> str:
    """Returns a statement of ``Results`` for the application's database."""
    for before in ("INTO", "FROM", "UPDATE"):
        statement = statement.replace(f"{before} results", f"{before} {RESULTS}")
    if vendor == "mysql":
        skips = "ON CONFLICT DO NOTHING"
        if skips in statement:
            statement = statement.replace(skips, "").replace("INSERT", "INSERT IGNORE", 1)
    return statement
