"""Says why a queue's consumers run no more events at a time, and what changes that."""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from postroom.base.formatting import pluralize
from postroom.base.policy.report import Bottleneck, ConsumerReport
from postroom.base.text import advice
from postroom.base.text.advice import DeclaredBy, QueueTraits

Remedy = str | Callable[[QueueTraits], str]
"""A remedy that names an option is a function of ``advice``, because it depends on the queue."""


def _raise_size_or_add_worker(queue: QueueTraits) -> str:
    remedy = advice.raise_size(queue) or "start another worker"
    if queue.declared_by == DeclaredBy.ASSIGN_QUEUE and not {"concurrency", "processes"}.intersection(queue.given):
        return f"{remedy}, unless its events must run in order"
    return remedy


def _raise_default_ceiling(queue: QueueTraits) -> str:
    return "" if "max_concurrency" in queue.given else "raise --max-concurrency"


_REASONS: Final[dict[str, tuple[str, list[Remedy]]]] = {
    Bottleneck.DECLARED: ("as declared", [_raise_size_or_add_worker]),
    Bottleneck.POOL: ("which fills the pool", ["raise --processes or --threads"]),
    Bottleneck.STARTING: ("and runs more as long as that does not slow its jobs down", [advice.fix_size]),
    Bottleneck.SLOWER: ("because higher concurrency slowed its jobs down", [advice.limit_load, advice.fix_size]),
    Bottleneck.UNPROVEN: ("until enough jobs have ended to show how much memory they need", [advice.fix_size]),
    Bottleneck.THREADS: (
        "its share of what one worker can run",
        ["start another worker on a machine with free cores"],
    ),
    Bottleneck.PROCESSES: ("each in a process of its own", [advice.fix_processes, "start another worker"]),
    Bottleneck.CEILING: ("which is its maximum", [advice.raise_ceiling, _raise_default_ceiling]),
    Bottleneck.CORES: ("which keeps all cores busy", ["give the worker more cores", "start one on another machine"]),
    Bottleneck.MEMORY: (
        "because memory is short",
        ["give the worker more", "set its budget with --memory", advice.fix_size],
    ),
    Bottleneck.CONNECTIONS: (
        "to leave database connections for web requests",
        ["give the database more connections", "pass --connections"],
    ),
    Bottleneck.UNBOUND: (
        "because the worker cannot tell which jobs use your database",
        ["call postroom.sqlalchemy.bind()", "pass --connections"],
    ),
    Bottleneck.OPEN_FILES: ("to stay within the limit of open files", ["raise it with ulimit -n or LimitNOFILE"]),
    Bottleneck.SQLITE: ("because it writes to SQLite, which has one writer", [advice.fix_size]),
    Bottleneck.CONNECTION_POOL: ("one for each connection in the application's pool", ["enlarge that pool"]),
    Bottleneck.NEW_FAILURES: ("because higher concurrency caused failures", [advice.limit_load, advice.lower_size]),
    Bottleneck.FAILURES: ("because most of its jobs fail", [advice.limit_load]),
}
"""The reason and the remedies for each bottleneck."""

_INTRODUCTIONS: Final[dict[str, str]] = {
    Bottleneck.STARTING: "to skip that, ",
    Bottleneck.UNPROVEN: "to skip that, ",
    Bottleneck.SLOWER: "to declare what their service can take, ",
    Bottleneck.NEW_FAILURES: "to declare what their service can take, ",
    Bottleneck.SQLITE: "if it writes little, ",
    Bottleneck.FAILURES: "if another service refuses them, ",
}
"""What precedes the remedies."""

_OTHER_REASONS: Final[dict[tuple[str, str], str]] = {
    (Bottleneck.POOL, DeclaredBy.CELERY): "which fills the pool: raise -c",
    (Bottleneck.DECLARED, DeclaredBy.CELERY): "which is fixed for this queue: start another worker",
    (Bottleneck.DECLARED, DeclaredBy.POSTROOM): "which is fixed for this queue: start another worker",
    # Only the queues of the email app grow.
    (Bottleneck.CEILING, DeclaredBy.POSTROOM): "as EMAIL_QUEUE_CONNECTIONS and EMAIL_QUEUE_RATE allow",
}
"""The reasons that differ for queues without options."""


def describe_bottleneck(reports: Iterable[ConsumerReport]) -> str:
    """Returns a clause about the commonest bottleneck of these consumers, or "" if any of them has a free slot."""
    active_reports = [report for report in reports if not report.stopping]
    if not active_reports or any(report.bottleneck not in _REASONS for report in active_reports):
        return ""
    counts = Counter(report.bottleneck for report in active_reports)
    bottleneck, _ = counts.most_common(1)[0]
    queue = active_reports[0].traits or QueueTraits()
    return explain(bottleneck, queue, slots=sum(report.slots for report in active_reports))


def explain(bottleneck: str, queue: QueueTraits, slots: int) -> str:
    """Returns a clause that says why a queue has only so many slots."""
    reason = _OTHER_REASONS.get((bottleneck, queue.declared_by)) or _reason_with_remedies(bottleneck, queue)
    return f"it runs {pluralize(slots, 'job')} at a time, {reason}"


def explain_excess_memory(queue: QueueTraits, running_jobs: int) -> str:
    """Returns a clause that says what to do about a queue whose jobs exceed the worker's memory."""
    remedies: list[Remedy] = ["give the worker more memory", "set its budget with --memory"]
    if running_jobs > 1:
        remedies.insert(0, advice.lower_size)
    return _list_remedies(remedies, queue)


def _reason_with_remedies(bottleneck: str, queue: QueueTraits) -> str:
    reason, remedies = _REASONS[bottleneck]
    text = _list_remedies(remedies, queue)
    return f"{reason}: {_INTRODUCTIONS.get(bottleneck, '')}{text}" if text else reason


def _list_remedies(remedies: Iterable[Remedy], queue: QueueTraits) -> str:
    all_clauses = [remedy if isinstance(remedy, str) else remedy(queue) for remedy in remedies]
    clauses = [clause for clause in dict.fromkeys(all_clauses) if clause]
    if len(clauses) > 1:
        clauses[-1] = f"or {clauses[-1]}"
    return ", ".join(clauses)
