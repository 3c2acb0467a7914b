"""The records that consumers append to the metrics stream."""

from collections.abc import Sequence
from operator import add
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.base.policy.failures import EndedFlows, FailureReport

METRICS: Final = "metrics.stream"

BOUNDS: Final = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0, 1000.0, 3600.0)
"""The upper bounds of the histogram buckets, in seconds. A final bucket counts longer durations."""

FINE_BOUNDS: Final = (
    *(step / scale for scale in (1000, 100, 10, 1) for step in (1, 1.5, 2, 3, 5, 7)),
    *(10, 15, 20, 30, 45, 60, 100, 120, 180, 300, 420, 600, 1000, 1200, 1800, 2700, 3600),
)
"""The upper bounds of the buckets of ``Timings``, which include ``BOUNDS``. Records refer to them by index, so they
must not change."""

MAX_NAMES: Final = 200
"""How many names of events are counted for a queue. Further ones are counted together, as ``OTHER_NAMES``."""
OTHER_NAMES: Final = "(other)"


class Outcomes(Struct, array_like=True, gc=False):
    """Counts a queue's attempts by outcome. Every attempt is counted once."""

    consumed: int = 0
    failed: int = 0  # raised or crashed, and will be retried; or the last attempt of a flow's step
    retried: int = 0  # the handler raised ``Retry``
    buried: int = 0
    dropped: int = 0  # by ``Drop`` or ``unique_by``, expired, cancelled, or a request whose reply is an error
    seconds: float = 0.0  # the total run time of the consumed events

    def add_outcomes(self, other: Outcomes) -> None:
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

    ``started`` and ``died`` count executors. One that serves several queues counts for the first ten, and for those
    that have had attempts in the same minute.
    """

    durations: list[int] = msgspec.field(default_factory=lambda: [0] * (len(BOUNDS) + 1))
    waited: float = 0.0
    waits: list[int] = msgspec.field(default_factory=lambda: [0] * (len(BOUNDS) + 1))
    started: int = 0
    died: int = 0
    flows_ended: int = 0  # flows whose function has returned, however often they were resumed

    @classmethod
    def sum_of(cls, parts: Sequence[Counts]) -> Counts:
        """Returns the sum of at least one part. It adds by column, which is faster than ``add`` for each part."""
        columns = zip(*map(msgspec.structs.astuple, parts), strict=True)
        totals: list[Any] = []
        for column in columns:
            if isinstance(column[0], list):  # Histograms are added bucket by bucket.
                buckets = zip(*column, strict=False)
                totals.append(list(map(sum, buckets)))
            else:
                totals.append(sum(column))
        return cls(*totals)

    def add(self, other: Counts) -> None:
        self.add_outcomes(other)
        self.durations = list(map(add, self.durations, other.durations, strict=False))
        self.waited += other.waited
        self.waits = list(map(add, self.waits, other.waits, strict=False))
        self.started += other.started
        self.died += other.died
        self.flows_ended += other.flows_ended


def get_or_add_outcomes(outcomes_by_name: dict[str, Outcomes], name: str) -> Outcomes:
    """Returns the counts for ``name``, and adds them if they are missing. Beyond ``MAX_NAMES`` names, returns the
    shared counts of ``OTHER_NAMES``."""
    if name not in outcomes_by_name:
        if len(outcomes_by_name) >= MAX_NAMES:
            name = OTHER_NAMES
        outcomes_by_name.setdefault(name, Outcomes())
    return outcomes_by_name[name]


class Timings(Struct, array_like=True, gc=False):
    """The histograms of ``Counts`` with finer buckets, for percentiles. The keys are indexes of ``FINE_BOUNDS``."""

    durations: dict[int, int] = {}
    waits: dict[int, int] = {}


class BacklogSample(Struct, frozen=True, array_like=True):
    """A queue's waiting events: those ``ready`` in the broker, and those that one consumer has prefetched."""

    ready: int = 0
    prefetched: int = 0


class Cost(Struct, array_like=True, gc=False):
    """What a queue's events have used. The fields with ``most`` include what may belong to another queue."""

    failed_seconds: float = 0.0  # the run time of the attempts that ``Outcomes.seconds`` leaves out
    cpu_seconds: float = 0.0
    most_cpu_seconds: float = 0.0
    memory: int = 0  # the most bytes that they have added to one executor, with their child processes
    most_memory: int = 0
    has_gaps: bool = False  # some of their CPU time or memory could not be measured

    def rounded(self) -> Cost:
        """Returns a copy whose times are in whole microseconds, which take less room in a record."""
        return msgspec.structs.replace(
            self,
            failed_seconds=round(self.failed_seconds, 6),
            cpu_seconds=round(self.cpu_seconds, 6),
            most_cpu_seconds=round(self.most_cpu_seconds, 6),
        )


class MetricsRecord(Struct, omit_defaults=True):
    """An entry of ``metrics.stream``. ``at`` is a Unix time within the minute that the entry covers. ``named`` counts
    the events that have a name once more, by queue and name. Entries of release 0.3 and earlier have no
    ``timings`` and ``backlog``."""

    host: str
    pid: int
    at: float
    queues: dict[str, Counts]
    named: dict[str, dict[str, Outcomes]] = {}
    release: str = ""
    failures: dict[str, FailureReport] = {}  # by queue, so that its problems outlive the consumer
    timings: dict[str, Timings] = {}
    backlog: dict[str, BacklogSample] = {}
    flows: dict[str, EndedFlows] = {}
    stopped: bool | None = None  # whether it is the last record of a clean shutdown; None up to release 0.6
    costs: dict[str, Cost] | None = None  # None up to release 0.8, and from a consumer without executors
