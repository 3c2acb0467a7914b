"""Caches the state of all queues for this process, so that many viewers load the broker no more than one does."""

import logging
import threading
import time
from collections.abc import Iterator
from typing import Final

from django.db import connections
from msgspec import Struct

from postroom.brokers.base import Broker
from postroom.consumer.metrics_records import Outcomes
from postroom.errors import PostroomError
from postroom.operate import run_checks
from postroom.operate.background import Refreshed
from postroom.operate.history import History
from postroom.operate.import_application import what_and_where
from postroom.operate.listing import Listing, listing, with_flows
from postroom.operate.run_checks import Status
from postroom.policy.checks import CheckState, Level, slower
from postroom.relay.sources import sources
from postroom.runtime import runtime

from .dead_letters import DeadLetters

log = logging.getLogger("postroom")

REFRESH_INTERVAL: Final = 2.0
"""The minimum of seconds between two reads of the broker's state."""
REMOTE_REFRESH_INTERVAL: Final = 10.0
"""The same for RabbitMQ, where each read costs requests."""
PAGE_TIMEOUT: Final = 0.2
"""Seconds that a page waits for a new snapshot before it shows the previous one."""


RECENT: Final = 3
"""The number of recent minutes whose events are checked for being slower than usual."""


class Snapshot(Struct, frozen=True):
    """The state of all queues. ``away``: why the broker is unavailable; then ``listing`` is empty. ``problems``:
    sorted by severity, then by the number of waiting events. ``at``: the local time of day."""

    away: str
    listing: Listing
    problems: list[Status]
    at: str


class Watch:
    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.history = History(broker)
        self._every = REFRESH_INTERVAL if broker.sees_inside else REMOTE_REFRESH_INTERVAL
        self.snapshot = Refreshed(self._read, self._every, PAGE_TIMEOUT)
        """The state of all queues, a few seconds old at most if the broker answers in time."""
        self.dead = DeadLetters(broker)
        self._workers: Status | None = _load_workers()

    def forget(self, queue: str) -> None:
        """Invalidates the cache after a change to this queue."""
        self.snapshot.forget()
        self.dead.forget(queue)

    def _read(self) -> Snapshot:
        problems = [] if self._workers is None else [self._workers]
        away, listed = "", Listing([], None)
        try:
            listed = with_flows(self.broker, listing(self.broker, [], [], age=self._every))
            problems += run_checks.problems(listed, run_checks.declared_bounds)
            problems += self._slow([state.queue for state in listed.queues])
        except PostroomError as error:
            away = str(error)
            problems.append(
                Status(Level.CRITICAL, CheckState.NO_BROKER, run_checks.all_of([]), away, "postroom doctor")
            )
        finally:
            connections.close_all()  # this thread's, which may have counted flows
        if sources():
            problems += [status for status in run_checks.outbox([], run_checks.LATE).statuses if status.level]
        waiting = {state.queue: state.figures.ready for state in listed.queues if state.figures}
        problems.sort(key=lambda status: -waiting.get(status.queue, 0))
        return Snapshot(away, listed, run_checks.worst_first(problems), time.strftime("%H:%M:%S"))

    def _slow(self, queues: list[str]) -> Iterator[Status]:
        """Yields a warning for each queue whose events take much longer than usual, as with a slow database."""
        for queue in queues:
            recent = _time_of(self.history.last_hour(queue)[-RECENT:])
            if recent[0] and (times := slower(recent, _time_of(self.history.last_day(queue)[:-1]))):
                what = f"its events take {recent[1] / recent[0]:.1f} s each, {times:.0f} times as long as usual"
                yield Status(Level.WARNING, CheckState.SLOW, queue, what, f"postroom running {queue}")


def _time_of(steps: list[Outcomes]) -> tuple[int, float]:
    """Returns how many events were consumed, and how many seconds they took together."""
    return sum(step.consumed for step in steps), sum(step.seconds for step in steps)


_watch: Watch | None = None
_lock = threading.Lock()


def watch() -> Watch:
    """Returns this process's ``Watch``, which the first call starts."""
    global _watch
    broker = runtime.broker()
    with _lock:
        if _watch is None or _watch.broker is not broker:
            if _watch is not None:
                _watch.history.close()
            _watch = Watch(broker)
        return _watch


def _load_workers() -> Status | None:
    """Imports the workers, which declare when a queue is too slow. Returns a problem if that fails, because then no
    consumer can start either."""
    try:
        runtime.current().registry.import_workers()
    except Exception as error:
        log.exception("the workers cannot be imported")
        what = f"they cannot be imported, so no consumer can start: {what_and_where(error)}"
        return Status(Level.CRITICAL, CheckState.CANNOT_CHECK, "workers", what, "postroom doctor")
    return None
