"""Forwards what other processes have left in an outbox, as a part of a worker's housekeeping.

A database that is the broker too needs no relay, because publishes bypass its outbox. That may still have rows: from
an earlier broker, from release 0.2 or earlier, from a time when the broker's settings were wrong, or from a role that
may not write the broker's tables.
"""

from contextlib import closing, suppress

from postroom.base.databases.batches import Batches
from postroom.base.databases.origin import HeldBack
from postroom.base.databases.tables import MissingTables
from postroom.core.outbox.database import OutboxDatabase
from postroom.errors import OutboxError, PostroomError

from .drain import Attempts, DrainOutcome, drain
from .sources import OutboxSource


def forward_leftovers(source: OutboxSource, relay: str, attempts: Attempts) -> Batches:
    """Empties an outbox over one connection, which it then closes, and yields between two batches. Records the
    heartbeat of the relay ``relay``. It skips the queues that another process is draining, and logs failures."""
    place = source.name, ""
    try:
        with closing(source.open()) as database:
            if database.writable():
                database.claim()
                yield from _forward(database, relay if source.used else None, attempts)
    except MissingTables:
        return  # nothing can wait there, and the checks report it
    except HeldBack as error:
        attempts.failed(place, error)
    except OutboxError as error:
        if source.used:  # the consumer already reports what is wrong with the broker's database
            attempts.failed(place, error)
    else:
        attempts.succeeded(place)


def leave(source: OutboxSource, relay: str) -> None:
    """Deletes the heartbeat of a relay that is stopping. If that fails, the heartbeat soon counts as dead."""
    with suppress(OutboxError), closing(source.open()) as database:
        database.leave(relay)


def _forward(database: OutboxDatabase, relay: str | None, attempts: Attempts) -> Batches:
    """Drains one batch of each queue in turn. Each round looks for new queues, so that a backlog delays no other."""
    while True:
        has_more = False
        for queue in database.queues():
            has_more |= _drain(database, queue, attempts)
            yield
        if relay is not None:
            database.beat(relay)
        if not has_more:
            return


def _drain(database: OutboxDatabase, queue: str, attempts: Attempts) -> bool:
    """Publishes one batch, unless the queue has just failed. Returns whether more rows wait. Raises OutboxError."""
    place = database.name, queue
    if attempts.wait(place):
        return False
    try:
        outcome = drain(database, queue, wait=False)
    except OutboxError:
        raise
    except PostroomError as error:
        attempts.failed(place, error)
        return False
    attempts.succeeded(place)
    return outcome is DrainOutcome.MORE
