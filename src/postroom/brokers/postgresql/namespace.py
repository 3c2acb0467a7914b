"""Keeps namespaces apart: each has its own schema and its own advisory locks."""

import hashlib
from functools import cache
from typing import Final

SCHEMA: Final = "postroom"

SESSION_LOCKS: Final = "session_locks()"
"""A placeholder in SQL for the first key of the sessions' advisory locks. The second key is the session's id."""


def schema_of(namespace: str) -> str:
    return f"{SCHEMA}_{namespace}" if namespace else SCHEMA


@cache
def within(statement: str, schema: str) -> str:
    """Returns the statement with this schema's name and lock keys filled in."""
    locks = f"'{lock_number(schema, 'session') >> 32}'::int"
    return statement.replace("postroom.", f'"{schema}".').replace(SESSION_LOCKS, locks)


def lock_number(schema: str, what: str) -> int:
    """Returns the key of the advisory lock with the name ``what`` in this schema."""
    digest = hashlib.sha256(f"{schema} {what}".encode()).digest()
    return int.from_bytes(digest[:8], "big", signed=True)
