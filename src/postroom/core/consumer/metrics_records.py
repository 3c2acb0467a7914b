"""The records that consumers append to the metrics stream."""

from operator import add
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.policy.failures import FailureReport

METRICS: Final = "metrics.stream"

BOUNDS: Final = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0, 1000.0, 3600.0)
"""The upper bounds of the histogram buckets, in seconds. A final bucket counts longer durations."""

MAX_NAMES: Final = 200
"""How many names of events are counted for a queue. Further ones are counted together, as ``OTHER_NAMES``."""
OTHER_NAMES: Final = "(other)"


class Outcomes(Struct, array_like=True):
    """Counts a queue's attempts by outcome. Every attempt is counted once."""

    consumed: int = 0
    failed: int = 0  # raised or crashed, and will be retried; or the last attempt of a flow's step
    retried: int = 0  # the worker raised ``Retry``
    buried: int = 0
    dropped: int = 0  # by ``Drop`` or ``unique_by``, expired, cancelled, or a request whose reply is an error
    seconds: float = 0.0  # the total run time of the consumed events

    def add_outcomes(self, other: "Outcomes") -> None:
        self.consumed += other.consumed
        self.failed += other.failed
        self.retried += other.retried
        self.buried += other.buried
        self.dropped += other.dropped
        self.seconds += other.seconds


class Counts(Outcomes, array_like=True):
    """All metrics of a queue.

    ``durations`` is a histogram of the run times of consumed events, with the buckets of ``BOUNDS``. ``waited`` and
    ``waits`` are the total and the histogram of the time from publish to first start, including any delay. Short
    events that finish within 5 ms of each other are counted with their average.

    ``started`` and ``died`` count executors. An executor that serves several queues counts for each.
    """

    durations: list[int] = msgspec.field(default_factory=lambda: [0] * (len(BOUNDS) + 1))
    waited: float = 0.0
    waits: list[int] = msgspec.field(default_factory=lambda: [0] * (len(BOUNDS) + 1))
    started: int = 0
    died: int = 0
    expired: int = 0  # these are also counted as dropped
    flows_ended: int = 0  # flows whose function has returned, however often they were resumed

    def add(self, other: "Counts") -> None:
        self.add_outcomes(other)
        self.durations = list(map(add, self.durations, other.durations))
        self.waited += other.waited
        self.waits = list(map(add, self.waits, other.waits))
        self.started += other.started
        self.died += other.died
        self.expired += other.expired
        self.flows_ended += other.flows_ended


def outcomes_of(named: dict[str, Outcomes], name: str) -> Outcomes:
    """Returns the counts for ``name`` in ``named``, and adds them if they are missing. Beyond ``MAX_NAMES`` names,
    returns the shared counts of ``OTHER_NAMES``."""
    if name not in named:
        name = name if len(named) < MAX_NAMES else OTHER_NAMES
        named.setdefault(name, Outcomes())
    return named[name]


class MetricsRecord(Struct, omit_defaults=True):
    """An entry of ``metrics.stream``. ``at`` is a Unix time within the minute that the entry covers. ``named`` counts
    the events that have a name once more, by queue and name."""

    host: str
    pid: int
    at: float
    queues: dict[str, Counts]
    named: dict[str, dict[str, Outcomes]] = {}
    release: str = ""
    failures: dict[str, FailureReport] = {}  # by queue, so that its problems outlive the consumer
