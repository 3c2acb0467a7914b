"""``postroom relay``, which publishes the rows that other processes have left in the outboxes."""

import logging
import os
import secrets
import socket
import time
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import closing
from functools import partial

from postroom.base.databases.origin import HeldBack
from postroom.base.databases.tables import MissingTables
from postroom.base.system.threads import in_background
from postroom.core.outbox.database import HEARTBEAT_INTERVAL
from postroom.errors import OutboxError

from .background_relay import BackgroundRelay
from .drain import Attempts
from .sources import OutboxSource

log = logging.getLogger("postroom")

POLL_INTERVAL = 0.5
"""Seconds between two polls of an outbox. This can be slow, because each process publishes its own commits."""

REPLICA_INTERVAL = 60.0
"""Seconds after which a read-only database is checked again, because a replica may become the primary."""

SHUTDOWN_TIMEOUT = 6.0
"""Seconds that the relay waits for its threads when it is told to stop. Another relay publishes the rest."""


def relay(sources: list[OutboxSource], stopped: Callable[[float], bool]) -> None:
    """Relays from these databases until it is told to stop. Several relays may run, but only one drains a queue at a
    time.

    Each database has its own threads, so an unavailable one delays no other. All threads call ``stopped``, which
    waits up to the given seconds and returns whether to stop. An unexpected exception in a thread is raised here.
    """
    # Two containers can have the same host name and process id.
    name = f"{socket.gethostname()[:100]}:{os.getpid()}:{secrets.token_hex(4)}"
    watches = {}
    for source in sources:
        thread = f"postroom-relay-{source.name}"
        watches[in_background(partial(_watch, source, name, stopped), thread)] = thread
    while not stopped(POLL_INTERVAL):
        for watch in wait(watches, 0).done:
            watch.result()
    ended, left = wait(watches, SHUTDOWN_TIMEOUT)
    for watch in left:
        log.warning(
            "the thread %s has not ended in %g s, so the relay exits without it. Unsent jobs stay in the outbox for "
            "the next relay",
            watches[watch],
            SHUTDOWN_TIMEOUT,
        )
    for watch in ended:
        watch.result()


def _watch(source: OutboxSource, name: str, stopped: Callable[[float], bool]) -> None:
    """Polls one outbox until ``stopped``, records the heartbeat of the relay ``name`` there, and has a background
    relay drain its queues. Reconnects after errors, and leaves a read-only database alone."""
    place = source.name, ""
    attempts = Attempts()
    publisher = BackgroundRelay(lambda _: source.open(), wait=False)
    while not stopped(attempts.wait(place)):
        try:
            with closing(source.open()) as database:
                writable = database.writable()
                if writable:
                    database.claim()
                beat_at = 0.0
                while writable and not stopped(POLL_INTERVAL):
                    if time.monotonic() >= beat_at:
                        database.beat(name)
                        beat_at = time.monotonic() + HEARTBEAT_INTERVAL
                    for queue in database.queues():
                        publisher.put(source.name, queue)
                    attempts.succeeded(place)
                if writable:
                    database.leave(name)
            if not writable:
                log.info("the outbox of %s is left alone: this database is read-only", source.name)
                stopped(REPLICA_INTERVAL)
        except (OutboxError, HeldBack) as error:
            if isinstance(error, MissingTables) and not source.used:  # No job can wait there.
                stopped(REPLICA_INTERVAL)
                continue
            attempts.failed(place, error)
    publisher.pause(SHUTDOWN_TIMEOUT)
