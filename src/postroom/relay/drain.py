"""Publishes one queue of one outbox in order, while holding its lock; and when to try again after a failure."""

import logging
import random
from itertools import groupby
from math import ceil
from time import monotonic, time

from postroom.brokers.base import PUBLISH_WINDOW
from postroom.errors import BrokerError, OutboxError, PostroomError, PublishError, Unsupported
from postroom.outbox.database import MOST_BYTES, Database
from postroom.outbox.rows import Row
from postroom.policy.retry import outbox_delay
from postroom.publish.publish import deliver
from postroom.runtime.runtime import broker, publish_timeout

log = logging.getLogger("postroom")

SILENCE = 60.0
"""Seconds beyond those of a publish after which a process that holds a queue's lock counts as dead."""

MOST_UNDELETED = 10 * PUBLISH_WINDOW

Mark = tuple[str, int, str]
"""A row: its outbox, its number, its event."""


def drain(database: Database, queue: str, wait: bool) -> bool | None:
    """Publishes the oldest rows of a queue, up to a thousand, and deletes them. Returns whether more are likely to
    wait; None if another process has the queue's lock and this is not to ``wait`` for it.

    Raises BrokerError, mostly a PublishError, and OutboxError. Whatever happens, what is deleted has been confirmed
    by the broker. A crash in between, or a publish whose outcome is not known, sends an event twice, with the same
    id.
    """
    with database.locked(queue, wait, 2 * publish_timeout() + SILENCE) as mine:
        if not mine:
            return None
        rows = database.oldest(queue, PUBLISH_WINDOW)
        published, failed = publish_rows(database, rows)
    if failed is not None:
        raise failed
    return (
        published < len(rows)
        or len(rows) == PUBLISH_WINDOW
        or sum(len(row.message.body) for row in rows) >= MOST_BYTES
    )


def publish_rows(database: Database, rows: list[Row]) -> tuple[int, BrokerError | None]:
    """Publishes rows and deletes those that the broker has confirmed. Returns how many, and what went wrong.
    Rows that are due in the same tenth of a second are published together, with one delay that ends with it; the
    others one after the other, until the time of one publish is over. Rows that cancel an event do so in their
    turn."""
    until = monotonic() + publish_timeout()
    confirmed = [row for row in rows if _mark(database, row) in _undeleted] if _undeleted else []
    left = [row for row in rows if _mark(database, row) not in _undeleted] if _undeleted else rows
    failed: BrokerError | None = None
    for (queue, due, cancel), group in groupby(left, key=lambda row: (row.queue, _due(row), row.meta.cancel)):
        part = list(group)
        # No longer than was asked for, also if this machine's clock is behind the publisher's, or was set back.
        delay = max(0.0, due - max(time(), part[0].message.published)) if due else 0.0
        try:
            if cancel:
                _cancel(part)
            else:
                deliver(queue, [row.message for row in part], delay)
        except PublishError as error:
            failed = error
            part = [row for row in part if row.message.id not in error.unpublished]
        except BrokerError as error:  # no harm if some are cancelled again
            failed = error
            part = []
        confirmed += part
        if failed is not None or monotonic() >= until:
            break
    _delete(database, confirmed)
    return len(confirmed), failed


def _cancel(rows: list[Row]) -> None:
    for row in rows:
        try:
            broker().cancel(row.queue, row.message.id, row.meta.running)
        except Unsupported as error:  # and never will: the events behind it must not wait
            log.error("%s: %s is not cancelled, and runs when it is due: %s", row.queue, row.message.id, error)


def _due(row: Row) -> float:
    """When, in seconds since the epoch, rounded up to a tenth; 0 if it is due already."""
    return ceil(row.meta.due * 10) / 10 if row.meta.due > max(time(), row.message.published) else 0.0


def _delete(database: Database, confirmed: list[Row]) -> None:
    try:
        database.delete([row.number for row in confirmed])
    except OutboxError:
        if len(_undeleted) > MOST_UNDELETED:
            _undeleted.clear()
        _undeleted.update(_mark(database, row) for row in confirmed)
        raise
    if _undeleted:
        _undeleted.difference_update(_mark(database, row) for row in confirmed)


def _mark(database: Database, row: Row) -> Mark:
    return database.name, row.number, row.message.id


_undeleted: set[Mark] = set()
# Events that the broker has confirmed and the database would not delete: its disk is full, it has become read-only,
# or this account may not delete. Deleting them is tried again and again, but this process publishes them only once.


Place = tuple[str, str]
"""An outbox and a queue in it; no queue: the outbox as a whole."""


class Attempts:
    """The failures in a row of each place. Only one thread at a time may ask about the same place."""

    def __init__(self) -> None:
        self._failed: dict[Place, tuple[int, float]] = {}  # how often, and until when it is left alone

    def wait(self, place: Place) -> float:
        """Seconds until it may be tried; 0: now."""
        _, until = self._failed.get(place, (0, 0.0))
        return max(0.0, until - monotonic())

    def failing(self, place: Place) -> bool:
        """Whether the last attempt has failed."""
        return place in self._failed

    def failed(self, place: Place, error: PostroomError) -> None:
        """Logs that once, until it succeeds."""
        failures = self._failed.get(place, (0, 0.0))[0] + 1
        self._failed[place] = failures, monotonic() + outbox_delay(failures, random.random())
        if failures == 1:
            log.warning("what is committed in %s for %s waits: %s", place[0], place[1] or "any queue", error)

    def succeeded(self, place: Place) -> None:
        """What failed before is over."""
        if self.forget(place):
            log.info("what is committed in %s for %s is published again", place[0], place[1] or "any queue")

    def forget(self, place: Place) -> bool:
        """There is nothing left to try. Returns whether it has failed."""
        return self._failed.pop(place, None) is not None
