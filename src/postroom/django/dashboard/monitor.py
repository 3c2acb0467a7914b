"""Caches the state of all queues for this process, so that many viewers load the broker no more than one does."""

import logging
import threading
import time
from collections import defaultdict
from typing import Final

from django.db import connections
from msgspec import Struct

from postroom import extend
from postroom.base.exception_text import describe_import_error
from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem, broker_problem, with_cause
from postroom.errors import PostroomError
from postroom.extend import Broker
from postroom.operate.health.costs import CostReader, QueueCost
from postroom.operate.health.delayed import DelayedCounter
from postroom.operate.health.listing import REPORT_TIMEOUT, QueueListing, list_queues
from postroom.operate.health.metrics import MetricsReader
from postroom.operate.health.periods import PERIODS, Period
from postroom.operate.health.problems import ProblemFinder, combine_by_cause
from postroom.operate.health.queue_summary import QueueSummary, summarize_queues
from postroom.operate.pauses import describe_pause_of_all
from postroom.operate.queue_names import known_queues, with_flow_queues

from .background import BackgroundCache
from .dead_letter_cache import DeadLetterCache

log = logging.getLogger("postroom")

REFRESH_INTERVAL: Final = 2.0
"""The minimum of seconds between two reads of the broker's state."""
REMOTE_REFRESH_INTERVAL: Final = 10.0
"""The same for RabbitMQ, where each read costs requests."""
PAGE_TIMEOUT: Final = 0.2
"""Seconds that a page waits for a new snapshot before it shows the previous one."""
COST_REFRESH_INTERVAL: Final = 10.0
COST_TIMEOUT: Final = 1.0
"""Seconds that a page waits for the costs of a period before it shows them as unknown."""
PAUSE_TIMEOUT: Final = 1.0
"""Seconds that a page waits to learn whether all queues are paused."""


class Snapshot(Struct, frozen=True, kw_only=True):
    """The state of all queues at one moment.

    Attributes:
        broker_error: Why the broker is unavailable, or an empty string. With an error, no queue is listed.
        listing: The figures and the consumers' reports of each queue.
        summaries: The numbers that are shown for each queue.
        problems: One problem for each cause, the worst first.
        problems_by_queue: The same problems, but separately for each queue that they affect.
        not_checked: What the search for problems could not cover, if it has found none.
        error_examples: For each queue, a full example of each error that its problems name.
        attempts: How many attempts each queue had in the last hour.
        time_of_day: The local time at which the snapshot was taken.
    """

    broker_error: str
    listing: QueueListing
    summaries: dict[str, QueueSummary]
    problems: list[Problem]
    problems_by_queue: list[Problem]
    not_checked: str
    error_examples: dict[str, dict[str, str]]
    attempts: dict[str, int]
    time_of_day: str

    def require_broker(self) -> None:
        """Raises PostroomError if the broker was unavailable."""
        if self.broker_error:
            raise PostroomError(self.broker_error)


class RespondingConsumers(Struct, frozen=True):
    """The names of all consumers that have answered. ``asked_at`` is a Unix time, or 0 if they cannot be asked."""

    consumers: set[str]
    asked_at: float


class BrokerMonitor:
    """Holds what the pages of this process have read from a broker. Its snapshots also report the
    ``import_problem``, which says why the application's jobs cannot be imported.

    Attributes:
        broker: The broker that is read.
        metrics: The metrics that its consumers have published.
        snapshot: The state of all queues, which is a few seconds old at most if the broker answers in time.
        answers: The consumers that are alive, including those that are stopping or serve only paused queues.
        dead_letters: The dead letters, grouped by their errors.
        pause_of_all: Sentences about the pause of all queues, or an empty string.
    """

    def __init__(self, broker: Broker, import_problem: Problem | None) -> None:
        self.broker = broker
        self.metrics = MetricsReader(broker)
        self._refresh_interval = REFRESH_INTERVAL if broker.polls_cheaply else REMOTE_REFRESH_INTERVAL
        self.snapshot = BackgroundCache(self._read, self._refresh_interval, PAGE_TIMEOUT)
        self.answers = BackgroundCache(self._ask_everyone, self._refresh_interval, PAGE_TIMEOUT)
        self.dead_letters = DeadLetterCache(broker)
        self.pause_of_all = BackgroundCache(lambda: describe_pause_of_all(broker), REFRESH_INTERVAL, PAGE_TIMEOUT)
        self._costs = {
            period: BackgroundCache(CostReader(broker, period).read, COST_REFRESH_INTERVAL, PAGE_TIMEOUT)
            for period in PERIODS.values()
        }
        self._import_problem = import_problem
        self._finder = ProblemFinder(broker)
        self._delayed_counter = DelayedCounter(broker)
        self._finder_lock = threading.Lock()
        self._unlisted_queues: set[str] = set()

    def get_snapshot_with(self, queue: str | None) -> Snapshot:
        """Returns a snapshot that has this queue if it exists. Raises BrokerError.

        RabbitMQ cannot list its queues, so a queue that is no longer declared is found only by its name. Later
        snapshots include such a queue until it is deleted.
        """
        snapshot = self.snapshot.get()
        if not queue or snapshot.broker_error or self.broker.lists_queues:
            return snapshot
        if queue in snapshot.summaries or not self.broker.has_queue(queue):
            return snapshot
        self._unlisted_queues.update(with_flow_queues(self.broker, queue))
        self.snapshot.forget()
        return self.snapshot.get()

    def get_costs(self, period: Period) -> defaultdict[str, QueueCost] | None:
        """Returns what each queue has cost in the period, or None while that is not read."""
        try:
            return self._costs[period].get(COST_TIMEOUT)
        except TimeoutError, PostroomError:  # The charts say why the metrics cannot be read.
            return None

    def get_pause_of_all(self) -> str:
        """Returns ``pause_of_all``, or an empty string if the broker does not answer, which the pages say anyway."""
        try:
            return self.pause_of_all.get(PAUSE_TIMEOUT)
        except TimeoutError, PostroomError:
            return ""

    def forget(self, queue: str) -> None:
        """Invalidates the cache after a change to this queue."""
        self.snapshot.forget()
        self.dead_letters.forget(queue)

    def _ask_everyone(self) -> RespondingConsumers:
        asked_at = time.time()
        queues: set[str] = set()
        for sighting in self.metrics.sightings():
            queues.update(sighting.queues)
        try:
            queues.update(known_queues(self.broker))
            reports = self.broker.reports(dict.fromkeys(queues, 0), REPORT_TIMEOUT, everyone=True)
        except PostroomError:
            return RespondingConsumers(set(), 0.0)
        return RespondingConsumers({report.consumer for report in reports}, asked_at)

    def _read(self) -> Snapshot:
        broker_error = ""
        listing = QueueListing([], None)
        try:
            listing = list_queues(
                self.broker, [], [], age=self._refresh_interval, flows=True, unlisted=self._unlisted_queues.copy()
            )
            self._unlisted_queues -= {state.queue for state in listing.queues if not (state.figures or state.error)}
        except PostroomError as error:
            broker_error = str(error)
        try:
            with self._finder_lock:  # after ``forget``, two reads may overlap
                problems = self._finder.find_by_queue(None if broker_error else listing)
                error_examples = self._finder.error_examples(listing)
                delayed_counts = self._delayed_counter.count(listing.queues)
        finally:
            connections.close_all()  # This thread may have opened one to count flows.
        setup_problems = []
        if self._import_problem is not None:
            setup_problems.append(self._import_problem)
        if broker_error and not any(problem.state is CheckState.NO_BROKER for problem in problems):
            setup_problems.append(broker_problem(broker_error))
        return Snapshot(
            broker_error=broker_error,
            listing=listing,
            problems=[*setup_problems, *combine_by_cause(problems)],
            attempts=self.metrics.attempts_of_hour(),
            time_of_day=time.strftime("%H:%M:%S %Z"),
            not_checked="" if setup_problems or problems else self._finder.not_checked(),
            summaries=summarize_queues(listing.queues, delayed_counts),
            problems_by_queue=[*setup_problems, *problems],
            error_examples=error_examples,
        )


_monitor: BrokerMonitor | None = None
_lock = threading.Lock()


def get_monitor() -> BrokerMonitor:
    """Returns the ``BrokerMonitor`` that all requests of this process share. The first call imports the application's
    jobs and starts the monitor, and so does the first call after the broker has changed."""
    global _monitor
    broker = extend.broker()
    with _lock:
        if _monitor is None or _monitor.broker is not broker:
            if _monitor is not None:
                _monitor.metrics.close()
            import_problem = _import_handlers()
            _monitor = BrokerMonitor(broker, import_problem)
        return _monitor


def _import_handlers() -> Problem | None:
    """Imports the handlers, which declare when a queue is too slow. Returns a problem if that fails, because then no
    consumer can start either."""
    try:
        extend.current().registry.import_handlers()
    except Exception as error:
        log.exception("the jobs cannot be imported, so no worker can start. Fix the error below")
        description = with_cause(
            "No worker can start. The jobs' code cannot be imported.", describe_import_error(error)
        )
        return Problem(Level.CRITICAL, CheckState.CANNOT_CHECK, "workers", description, "postroom doctor")
    return None
