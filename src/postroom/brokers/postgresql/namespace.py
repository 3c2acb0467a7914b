"""Keeps namespaces apart: each has its own schema and its own advisory locks."""

import hashlib
from functools import cache
from typing import Final

SESSION_LOCKS: Final = "session_locks()"
"""In a statement: the first number of the advisory locks of sessions. The second is the session's."""


@cache
def within(statement: str, schema: str) -> str:
    """The statement, for the tables of this schema."""
    locks = f"'{lock_number(schema, 'session') >> 32}'::int"
    return statement.replace("postroom.", f'"{schema}".').replace(SESSION_LOCKS, locks)


def lock_number(schema: str, what: str) -> int:
    """The number of the advisory lock for this."""
    digest = hashlib.sha256(f"{schema} {what}".encode()).digest()
    return int.from_bytes(digest[:8], "big", signed=True)
