"""Keeps a sample of how long flows have waited, so that the list of problems knows what is usual."""

import re
import time
from typing import Final

from postroom.extend import ResultsTable
from postroom.extensions.results.documents import Documents
from postroom.extensions.results.results import DEFAULT_RETENTION

MAX_KINDS: Final = 30
"""How many kinds of waits are kept for each queue."""
MAX_SAMPLES: Final = 50
"""How many durations are kept for each kind."""
AT_ONCE: Final = 20
INTERVAL: Final = 10.0
"""A process stores the first ``AT_ONCE`` waits of a queue, and then one in this number of seconds. So the flows that
resume together after an outage do not change what is usual."""

_stored: dict[str, tuple[int, float]] = {}
"""How many waits of each queue this process has stored, and when it has stored the latest."""


def kind_of(step: str) -> str:
    """Returns what a flow waits for, given its ``FlowRecord.step``, without the numbers of rounds and without ids."""
    without_rounds = re.sub(r"[#@]\d+", "", step)
    # Any run of letters and digits that contains a digit is taken for an id.
    return re.sub(r"(?<![^\W_])[^\W_]*\d[^\W_]*", "…", without_rounds)


def sample(table: ResultsTable, queue: str, step: str, seconds: float) -> None:
    """Stores that a flow has waited ``seconds`` for ``step``. After a queue's first ``AT_ONCE`` waits, a process
    stores only one per ``INTERVAL``. Concurrent calls may overwrite each other, which does no harm."""
    number, latest = _stored.get(queue, (0, 0.0))
    if number >= AT_ONCE and time.monotonic() - latest < INTERVAL:
        return
    _stored[queue] = number + 1, time.monotonic()
    waits = samples(table, queue)
    kind = kind_of(step)
    # Popping moves the kind to the end, so the kinds that were sampled longest ago are dropped first.
    waits[kind] = [*waits.pop(kind, []), round(seconds, 2)][-MAX_SAMPLES:]
    _documents(table).set(queue, dict(list(waits.items())[-MAX_KINDS:]), retention=DEFAULT_RETENTION)


def samples(table: ResultsTable, queue: str) -> dict[str, list[float]]:
    """Returns the seconds of a queue's latest finished waits, by their kind."""
    return _documents(table).get(queue) or {}


def _documents(table: ResultsTable) -> Documents[dict[str, list[float]]]:
    return Documents(table, "waits", dict[str, list[float]])
