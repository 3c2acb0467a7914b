"""The workloads. Each draws one queue: how it is declared, and what publishers do with it."""

from collections.abc import Callable
from random import Random
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from postroom import RetryRule

CELERY_PROCESSES = 2
"""Celery's ``worker_concurrency``, which applies to a consumer without a shared pool."""


class PlannedError(Exception):
    """The failure that a job or a step asks for."""


class Workload(Struct, kw_only=True, omit_defaults=True):
    queue: str

    # The options of Queue and assign_queue. Order, limits and uniqueness refer to the key of an event.
    max_attempts: int = 3
    max_crashes: int = 3
    backoff: float | tuple[float, ...] = 0.3
    retry_for: float | None = None
    has_retry_rule: bool = False  # a planned failure has another backoff
    ordered: bool = False
    limit: int | None = None
    rate: int | None = None  # events a second
    limit_by_key: bool = False
    total_limit: int | None = None
    unique: bool = False
    keeps_first: bool = False
    debounce: float | None = None
    fair: bool = False
    priorities: bool = False
    once: bool = False
    keep_results: bool = False
    search_by: bool = False  # the history is searched by the order of an event
    keep_details: bool = False
    concurrency: int | None = 1
    processes: int | None = 1
    prefetch: int | None = None
    recycle_events: int | None = None
    recycle_memory: int | None = None
    timeout: float = 30.0
    dedicated: bool = False
    thread_safe: bool = True
    batch_size: int | None = None  # its worker is a BatchWorker, which says which events are done
    batch_seconds: float = 0.1
    buries_failed_batches: bool = False  # as for a processor of Zulip's with ``retry_failed_batches = False``
    is_async: bool = False
    is_job: bool = False  # it is declared with ``@job``, and published with ``enqueue``
    is_shared: bool = False  # two jobs share its queue

    # The options of a Celery task. Its ``max_retries`` is one less than ``max_attempts``.
    acks_late: bool = False
    reject_on_worker_lost: bool = False
    rate_limit: int | None = None  # starts a second in each consumer

    # Publishers draw from these: the keys, how many events they publish together, and the seconds that one takes.
    keys: int = 1
    together: tuple[int, ...] = (1, 1, 2, 4)
    work: tuple[float, ...] = (0.0, 0.01, 0.05, 0.3)

    # Probabilities. ``bulks``: that a step begins with a ``queue_json_publish_many``. ``timed``: that an event has
    # time limits of its own. ``hanging``: that it has a short one, and never ends by itself. ``crashing``: that it
    # ends its executor. ``holding``: that its first run holds its key or its queue. ``changing``: that a step
    # changes a limit or a pause.
    bulks: float = 0.0
    transactions: float = 0.0
    delayed: float = 0.0
    urgent: float = 0.0
    failing: float = 0.0
    cancelled: float = 0.0
    timed: float = 0.0
    hanging: float = 0.0
    crashing: float = 0.0
    holding: float = 0.0
    changing: float = 0.0

    # Whether the operator retries dead letters with ``postroom search --retry``, or with ``postroom dead requeue``.
    retries_by_search: bool = False
    # Whether its events have customers, and the operator cancels, drops and erases those of one of them.
    removals: bool = False
    # Whether it is published from async code. Only an AsyncSession has transactions there, so the others still block.
    awaited: bool = False

    @property
    def is_task(self) -> bool:
        """Whether its events are calls of a Celery task."""
        return self.queue.startswith("celery.")

    @property
    def has_keys(self) -> bool:
        return self.limit_by_key or self.fair or self.ordered or self.unique

    @property
    def changed_settings(self) -> list[str]:
        """The arguments of ``set_limits`` that a publisher draws from."""
        if not self.limit_by_key:
            return ["paused"]
        return ["paused", "limit", "total_limit"] + ["rate"] * bool(self.rate)

    @property
    def queue_options(self) -> dict[str, Any]:
        """The options of ``Queue``, which ``@job`` takes too."""
        return {
            "max_attempts": self.max_attempts,
            "max_crashes": self.max_crashes,
            "backoff": self.backoff,
            "retry_for": self.retry_for,
            "order_by": "key" if self.ordered else None,
            "limit": self.limit,
            "rate": self.rate and f"{self.rate}/s",
            "limit_by": "key" if self.limit_by_key else None,
            "total_limit": self.total_limit,
            "unique_by": "key" if self.unique else None,
            "fair_by": "key" if self.fair else None,
            "priorities": self.priorities,
            "keep": "first" if self.keeps_first else "latest",
            "debounce": self.debounce,
            "search_by": ("order", "customer") if self.search_by else (),
            "keep_details": self.keep_details,
        }

    @property
    def runs_alone(self) -> bool:
        """Whether it is declared with ``thread_safe=False``, which a task or several threads exclude."""
        return not self.thread_safe and not self.is_task and (self.concurrency or 1) == 1

    @property
    def worker_options(self) -> dict[str, Any]:
        """The options of ``assign_queue``, which ``@job`` takes too, except those of batches."""
        options = {
            "timeout": self.timeout,
            "processes": self.processes,
            "dedicated": self.dedicated,
            "thread_safe": not self.runs_alone,
            "recycle_events": self.recycle_events,
            "recycle_memory": self.recycle_memory,
            "retry_rules": {PlannedError: RetryRule(backoff=1.0)} if self.has_retry_rule else {},
        }
        if self.batch_size:
            return options | {"batch_size": self.batch_size, "batch_seconds": self.batch_seconds}
        return options | {
            "concurrency": self.concurrency,
            "prefetch": self.prefetch,
            "once": self.once,
            "keep_results": 3600 if self.keep_results else None,
        }

    @property
    def declared(self) -> int | None:
        """How many events the declaration lets one consumer run at a time, or None if it has no size."""
        if self.concurrency is None and self.processes is None:
            return None
        return (self.concurrency or 1) * (self.processes or 1)


def plain(chance: Random) -> Workload:
    workload = _any(chance, "plain")
    workload.delayed = chance.choice((0, 0.3))
    workload.urgent = chance.choice((0, 0.3))
    return workload


def slow(chance: Random) -> Workload:
    """Long jobs, so that every fault finds some of them running."""
    workload = _any(chance, "slow", concurrencies=(8, 12, 16))
    workload.once = False  # on SQLite it would lock the database all the time
    workload.together, workload.work = (1,), (0.3, 1.0, 2.5)
    return workload


def once(chance: Random) -> Workload:
    workload = _any(chance, "once")
    workload.once = True
    workload.delayed = chance.choice((0, 0.3))
    workload.work = (0.0, 0.01, 0.05)
    return workload


def ordered(chance: Random) -> Workload:
    workload = _any(chance, "ordered")
    workload.ordered = True
    workload.keys = chance.choice((2, 6))
    return _with_some_long_jobs(workload)


def limited(chance: Random) -> Workload:
    workload = _any(chance, "limited", concurrencies=(3, 4, 8))
    workload.limit, workload.limit_by_key = chance.choice((1, 2)), chance.random() < 0.5
    workload.keys = 3
    workload.together = (1, 1, 2)
    workload.urgent = chance.choice((0, 0.3))
    return _with_some_long_jobs(workload)


def unique(chance: Random) -> Workload:
    workload = _any(chance, "unique")
    workload.unique, workload.keys = True, 3
    workload.once = workload.keep_results = False
    workload.cancelled = 0.0
    return workload


def backlog(chance: Random) -> Workload:
    """Short jobs that come in bursts, so that consumers are full while urgent events arrive."""
    slots = chance.choice((2, 4))
    return Workload(
        queue="backlog",
        max_attempts=chance.choice((1, 1, 3)),
        concurrency=slots,
        prefetch=slots,
        together=(4, 8, 16),
        work=(0.0, 0.005, 0.01),
        bulks=0.25,
        transactions=chance.choice((0, 0, 0.3)),
        urgent=0.8,
    )


def batches(chance: Random) -> Workload:
    """A batch worker that works in a loop. Many of its batches fail halfway."""
    return Workload(
        queue="batches",
        max_attempts=chance.choice((1, 3)),
        batch_size=chance.choice((4, 16)),
        processes=chance.choice((1, 1, 2)),
        together=(2, 4, 8),
        work=(0.0, 0.01, 0.05),
        transactions=chance.choice((0, 0.5)),
        failing=chance.choice((0, 0.15, 0.15)),
    )


def tasks(chance: Random) -> list[Workload]:
    """Two Celery tasks that differ only in ``acks_late``. Some of their options are settings of the application."""
    early = Workload(
        queue="celery.early",
        max_attempts=chance.choice((1, 3, 3)),
        concurrency=None,
        processes=None,
        recycle_events=chance.choice((None, None, 20)),
        together=(1, 1, 2),
        work=(0.0, 0.01, 0.3, 1.0),  # some are sent ahead, and faults find others running
        transactions=chance.choice((0, 0.5, 1)),
        delayed=chance.choice((0, 0.3)),
        urgent=chance.choice((0, 0.3)),
        failing=chance.choice((0, 0.15)),
        timed=chance.choice((0, 0.3)),
        hanging=chance.choice((0, 0, 0.04)),
    )
    vary_operation(early, chance)
    return [early, replace(early, queue="celery.late", acks_late=True, reject_on_worker_lost=chance.random() < 0.5)]


def vary_execution(workload: Workload, chance: Random, all_fork: bool) -> None:
    """Draws how the workload's events are run. Without forks, each new executor imports Django again."""
    is_backlog = workload.queue == "backlog"
    if workload.queue != "slow" and chance.random() < 0.3:  # one thread would take minutes for the slow jobs
        workload.concurrency = workload.processes = None
    if chance.random() < 0.3:
        workload.recycle_events = chance.choice((1, 3, 10) if all_fork else (10, 20)) * (30 if is_backlog else 1)
    workload.timed = chance.choice((0, 0.3))
    if not workload.once and not is_backlog:  # on SQLite, once=True would lock the database all the time
        workload.hanging = chance.choice((0, 0, 0.04))


def vary_operation(workload: Workload, chance: Random) -> None:
    """Draws what the history keeps of the workload's events, and how the operator retries them."""
    workload.search_by = chance.random() < 0.5
    workload.keep_details = chance.random() < 0.3
    workload.retries_by_search = chance.random() < 0.6


def vary_keys(workload: Workload, chance: Random) -> None:
    """Draws the options that need a broker with lines."""
    if workload.batch_size or workload.bulks or chance.random() < 0.5:
        return
    if workload.unique:
        workload.keeps_first = chance.random() < 0.4
        workload.debounce = chance.choice((None, 0.2))
        workload.delayed = chance.choice((0, 0.3))
    if (workload.ordered or workload.unique) and chance.random() < 0.4:
        workload.limit, workload.limit_by_key = chance.choice((1, 2)), True
    workload.fair = not workload.limit_by_key and chance.random() < 0.6
    workload.priorities = not workload.ordered and chance.random() < 0.5
    workload.keys = max(workload.keys, 3 * workload.fair)


def vary_limits(workload: Workload, chance: Random, has_lines: bool) -> None:
    """Draws holds, and for a broker with lines a total and changes at run time."""
    if workload.batch_size or workload.bulks:
        return
    workload.holding = chance.choice((0, 0.2, 0.2))
    if has_lines and workload.limit_by_key:
        workload.total_limit = chance.choice((None, 2, 3))
    if has_lines and workload.has_keys:
        workload.changing = chance.choice((0, 0.4))
    if workload.fair and not workload.limit and not workload.unique:
        workload.total_limit = chance.choice((None, 3))


def crowd_slots(workload: Workload) -> None:
    """Lets more of a limited workload's quick events start than there are slots, so that they are sent ahead to the
    executors, while their keys are paused and their limits change."""
    workload.limit_by_key = True
    workload.fair = False
    workload.total_limit = workload.prefetch = None
    workload.keys = 8
    workload.concurrency = 2
    workload.together = (2, 4, 8)
    workload.work = (0.005, 0.01, 0.02) * 10 + (1.5,)
    workload.changing = 0.4


def add_removals(workload: Workload) -> None:
    """Lets the operator remove events, and sees to it that some of them wait or are dead letters."""
    if workload.unique:  # a bystander would vanish with the event that has replaced it
        return
    workload.removals = True
    workload.failing = 0.3
    workload.delayed = 0.0 if workload.ordered else 0.3


def _any(chance: Random, queue: str, concurrencies: tuple[int, ...] = (1, 2, 4)) -> Workload:
    """Draws what every kind of queue can have."""
    concurrency = chance.choice(concurrencies)
    return Workload(
        queue=queue,
        max_attempts=chance.choice((1, 3, 3)),
        once=chance.random() < 0.2,
        keep_results=chance.random() < 0.4,
        concurrency=concurrency,
        processes=chance.choice((1, 1, 1, 1, 2)),
        prefetch=chance.choice((None, None, concurrency, 20)),
        transactions=chance.choice((0, 0.5, 1)),
        failing=chance.choice((0, 0.15)),
        cancelled=chance.choice((0, 0.15)),
    )


def _with_some_long_jobs(workload: Workload) -> Workload:
    """Some jobs still run when their consumer has lost its connection, and another one could take over."""
    if not workload.once:
        workload.work = (*workload.work * 12, 6.0)
    return workload


WORKLOADS: tuple[Callable[[Random], Workload], ...] = (plain, slow, once, ordered, limited, unique, backlog)
