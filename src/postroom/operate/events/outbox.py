"""The state of the outboxes: what waits in them, and whether a relay runs."""

import math
from contextlib import closing
from functools import partial
from typing import Final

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
    """The outbox of one database. ``waiting``: by queue. ``relays``: how many run; None if it needs none, because the
    consumers publish what is there. ``error``: why these are unknown, or empty. ``make``: the command that makes
    its tables, if they are missing. ``risk``: why its events can get lost, or empty."""

    name: str
    waiting: dict[str, OutboxBacklog] = {}
    relays: int | None = 0
    error: str = ""
    make: str = ""
    risk: str = ""

    def age(self) -> float | None:
        """Seconds that the oldest event has waited; None if none waits."""
        return max((each.age for each in self.waiting.values()), default=None)


NOTHING_WAITING: Final = OutboxBacklog("", 0, math.inf)


def waiting_by_queue(outboxes: list[OutboxState]) -> dict[str, OutboxBacklog]:
    """Sums up the waiting events of all outboxes by queue, leaving out databases that did not answer."""
    totals: dict[str, OutboxBacklog] = {}
    for outbox in outboxes:
        for queue, waiting in outbox.waiting.items():
            total = totals.get(queue, NOTHING_WAITING)
            totals[queue] = OutboxBacklog(queue, total.depth + waiting.depth, min(total.since, waiting.since))
    totals.pop(CONTROLS, None)  # Changes of limits are not jobs.
    return totals


def read_outboxes(places: list[OutboxSource] | None = None) -> list[OutboxState]:
    """Reads these outboxes, by default those of the application, all at the same time, so that a database that hangs
    does not delay the others. Left out are read-only replicas, and an outbox that is neither used nor has events."""
    from concurrent.futures import wait  # --help does without

    places = sources() if places is None else places
    answers = [(source, in_background(partial(read_outbox, source))) for source in places]
    wait([answer for _, answer in answers], DATABASE_TIMEOUT)
    outboxes = [answer.result() if answer.done() else _silent(source) for source, answer in answers]
    return [outbox for outbox in outboxes if outbox is not None]


def _silent(source: OutboxSource) -> OutboxState:
    return OutboxState(
        source.name, error=f"the outbox in database {source.name!r}: no answer within {DATABASE_TIMEOUT:g} s"
    )


def read_outbox(source: OutboxSource) -> OutboxState | None:
    """Returns the state of one outbox, read on the calling thread; an OutboxError becomes its ``error``. Returns None
    for a read-only database, and for an unused outbox that has no events or no tables."""
    try:
        with closing(source.open()) as database:
            if not database.writable():
                return None
            waiting = {each.queue: each for each in database.waiting()}
            if not waiting and not source.used:
                return None
            risk = mounts.find_location_problem(database.file())
            error = risk if database.in_lost_log() else ""
            relays = database.relays() if source.used else None
            return OutboxState(database.name, waiting, relays, error, risk=risk)
    except OutboxError as error:
        if isinstance(error, MissingTables) and not source.used:
            return None
        return OutboxState(
            source.name, error=str(error), make=source.make if isinstance(error, MissingTables) else ""
        )
