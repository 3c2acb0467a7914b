"""Recognizes the SQL statements that change a setting for the rest of the database session.

Such a connection is closed instead of reset. A reset would also undo what the application has set when it connected,
and PostgreSQL can neither list nor remove a custom setting such as ``app.tenant``.
"""

import re
from typing import Final

_SET: Final = re.compile(
    r"(?:\A|;)(?>\s|--.*|/\*(?s:.*?)\*/)*+"  # the start of a statement, and its comments
    r"(?:reset\s|set\s++(?!local\s|transaction\s|constraints\s))"
)
_SET_CONFIG: Final = re.compile(
    r"set_config\s*\("
    r"(?!(?:[^()]|\([^()]*\))*,\s*true\s*\))"  # unless it is known to end with the transaction
)


def changes_session(statement: str) -> bool:
    """Returns whether the statement may change a setting of PostgreSQL or MySQL beyond its transaction."""
    text = statement.lower()
    if "set" not in text:
        return False
    return bool(_SET.search(text) or _SET_CONFIG.search(text))
