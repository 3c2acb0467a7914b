"""Drains one queue of an outbox in order while holding its lock, and tracks the backoff after failures."""

import logging
import random
from contextlib import nullcontext
from enum import Enum, auto
from itertools import filterfalse, groupby
from math import ceil
from time import monotonic, time

from postroom.base.databases.origin import HeldBack, log_held_back
from postroom.base.policy.retry import outbox_delay
from postroom.base.wire.headers import supersedes
from postroom.brokers.interface.publishing import PUBLISH_WINDOW
from postroom.core.outbox.database import MAX_WINDOW_BYTES, OutboxDatabase
from postroom.core.outbox.rows import OutboxRow
from postroom.core.publish.publish import deliver
from postroom.core.queues.deleted_events import cancel_now
from postroom.core.runtime.runtime import broker, publish_timeout
from postroom.errors import BrokerError, OutboxError, PostroomError, PublishError, Unsupported

log = logging.getLogger("postroom")

LOCK_GRACE = 60.0
"""Seconds, beyond the timeout of publishing, after which the holder of a queue's lock counts as dead."""

MAX_UNDELETED = 10 * PUBLISH_WINDOW

Mark = tuple[str, int, str]
"""Identifies a row by its outbox, its number and its event's id."""


class DrainOutcome(Enum):
    EMPTY = auto()
    MORE = auto()
    """More rows are likely to wait."""
    LOCKED = auto()
    """Another process drains the queue."""


def drain(database: OutboxDatabase, queue: str, wait: bool) -> DrainOutcome:
    """Publishes up to 1,000 of a queue's oldest rows, and deletes them. With ``wait``, it waits for the queue's lock.

    Raises HeldBack, BrokerError and OutboxError. A row is deleted only after the broker has confirmed it. So a crash,
    or a publish with an unknown outcome, can send an event twice, with the same id.
    """
    database.claim()
    with database.locked(queue, wait=wait, silence=2 * publish_timeout() + LOCK_GRACE) as has_lock:
        if not has_lock:
            return DrainOutcome.LOCKED
        rows = database.oldest(queue, PUBLISH_WINDOW)
        published, failure = publish_rows(database, rows)
    if failure is not None:
        raise failure
    was_full = len(rows) == PUBLISH_WINDOW or sum(len(row.message.body) for row in rows) >= MAX_WINDOW_BYTES
    return DrainOutcome.MORE if was_full or published < len(rows) else DrainOutcome.EMPTY


def publish_rows(database: OutboxDatabase, rows: list[OutboxRow]) -> tuple[int, BrokerError | None]:
    """Publishes rows in order until ``publish_timeout`` is over, and deletes those that the broker has confirmed.
    Returns their number, and the error if there was one. Consecutive rows that are due in the same tenth of a second
    are published together. A row that cancels an event is carried out in its turn."""
    confirmed = [row for row in rows if _mark(database, row) in _undeleted] if _undeleted else []
    unpublished_rows = [row for row in rows if _mark(database, row) not in _undeleted] if _undeleted else rows
    failure: BrokerError | None = None
    try:
        with broker().publishing_together() if unpublished_rows else nullcontext():
            _publish_in_order(unpublished_rows, confirmed)
    except BrokerError as error:
        failure = error
    _delete(database, confirmed)
    return len(confirmed), failure


def _publish_in_order(rows: list[OutboxRow], confirmed: list[OutboxRow]) -> None:
    """Appends each row that the broker has confirmed to ``confirmed``. Raises BrokerError."""
    deadline = monotonic() + publish_timeout()
    rows, superseded_rows = _split_off_superseded(rows)
    confirmed += superseded_rows  # The rows that replace them stay until they are published.
    for (queue, due, cancel), group in groupby(rows, key=lambda row: (row.queue, _due(row), row.meta.cancel)):
        part = list(group)
        # The delay never exceeds the requested one, even if this machine's clock is behind the publisher's.
        delay = max(0.0, due - max(time(), part[0].message.published)) if due else 0.0
        try:
            if cancel:
                _cancel(part)  # After an error, repeating a cancellation is harmless.
            else:
                deliver(queue, [row.message for row in part], delay, is_forwarded=True)
        except PublishError as error:
            confirmed += [row for row in part if row.message.id not in error.unpublished]
            raise
        confirmed += part
        if monotonic() >= deadline:
            return


def _split_off_superseded(rows: list[OutboxRow]) -> tuple[list[OutboxRow], list[OutboxRow]]:
    """Returns the rows to publish, and those whose event another row replaces. After an outage such an event may be
    overdue, and a worker would start it before its replacement arrives."""
    superseding = sorted(
        (row for row in rows if supersedes(row.message.headers)), key=lambda row: row.message.published
    )
    if not superseding:
        return rows, []
    latest = {(row.queue, row.message.id): row.message.published for row in superseding}

    def is_superseded(row: OutboxRow) -> bool:
        return not row.meta.cancel and row.message.published < latest.get((row.queue, row.message.id), 0.0)

    return list(filterfalse(is_superseded, rows)), list(filter(is_superseded, rows))


def _cancel(rows: list[OutboxRow]) -> None:
    for row in rows:
        try:
            cancel_now(
                broker(), row.queue, row.message.id, running=row.meta.running, requested_at=row.message.published
            )
        except Unsupported as error:  # a retry cannot help, and would block the later rows
            log.error("%s: job %s is not cancelled, and runs when it is due: %s", row.queue, row.message.id, error)


def _due(row: OutboxRow) -> float:
    """Returns when the row is due, in seconds since the epoch and rounded up to a tenth, or 0 if it is due
    already."""
    return ceil(row.meta.due * 10) / 10 if row.meta.due > max(time(), row.message.published) else 0.0


def _delete(database: OutboxDatabase, confirmed: list[OutboxRow]) -> None:
    try:
        database.delete([row.number for row in confirmed])
    except OutboxError:
        if len(_undeleted) > MAX_UNDELETED:
            _undeleted.clear()
        _undeleted.update(_mark(database, row) for row in confirmed)
        raise
    if _undeleted:
        _undeleted.difference_update(_mark(database, row) for row in confirmed)


def _mark(database: OutboxDatabase, row: OutboxRow) -> Mark:
    return database.name, row.number, row.message.id


_undeleted: set[Mark] = set()
# Events that the broker has confirmed and the database would not delete: its disk is full, it has become read-only,
# or this account may not delete. Deleting them is tried again and again, but this process publishes them only once.


OutboxQueue = tuple[str, str]
"""The names of an outbox and of a queue in it. An empty queue name stands for the whole outbox."""


class Attempts:
    """Counts the consecutive failures of each queue, for backoff. Two threads must not use the same queue at once."""

    def __init__(self) -> None:
        self._failed: dict[OutboxQueue, tuple[int, float]] = {}  # the count, and the end of the backoff

    def wait(self, place: OutboxQueue) -> float:
        """Returns the seconds of backoff that remain for the queue."""
        _, until = self._failed.get(place, (0, 0.0))
        return max(0.0, until - monotonic())

    def failing(self, place: OutboxQueue) -> bool:
        return place in self._failed

    def failed(self, place: OutboxQueue, error: PostroomError) -> None:
        """Counts a failure and starts the backoff. Only the first of consecutive failures is logged."""
        failures = self._failed.get(place, (0, 0.0))[0] + 1
        self._failed[place] = failures, monotonic() + outbox_delay(failures, random.random())
        if isinstance(error, HeldBack):
            log_held_back(str(error))
        elif failures == 1:
            log.warning(
                "outbox %s: the jobs for %s are waiting, because they cannot be sent to the broker. They are not "
                "lost, and Postroom keeps trying. Reason: %s",
                place[0],
                place[1] or "any queue",
                error,
            )

    def succeeded(self, place: OutboxQueue) -> None:
        """Resets the queue's failures, and logs its recovery if it had any."""
        if self.forget(place):
            log.info("outbox %s: the jobs for %s are reaching the broker again", place[0], place[1] or "any queue")

    def forget(self, place: OutboxQueue) -> bool:
        """Resets the queue's failures. Returns whether it had any."""
        return self._failed.pop(place, None) is not None
