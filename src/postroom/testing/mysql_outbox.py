"""Events that a test has published on a driver's connection to MariaDB or MySQL. Only the real outbox shows whether
such a transaction has committed, and no relay runs in a test."""

from collections.abc import Sequence
from contextlib import closing

from postroom.core.outbox.rows import OutboxRow
from postroom.core.relay.drain import publish_rows
from postroom.core.relay.sources import sources

MAX_ROWS = 10_000
"""How many of a queue's oldest rows are searched for the test's events."""


class HandedOver:
    """Remembers which events the test has written to the real outbox, and publishes them in place of a relay."""

    def __init__(self) -> None:
        self._ids: dict[str, set[str]] = {}

    def record(self, rows: Sequence[OutboxRow]) -> None:
        """Records rows that are written to the outbox. Their transaction may never commit."""
        for row in rows:
            self._ids.setdefault(row.queue, set()).add(row.message.id)

    def publish(self) -> None:
        """Publishes the recorded events that are committed. Leaves all other events, because the database may be in
        real use. Does nothing if the application names no outbox. Raises OutboxError."""
        if not self._ids or not sources():
            return
        with closing(sources()[-1].open()) as database:
            for queue, ids in self._ids.items():
                rows = [row for row in database.oldest(queue, MAX_ROWS) if row.message.id in ids]
                _, failed = publish_rows(database, rows)
                if failed is not None:
                    raise failed
