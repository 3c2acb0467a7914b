"""Events that a test published with ``connection=``. They wait in the outbox, and no relay runs in a test."""

from collections.abc import Sequence
from contextlib import closing, suppress

from postroom.errors import OutboxError
from postroom.relay.drain import publish_rows
from postroom.relay.sources import sources
from postroom.runtime.runtime import settings
from postroom.wire.message import Message

MAX_ROWS = 10_000


class HandedOver:
    def __init__(self) -> None:
        self._ids: dict[str, set[str]] = {}
        self._locked = False

    def record(self, queue: str, messages: Sequence[Message]) -> None:
        """Records events that were written to the outbox. Their transaction may never commit."""
        self._ids.setdefault(queue, set()).update(message.id for message in messages)

    def publish(self) -> None:
        """Publishes the recorded events that are committed. Leaves all other events, because the database may be in
        real use. Does nothing without the setting ``outbox``. Raises OutboxError."""
        if not self._ids or settings().outbox is None:
            return
        with closing(sources()[-1].open()) as database:
            database.delete_timeout = 0.0
            for queue, ids in self._ids.items():
                rows = [row for row in database.oldest(queue, MAX_ROWS) if row.message.id in ids]
                try:
                    _, failed = publish_rows(database, rows)
                except OutboxError:
                    # On SQLite the test's own transaction may have locked the database. The events are published, and
                    # are deleted the next time.
                    self._locked = True
                    continue
                if failed is not None:
                    raise failed
                ids.difference_update(row.message.id for row in rows)

    def end(self) -> None:
        """Deletes published events that could not be deleted before. Otherwise a relay would publish them again."""
        if self._locked:
            with suppress(OutboxError):
                self.publish()
