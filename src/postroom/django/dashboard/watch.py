"""Caches the state of all queues for this process, so that many viewers load the broker no more than one does."""

import logging
import threading
import time
from typing import Final

from django.db import connections
from msgspec import Struct

from postroom import extend
from postroom.base.exception_text import describe_import_error
from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem
from postroom.errors import PostroomError
from postroom.extend import Broker
from postroom.operate.health.delayed import DelayedCounter
from postroom.operate.health.listing import REPORT_TIMEOUT, QueueListing, list_queues
from postroom.operate.health.metrics import MetricsReader
from postroom.operate.health.problems import ProblemFinder, combine_by_cause
from postroom.operate.health.queue_summary import QueueSummary, summarize_queues
from postroom.operate.queue_names import known_queues, with_flow_queues

from .background import Refreshed
from .dead_letters import DeadLetterCache

log = logging.getLogger("postroom")

REFRESH_INTERVAL: Final = 2.0
"""The minimum of seconds between two reads of the broker's state."""
REMOTE_REFRESH_INTERVAL: Final = 10.0
"""The same for RabbitMQ, where each read costs requests."""
PAGE_TIMEOUT: Final = 0.2
"""Seconds that a page waits for a new snapshot before it shows the previous one."""


class Snapshot(Struct, frozen=True):
    """The state of all queues. ``away``: why the broker is unavailable; then ``listing`` is empty. ``problems``:
    one for each cause, the worst first. ``problems_by_queue``: the same, with those of each queue apart.
    ``attempts``: how many each queue had in the last hour. ``at``: the local time of day.
    ``not_checked``: what the problems cannot cover."""

    away: str
    listing: QueueListing
    problems: list[Problem]
    attempts: dict[str, int]
    at: str
    not_checked: str = ""
    summaries: dict[str, QueueSummary] = {}
    problems_by_queue: list[Problem] = []
    error_examples: dict[str, dict[str, str]] = {}
    """See ``ProblemFinder.error_examples``."""


class RespondingConsumers(Struct, frozen=True):
    """The names of all consumers that have answered. ``asked_at`` is a Unix time, or 0 if they cannot be asked."""

    consumers: set[str]
    asked_at: float


class BrokerMonitor:
    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.history = MetricsReader(broker)
        self._every = REFRESH_INTERVAL if broker.polls_cheaply else REMOTE_REFRESH_INTERVAL
        self.snapshot = Refreshed(self._read, self._every, PAGE_TIMEOUT)
        """The state of all queues, a few seconds old at most if the broker answers in time."""
        self.answers = Refreshed(self._ask_everyone, self._every, PAGE_TIMEOUT)
        self.dead = DeadLetterCache(broker)
        self._workers: Problem | None = _load_handlers()
        self._finder = ProblemFinder(broker)
        self._delayed = DelayedCounter(broker)
        self._finding = threading.Lock()
        self._unlisted: set[str] = set()

    def snapshot_with(self, queue: str | None) -> Snapshot:
        """Returns a snapshot that has this queue if it exists. RabbitMQ finds that of a former job only by its name,
        so it is watched from now on, until it is deleted. Raises BrokerError."""
        snapshot = self.snapshot.get()
        if not queue or snapshot.away or self.broker.lists_queues:
            return snapshot
        if any(state.queue == queue for state in snapshot.listing.queues) or not self.broker.has_queue(queue):
            return snapshot
        self._unlisted.update(with_flow_queues(self.broker, queue))
        self.snapshot.forget()
        return self.snapshot.get()

    def forget(self, queue: str) -> None:
        """Invalidates the cache after a change to this queue."""
        self.snapshot.forget()
        self.dead.forget(queue)

    def _ask_everyone(self) -> RespondingConsumers:
        asked_at = time.time()
        queues = {queue for seen in self.history.sightings() for queue in seen.queues}
        try:
            queues.update(known_queues(self.broker))
            reports = self.broker.reports(dict.fromkeys(queues, 0), REPORT_TIMEOUT, everyone=True)
        except PostroomError:
            return RespondingConsumers(set(), 0.0)
        return RespondingConsumers({report.consumer for report in reports}, asked_at)

    def _read(self) -> Snapshot:
        away, listed = "", QueueListing([], None)
        try:
            listed = list_queues(self.broker, [], [], age=self._every, flows=True, unlisted=self._unlisted.copy())
            self._unlisted -= {state.queue for state in listed.queues if not (state.figures or state.error)}
        except PostroomError as error:
            away = str(error)
        try:
            with self._finding:  # after ``forget``, two reads may overlap
                problems = self._finder.find_by_queue(None if away else listed)
                error_examples = self._finder.error_examples(listed)
                delayed = self._delayed.count(listed.queues)
        finally:
            connections.close_all()  # this thread's, which may have counted flows
        first = [] if self._workers is None else [self._workers]
        if away and not any(problem.state is CheckState.NO_BROKER for problem in problems):
            first.append(Problem(Level.CRITICAL, CheckState.NO_BROKER, "broker", away, "postroom doctor"))
        return Snapshot(
            away,
            listed,
            problems=[*first, *combine_by_cause(problems)],
            attempts=self.history.attempts_of_hour(),
            at=time.strftime("%H:%M:%S %Z"),
            not_checked="" if first or problems else self._finder.not_checked(),
            summaries=summarize_queues(listed.queues, delayed),
            problems_by_queue=[*first, *problems],
            error_examples=error_examples,
        )


_watch: BrokerMonitor | None = None
_lock = threading.Lock()


def watch() -> BrokerMonitor:
    """Returns this process's ``BrokerMonitor``, which it starts on the first call and replaces if the broker has
    changed."""
    global _watch
    broker = extend.broker()
    with _lock:
        if _watch is None or _watch.broker is not broker:
            if _watch is not None:
                _watch.history.close()
            _watch = BrokerMonitor(broker)
        return _watch


def _load_handlers() -> Problem | None:
    """Imports the handlers, which declare when a queue is too slow. Returns a problem if that fails, because then no
    consumer can start either."""
    try:
        extend.current().registry.import_handlers()
    except Exception as error:
        log.exception("the jobs cannot be imported")
        what = f"their code cannot be imported, so no worker can start: {describe_import_error(error)}"
        return Problem(Level.CRITICAL, CheckState.CANNOT_CHECK, "workers", what, "postroom doctor")
    return None
