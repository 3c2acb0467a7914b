"""Which statements change a setting beyond their transaction."""

import pytest

from postroom.base.databases.session_settings import changes_session


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("SET app.tenant = 7", True),
        ("set role acme", True),
        ("RESET ROLE", True),
        ("SET @tenant = 7", True),
        ("/* a tag */\n-- the tenant\n SET SESSION search_path TO acme", True),
        ("SELECT 1; SET TIME ZONE 'UTC'", True),
        ("SELECT set_config('app.tenant', %(id)s, false)", True),
        ("SELECT set_config(%s, %s, %s)", True),
        ("SELECT set_config('app.tenant', %(id)s, true)", False),
        ("SET  LOCAL app.tenant = 7", False),
        ("SET TRANSACTION READ ONLY", False),
        ("SET CONSTRAINTS ALL DEFERRED", False),
        ("UPDATE orders -- all of them\nSET paid = true", False),
        ("SELECT * FROM asset OFFSET 3", False),
    ],
)
def test_a_statement_that_outlasts_its_transaction_is_recognized(statement: str, expected: bool) -> None:
    assert changes_session(statement) is expected
