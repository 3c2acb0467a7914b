"""What a transaction has published in a test, until it is known whether it commits."""

import itertools
from collections.abc import Sequence

from postroom.core.outbox.rows import OutboxRow

_order = itertools.count(1)


class OutboxWrite:
    """Rows that a transaction in a test would have inserted into the outbox.

    ``number`` orders the writes, and ``committed`` their commits. The latter is 0 without a commit."""

    def __init__(self, rows: Sequence[OutboxRow]) -> None:
        self.rows = rows
        self.number = next_number()
        self.committed = 0

    def commit(self) -> None:
        self.committed = self.committed or next_number()


def next_number() -> int:
    return next(_order)
