"""The state of the outboxes: what waits in them, and whether a relay runs."""

import math
from contextlib import closing
from functools import partial
from typing import Final
lazy from concurrent.futures import wait

from msgspec import Struct

from postroom.base.databases.tables import MissingTables
from postroom.base.system.threads import in_background
from postroom.base.wire.reserved_names import CONTROLS
from postroom.brokers import mounts
from postroom.core.outbox.database import OutboxBacklog
from postroom.core.relay.sources import OutboxSource, sources
from postroom.errors import OutboxError

DATABASE_TIMEOUT = 5.0
"""Seconds in which a database must answer."""


class OutboxState(Struct, frozen=True):
    """The state of the outbox in one database.

    Attributes:
        waiting: The backlog of each queue.
        relays: How many relays run. None if it needs none, because the consumers publish its events.
        error: Why the outbox could not be read, if so.
        make: The command that creates its tables, if they are missing.
        risk: Why its events can get lost, if so.
    """

    name: str
    waiting: dict[str, OutboxBacklog] = {}
    relays: int | None = 0
    error: str = ""
    make: str = ""
    risk: str = ""

    def age(self) -> float | None:
        """Seconds that the oldest event has waited; None if none waits."""
        return max((backlog.age for backlog in self.waiting.values()), default=None)


NOTHING_WAITING: Final = OutboxBacklog("", 0, math.inf)


def waiting_by_queue(outboxes: list[OutboxState]) -> dict[str, OutboxBacklog]:
    """Sums up the waiting events of all outboxes by queue, leaving out databases that did not answer."""
    totals: dict[str, OutboxBacklog] = {}
    for outbox in outboxes:
        for queue, backlog in outbox.waiting.items():
            total = totals.get(queue, NOTHING_WAITING)
            totals[queue] = OutboxBacklog(queue, total.depth + backlog.depth, min(total.since, backlog.since))
    totals.pop(CONTROLS, None)  # Changes of limits are not jobs.
    return totals


def read_outboxes(outbox_sources: list[OutboxSource] | None = None) -> list[OutboxState]:
    """Reads these outboxes, by default those of the application, all at the same time, so that a database that hangs
    does not delay the others. Left out are read-only replicas, and an outbox that is neither used nor has events."""
    if outbox_sources is None:
        outbox_sources = sources()
    futures = [in_background(partial(read_outbox, source)) for source in outbox_sources]
    wait(futures, DATABASE_TIMEOUT)
    outboxes = []
    for source, future in zip(outbox_sources, futures, strict=True):
        if future.done():
            outboxes.append(future.result())
        else:
            error = f"the outbox in database {source.name!r}: no answer within {DATABASE_TIMEOUT:g} s"
            outboxes.append(OutboxState(source.name, error=error))
    return [outbox for outbox in outboxes if outbox is not None]


def read_outbox(source: OutboxSource) -> OutboxState | None:
    """Returns the state of one outbox, read on the calling thread; an OutboxError becomes its ``error``. Returns None
    for a read-only database, and for an unused outbox that has no events or no tables."""
    try:
        with closing(source.open()) as database:
            if not database.writable():
                return None
            backlogs = {backlog.queue: backlog for backlog in database.waiting()}
            if not backlogs and not source.used:
                return None
            risk = mounts.find_location_problem(database.file())
            error = risk if database.in_lost_log() else ""
            relays = database.relays() if source.used else None
            return OutboxState(database.name, waiting=backlogs, relays=relays, error=error, risk=risk)
    except MissingTables as error:
        if not source.used:
            return None
        return OutboxState(source.name, error=str(error), make=source.make)
    except OutboxError as error:
        return OutboxState(source.name, error=str(error))
