"""Says why a queue's consumers run no more events at a time, and what changes that."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from postroom.base.formatting import counted
from postroom.base.policy.report import Bottleneck, WorkerReport

_REASONS: Final[dict[str, str]] = {
    Bottleneck.DECLARED: "as its worker declares: raise concurrency= or processes= there",
    Bottleneck.PROCESS_QUEUE: "the default of process_queue: start postroom worker instead, which sizes itself",
    Bottleneck.POOL: "which fills the pool: raise --processes or --threads",
    Bottleneck.STARTING: "until the first has finished and has been measured: concurrency= skips that",
    Bottleneck.CEILING: "the most that postroom worker chooses: set concurrency=, or start another worker",
    Bottleneck.CORES: "which keeps all cores busy: give the worker more cores, or start one on another machine",
    Bottleneck.MEMORY: "because memory is short: give the worker more, or set concurrency=",
    Bottleneck.CONNECTIONS: "to leave the database to web requests: give it more connections, or set concurrency=",
    Bottleneck.SQLITE: "because it uses SQLite, which has one writer: if it writes little, set concurrency=",
    Bottleneck.CONNECTION_POOL: "one for each connection in the application's pool: enlarge that pool",
    Bottleneck.FAILURES: "because more have made them fail: declare the partner's limit with rate= or concurrency=",
}


def held_back(reports: Iterable[WorkerReport]) -> str:
    """Returns a clause about the commonest bottleneck of these consumers, or "" if any of them has a free slot."""
    active = [report for report in reports if not report.stopping]
    if not active or any(report.bottleneck not in _REASONS for report in active):
        return ""
    ((bottleneck, _),) = Counter(report.bottleneck for report in active).most_common(1)
    slots = sum(report.slots for report in active)
    return f"it has {counted(slots, 'slot')}, {_REASONS[bottleneck]}"
