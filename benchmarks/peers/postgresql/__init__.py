"""Other Python systems on PostgreSQL, for the bench ``postgresql``: one worker of each, at the settings that its own
documentation gives for many small jobs, and with jobs that are on disk when their publish returns. Each module says
which pages its settings come from; where several would do, the one that was fastest here was taken.

Each module has ``install()``, which makes the tables in the database that POSTROOM_BROKER names;
``publisher(connections)``; and ``work()``. ``python -m benchmarks.peers.postgresql`` runs them. They need the extra
``peers``, in an environment of its own.
"""

import os
import time
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec import Struct

from benchmarks.apps.count import EVENTS, Count
from testbed.apps.record import record


class Peer(Struct):
    """``table``: where its jobs wait. ``drained``: how many of them a measurement takes, some seconds' work."""

    table: str
    drained: int


PEERS = {
    "gylo": Peer("gylo_job", 10_000),
    "oban": Peer("oban_jobs", 3000),
    "pgqueuer": Peer("pgqueuer", 10_000),
    "procrastinate": Peer("procrastinate_jobs", 1000),
}
DATABASE = os.environ.get("POSTROOM_BROKER", "")

Job = dict[str, Any]
Publish = Callable[[list[Job]], Awaitable[None]]
"""Publishes jobs: one in the way that is meant for one, several in the way that is meant for many."""

_count = Count("peer")


def job() -> Job:
    """What a job gets: 300 bytes as JSON."""
    return {"sent": time.monotonic(), "note": "x" * 265}


def begun(sent: float) -> None:
    """All that a job does. Counts it if ``DRAIN_EVENTS`` are to be drained; otherwise writes down how long it has
    waited."""
    if EVENTS:
        _count.add(1)
    else:
        record(f"{time.monotonic() - sent}", "waits")
