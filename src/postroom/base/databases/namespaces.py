"""The names under which namespaces store their queues in the inbox and the results of the application's database.

The first namespace that uses a database stores plain names, as release 0.11 does for all. Any other puts a prefix
before them. ``extensions.results.namespaces`` records which one was first.
"""

from hashlib import blake2b
from typing import Final

from postroom.base.wire.stream import STREAM_SUFFIX

NAMESPACES: Final = "namespaces" + STREAM_SUFFIX
"""The ``queue`` of the rows that record the namespaces. ``source`` is the namespace. ``event`` is ``FIRST``, or the
prefix of one that has joined later."""
FIRST: Final = "first"

PREFIX_MARK: Final = "@"
"""Begins every prefix, and no queue's name."""
PREFIX_LENGTH: Final = 10
MAX_QUEUE_LENGTH: Final = 100 - PREFIX_LENGTH
"""The longest name that fits into the column ``queue`` with a prefix."""


def make_prefix(namespace: str) -> str:
    """Returns the prefix of a namespace that was not the first. It is a hash, because that is short, and unique in
    every collation. The formula must never change."""
    return f"{PREFIX_MARK}{blake2b(namespace.encode(), digest_size=4).hexdigest()}/"


def add_prefix(prefix: str, queue: str) -> str:
    """Returns the stored name of a queue. If that would be too long, it ends in a hash of the name instead."""
    if prefix and len(queue) > MAX_QUEUE_LENGTH:
        suffix = f"~{blake2b(queue.encode(), digest_size=8).hexdigest()}"
        return prefix + queue[: MAX_QUEUE_LENGTH - len(suffix)] + suffix
    return prefix + queue


def has_prefix_sql(prefix: str) -> str:
    """Returns an SQL condition for the rows with this prefix, or for those without any if it is empty."""
    if prefix:
        return f"substr(queue, 1, {PREFIX_LENGTH}) = '{prefix}'"
    return f"substr(queue, 1, 1) <> '{PREFIX_MARK}'"


def without_prefix_sql(column: str) -> str:
    """Returns an SQL expression for the name of the queue in a column, whichever namespace has stored it."""
    start = f"CASE substr({column}, 1, 1) WHEN '{PREFIX_MARK}' THEN {PREFIX_LENGTH + 1} ELSE 1 END"
    return f"substr({column}, {start})"
