"""Sends the outcomes of events to the consumer."""

import logging
import math
import resource
import threading
import time
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from queue import SimpleQueue
from typing import Final

from postroom.base import exception_text
from postroom.base.databases import sqlite_locks
from postroom.base.policy import prefetch
from postroom.base.settings import DetailLevel
from postroom.base.system.process_usage import peak_resident
from postroom.base.wire.steps import StepReport
from postroom.core.runtime import statements, stop_signal
from postroom.core.runtime.attempt import Attempt, running

from . import kept_log, last_writes
from .failure import Recalled
from .memory_release import drop_tracebacks
from .protocol import Done, GaveBack, Item, Logged, Up, UsedDatabase
from .runner import QueueRunner
from .scoreboard import CUT_OFF, FINISHED, STORING, Scoreboard

log = logging.getLogger("postroom")

MAX_BUFFERED: Final = 100
"""The most events that are reported in one message."""
SLOW_EVENT: Final = 0.005
"""Seconds of run time from which an event is reported with its own time."""
MAX_BUFFERED_SECONDS: Final = prefetch.AHEAD_SECONDS / 2
"""Seconds of run time after which the buffered outcomes are sent, so that more events arrive in time."""
FLUSH_INTERVAL: Final = 0.05
"""Seconds for which an outcome stays buffered, if the next event is slow."""


class OutcomeReport:
    """Sends the outcomes of ``runner`` to the consumer. Successes are batched, and failures and replies are sent at
    once. Any of the queue's threads may use it.

    ``waiting`` receives an item when outcomes are buffered, and its reader must call ``flush_if_due`` soon.
    With ``measures_memory``, messages include the peak memory of this process. ``errors`` collects the exceptions by
    their event's place, because an outcome contains only their text.
    """

    def __init__(
        self,
        runner: QueueRunner,
        scoreboard: Scoreboard,
        send: Callable[..., None],
        waiting: SimpleQueue[None] | None = None,
        measures_memory: bool = False,
        errors: dict[int, BaseException] | None = None,
    ) -> None:
        self.waiting = SimpleQueue() if waiting is None else waiting
        self.measures_memory = measures_memory
        self.errors = errors
        self.slots = 1
        """How many events of the queue may run at a time in this process."""
        self.is_over_memory = False
        """Whether this process must start no further event of the queue, because of its ``recycle_memory``."""
        self._memory_limit = runner.options.recycle_memory if runner.policy.stops_at_memory_limit else None
        self._peak = 0
        self.runner = runner
        self.scoreboard = scoreboard
        self._send_now = send
        self._send = send
        self._attempts_with_lines: dict[Attempt, float] = {}  # when their lines are due, in monotonic seconds
        self._sending_lines = threading.Lock()
        self._jobs_without_log = {name for name, rule in runner.detail_rules.items() if not rule.may_keep_all}
        self._keeps_success_logs = any(rule.level is DetailLevel.ALL for rule in runner.detail_rules.values())
        if len(self._jobs_without_log) < len(runner.detail_rules):
            kept_log.listen(runner.name, self._note_line)
            self._send = self._send_after_lines
        self._watches_database = runner.has_database  # It stops once the handler has used the database.
        self._records_starts = runner.policy.records_starts
        self._lock = threading.Lock()
        # The buffer is ``_unsent``, followed by an open group of quick successes that will become one outcome.
        self._unsent: list[Done] = []
        self._group_places: list[int] = []
        self._group_seconds = 0.0
        self._buffered_seconds = 0.0
        self._due = math.inf
        """When the buffer must be sent, in monotonic seconds."""

    def settle(
        self, item: Item, error: BaseException | None, reply: bytes | None, started: float, idle: bool
    ) -> None:
        """Reports the outcome of one event: its ``error``, its ``reply``, or plain success, which may be buffered
        unless ``idle``. ``started`` is a monotonic time."""
        if error is not None:
            self.fail([item], error, started)
            return
        seconds = time.monotonic() - started
        place = item.place
        if self._memory_limit and self._memory() >= self._memory_limit:
            self.is_over_memory = True
            idle = True
        if self._watches_database and _has_used_database(error=None):
            self.used_database()
        attempt = running.get()
        steps = None
        last_write = None
        if attempt is not None and attempt.messages[0] is item:
            steps = attempt.steps
            last_write = attempt.last_write
        has_caught_errors = steps is not None and steps.caught
        if self._attempts_with_lines and attempt is not None and not (self._keeps_success_logs or has_caught_errors):
            self._attempts_with_lines.pop(attempt, None)
        if last_write is not None:
            self.scoreboard.states[place] = STORING
            settle = partial(self._settle_stored, item, started, seconds, steps, copy_context())
            last_writes.store_soon(last_writes.PendingWrite(last_write, settle, self._flush_now, idle))
        elif reply is not None or has_caught_errors:
            with self._lock:
                self._flush()
                self._send(self._outcome([place], seconds, reply, steps))
        else:
            self.scoreboard.states[place] = FINISHED
            self.done([place], seconds, idle=idle, steps=steps)

    def _settle_stored(
        self,
        item: Item,
        started: float,
        seconds: float,
        steps: StepReport | None,
        context: Context,
        error: Exception | None,
    ) -> None:
        if error is None:
            self.scoreboard.states[item.place] = FINISHED
            self.done([item.place], seconds, idle=False, steps=steps)
        else:
            context.run(self.fail, [item], error, started)

    def fail(self, items: list[Item], error: BaseException, started: float) -> None:
        """Reports ``error`` as the outcome of each of these events, which share the run time since ``started``. An
        event that was recalled, cut off or hit by a stop signal is given back instead."""
        seconds = (time.monotonic() - started) / len(items)
        is_recalled = isinstance(error, Recalled)
        if self._memory_limit and not is_recalled and self._memory() >= self._memory_limit:
            self.is_over_memory = True
        if self._watches_database and _has_used_database(error):
            self.used_database()
        started_at = time.time() - (time.monotonic() - started)
        is_stopped = not is_recalled and stop_signal.has_caused(error, started_at, self.runner.is_stopping)
        failures = []
        for item in items:
            if is_stopped:
                text = "job %s of %s runs again, and no attempt is counted, because the worker was stopped: %s"
                log.warning(text, item.id, self.runner.name, exception_text.sentence(error))
            if is_recalled or is_stopped or self.scoreboard.recalled[item.place] == CUT_OFF:
                self._send(GaveBack([item.place]))
                continue
            failed = self.runner.failed(item, error, seconds)
            failed.memory = self._memory()
            failures.append(failed)
            if self.errors is not None:
                self.errors[item.place] = error
        if not failures:
            return
        if self.errors is None:
            drop_tracebacks(error)
        with self._lock:
            self._flush()
            self._send(*failures)

    def used_database(self) -> None:
        """Tells the consumer, once, that the handler uses the application's database."""
        if self._watches_database:
            self._watches_database = False
            self._send(UsedDatabase(self.runner.name))

    def done(self, places: list[int], seconds: float, idle: bool, steps: StepReport | None = None) -> None:
        """Buffers successes that are already marked on the scoreboard, and sends the buffer if it is full or no other
        event waits (``idle``). The broker acknowledges several events at the cost of one."""
        with self._lock:
            if seconds >= SLOW_EVENT or steps is not None:
                # It gets an outcome of its own, so that the log can say how long it took.
                self._close_group()
                self._unsent.append(self._outcome(places, seconds, None, steps))
            else:
                self._group_places += places
                self._group_seconds += seconds
            self._buffered_seconds += seconds
            # If starts are recorded, a success that the broker does not know of becomes a crash when the consumer is
            # killed. Otherwise the limit is for each slot, as is the work that the consumer sends ahead.
            share = prefetch.RECORDED_SHARE if self._records_starts else self.slots
            if (
                idle
                or self._buffered_seconds >= MAX_BUFFERED_SECONDS * share
                or len(self._group_places) + len(self._unsent) >= MAX_BUFFERED
            ):
                self._flush()
            elif self._due == math.inf:
                self._due = time.monotonic() + FLUSH_INTERVAL
                if self.waiting.empty():
                    self.waiting.put(None)

    def flush(self) -> None:
        """Sends the outcomes of all events that have ended, and waits for their last writes."""
        last_writes.wait_until_stored()
        self._flush_now()

    def _flush_now(self) -> None:
        self.flush_if_due(math.inf)

    def flush_if_due(self, now: float) -> float:
        """Sends the log lines and the outcomes that have been buffered for ``FLUSH_INTERVAL``. Returns when the
        remaining ones are due, or infinity. A busy handler sends them before that, and each further message would
        cost the consumer a round trip to the broker."""
        with self._lock:
            if self._due <= now:
                self._flush()
            due = self._due
        if self._attempts_with_lines:
            lines_due = min(self._attempts_with_lines.copy().values(), default=math.inf)
            if lines_due > now:
                return min(due, lines_due)
            self._send_after_lines()
        return due

    def _note_line(self, attempt: Attempt) -> None:
        """Has the attempt's log lines sent soon. It takes no lock, because a time limit may raise here."""
        if attempt in self._attempts_with_lines:
            return
        if self._jobs_without_log and attempt.event_name in self._jobs_without_log:
            return
        self._attempts_with_lines[attempt] = time.monotonic() + FLUSH_INTERVAL
        if self.waiting.empty():
            self.waiting.put(None)

    def _send_after_lines(self, *messages: Up) -> None:
        with self._sending_lines:
            lines = []
            for attempt in self._attempts_with_lines.copy():
                self._attempts_with_lines.pop(attempt, None)
                lines.append(kept_log.take_lines(attempt))
            if lines:
                self._send_now(Logged(self.runner.name, lines), *messages)
            else:
                self._send_now(*messages)

    def _flush(self) -> None:
        self._close_group()
        self._due = math.inf
        if self._unsent:
            unsent = self._unsent
            self._unsent = []
            self._buffered_seconds = 0.0
            self._send(*unsent)

    def _close_group(self) -> None:
        if self._group_places:
            self._unsent.append(self._outcome(self._group_places, self._group_seconds))
            self._group_places = []
            self._group_seconds = 0.0

    def _outcome(
        self, places: list[int], seconds: float, reply: bytes | None = None, steps: StepReport | None = None
    ) -> Done:
        return Done(self.runner.name, places, seconds, self._memory(), reply, steps)

    def _memory(self) -> int:
        if self.measures_memory:
            self._peak = max(peak(), self._peak)  # The kernel's figure is approximate, and may fall slightly.
        return self._peak


def _has_used_database(error: BaseException | None) -> bool:
    """Returns whether the event that has just ended used a server's connection, or competed for SQLite's lock."""
    scope = statements.scope.get()
    if scope is not None and scope.has_used_database:
        return True
    return error is not None and sqlite_locks.is_locked(error)


def peak() -> int:
    """Returns the peak resident memory of this process, in bytes."""
    # On Linux, getrusage would also count the time before exec, when this process was a copy of its parent.
    # macOS has no /proc, and counts from exec, in bytes.
    return peak_resident("self") or resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
