"""Says why a queue's consumers run no more events at a time, and what changes that."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from postroom.base.formatting import counted
from postroom.base.policy.report import Bottleneck, ConsumerReport

_REASONS: Final[dict[str, str]] = {
    Bottleneck.DECLARED: "as its job declares: raise concurrency= or processes= there",
    Bottleneck.PROCESS_QUEUE: "the default of process_queue: start postroom worker instead, which sizes itself",
    Bottleneck.POOL: "which fills the pool: raise --processes or --threads",
    Bottleneck.STARTING: "and gets more as long as that does not slow its jobs down: a fixed concurrency= skips that",
    Bottleneck.SLOWER: "because more have slowed its jobs down: declare what their service can take with limit= or"
    " rate=, or set concurrency=",
    Bottleneck.UNPROVEN: "until enough jobs have run to know their memory: a fixed concurrency= skips that",
    Bottleneck.THREADS: "its share of what one worker can run: start another, where cores are free",
    Bottleneck.PROCESSES: "each in a process of its own: set processes=, or start another worker",
    Bottleneck.CEILING: "which is its ceiling: raise max_concurrency= on the job, whose default is --max-concurrency",
    Bottleneck.CORES: "which keeps all cores busy: give the worker more cores, or start one on another machine",
    Bottleneck.MEMORY: "because memory is short: give the worker more, correct it with --memory, or set concurrency=",
    Bottleneck.CONNECTIONS: "to leave the database to web requests: give it more connections, or pass --connections",
    Bottleneck.UNBOUND: "because the worker cannot tell which jobs use your database: call"
    " postroom.sqlalchemy.bind(), or pass --connections",
    Bottleneck.OPEN_FILES: "to stay within the limit of open files: raise it with ulimit -n or LimitNOFILE",
    Bottleneck.SQLITE: "because it writes to SQLite, which has one writer: if it writes little, set concurrency=",
    Bottleneck.CONNECTION_POOL: "one for each connection in the application's pool: enlarge that pool",
    Bottleneck.NEW_FAILURES: "because more have brought failures: declare what their service can take with limit=,"
    " rate= or max_concurrency=",
    Bottleneck.FAILURES: "because most of its jobs fail: if a partner refuses them, set rate= or limit=",
}


def held_back(reports: Iterable[ConsumerReport]) -> str:
    """Returns a clause about the commonest bottleneck of these consumers, or "" if any of them has a free slot."""
    active = [report for report in reports if not report.stopping]
    if not active or any(report.bottleneck not in _REASONS for report in active):
        return ""
    ((bottleneck, _),) = Counter(report.bottleneck for report in active).most_common(1)
    return explain(bottleneck, slots=sum(report.slots for report in active))


def explain(bottleneck: str, slots: int) -> str:
    """Returns a clause that says why a queue has only so many slots."""
    return f"it has {counted(slots, 'slot')}, {_REASONS[bottleneck]}"
