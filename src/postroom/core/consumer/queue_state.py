"""A consumer's local state for one queue: the waiting events, their order, and the prefetch."""

import os
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Final

from postroom.base.policy import prefetch
from postroom.base.policy.failures import Failures, Origin
from postroom.base.policy.unique import unique_key
from postroom.base.policy.urgent import IN_A_ROW
from postroom.base.wire import headers as h
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.assign import DEFAULT_TIMEOUT

from .executor_process import ExecutorProcess
from .in_flight import InFlightEvent
from .key_order import KeyOrder
from .rate_limits import RateLimits

MAX_RETRYING: Final = 1000  # ordered events that may await a retry, in addition to the prefetch
MAX_PREFETCH_WITH_SUSPECTS: Final = 20
SUSPECT_SECONDS: Final = 30.0
LONG_EVENT: Final = 5.0  # seconds of mean run time from which a queue's events are long
MAX_SUSPECTED: Final = 1000  # suspects that are remembered; the oldest are forgotten first


WithExecutors = Callable[["QueueState"], tuple[Iterable[InFlightEvent], Iterable[InFlightEvent]]]
"""Returns the events of a queue that executors have, and those of them that have not started."""


class QueueState:
    """The local state of one queue. It outlives executors: a reload replaces only ``declaration``.

    A redelivered event may have killed its previous consumer. Two flags rule that out: ``after_outage`` is set from a
    broker outage until the first new event, and ``outlasts`` if events run longer than the broker allows.
    """

    def __init__(self, declaration: QueueDeclaration, order: KeyOrder | None = None) -> None:
        self.declaration = declaration
        self.name = declaration.name
        self.waiting: deque[InFlightEvent] = deque()  # not yet sent to an executor, in the order of their start
        self.orphans: dict[InFlightEvent, float] = {}  # with the monotonic time of their last sign of life
        self.alone: deque[list[InFlightEvent]] = deque()  # groups of suspects; each group runs in isolation
        self.awaits_suspect = False  # a suspect is about to be added to ``alone``
        self.executors = 0  # 0 while none can start
        self.slots = 1  # how many of its events, or batches, can run at a time
        self.former: ExecutorProcess | None = None  # the blocked executor that it has left; its events there count
        self.feed: Callable[[], None] = lambda: None
        self.run_alone: Callable[[InFlightEvent], None] = self._run_normally
        self.cannot_start = ""  # why no executor can start, as last logged
        self.prefetch: int | None = None  # None while unsubscribed
        self.order = order  # only with ``order_by``
        self.throttling = None if declaration.throttle is None else RateLimits(declaration.throttle)
        self.mean: float | None = None  # seconds an event takes
        self.note_seconds = 0.0  # that the broker takes to record a start, on average
        self.stall = prefetch.HELD_SECONDS  # seconds without progress before waiting events go to other consumers
        self.paused = False
        self.after_outage = False
        self.outlasts = False
        self.arrived = False  # an event has arrived since the watchdog's last check
        self.tally = prefetch.Tally(time.monotonic())
        self.failures = Failures(Origin(socket.gethostname(), os.getpid(), time.time()))
        self.emptied: float | None = None  # the monotonic time at which the queue was last found empty
        self._had_long_limit = False  # an event has come with a long time limit of its own
        self._waiting_since = 0.0
        self._urgent = 0  # the length of ``waiting`` up to and including its last urgent event
        self._in_a_row = 0  # consecutive urgent events up to there, including those that have started
        self._suspects_until = float("-inf")
        self._suspected: dict[str, None] = {}  # ids, the oldest first

    def attach(self, feed: Callable[[], None], run_alone: Callable[[InFlightEvent], None] | None = None) -> None:
        """Sets the callbacks that run the queue's events, which change at a reload. ``feed`` starts waiting events.
        ``run_alone`` receives suspects; without it they run like any other event."""
        self.feed, self.run_alone = feed, run_alone or self._run_normally

    def _run_normally(self, suspect: InFlightEvent) -> None:
        self.forget_suspect(suspect)
        self.add(suspect)
        self.feed()

    @property
    def is_batch(self) -> bool:
        return self.declaration.kind.is_batch

    @property
    def skips_ticks(self) -> bool:
        """Whether the queue has a schedule whose times are skipped while it is blocked. A batch collects them all."""
        schedule = self.declaration.schedule
        return schedule is not None and schedule.missed != "all" and not self.is_batch

    @property
    def has_long_events(self) -> bool:
        """Whether the queue's events average ``LONG_EVENT`` or more, or have a time limit above the default, or none.
        Always false for a queue with ``process_pool``."""
        if self.declaration.policy.process_pool:  # it may use the whole pool
            return False
        timeout = self.declaration.timeout
        long_limit = self._had_long_limit or timeout is None or timeout > DEFAULT_TIMEOUT
        return long_limit or (self.tally.mean or 0.0) >= LONG_EVENT

    def order_of(self, event: InFlightEvent) -> KeyOrder | None:
        """Returns the queue's ``KeyOrder``, or None if the queue is unordered or the event has no key."""
        return self.order if h.KEY in event.delivery.message.headers else None

    def is_exclusive(self, event: InFlightEvent) -> bool:
        """Returns whether ``order_by`` or ``limit`` forbids other consumers to run the event's key while it runs."""
        limited = self.throttling is not None and bool(self.throttling.throttle.at_once)
        return limited or self.order_of(event) is not None

    # The events that wait

    def add(self, event: InFlightEvent) -> None:
        """Adds the event to the waiting ones: at the end, unless it is urgent."""
        if not self.waiting:
            self._waiting_since = time.monotonic()
        headers = event.delivery.message.headers
        if headers and (h.time_limits(headers, None)[0] or 0.0) > DEFAULT_TIMEOUT:
            self._had_long_limit = True
        if headers and h.urgent(headers):
            self._add_urgent(event)
        else:
            self.waiting.append(event)

    def _add_urgent(self, event: InFlightEvent) -> None:
        """Inserts the event after the last urgent one. After ``IN_A_ROW`` urgent events in a row, one ordinary event
        stays ahead of it."""
        if self._in_a_row >= IN_A_ROW and self._urgent < len(self.waiting):
            self._urgent += 1
            self._in_a_row = 0
        self.waiting.insert(self._urgent, event)
        self._urgent += 1
        self._in_a_row += 1

    def _find_urgent(self) -> None:
        """Recomputes the position of the last urgent event, after ``waiting`` has changed."""
        places = (place for place, event in enumerate(self.waiting, 1) if h.urgent(event.delivery.message.headers))
        self._urgent = max(places, default=0)

    def add_unique(self, event: InFlightEvent) -> InFlightEvent | None:
        """Adds an event of a queue with ``unique_by``. If a duplicate is waiting, keeps the newer of the two and
        returns the older, and otherwise returns None. The kept event takes the waiting one's position, or an earlier
        one if it is urgent."""
        event.unique = unique_key(event.delivery.message)
        same = (place for place, other in enumerate(self.waiting) if other.unique == event.unique)
        place = None if event.unique is None else next(same, None)
        if place is None:
            self.add(event)
            return None
        other = self.waiting[place]
        if event.delivery.message.published < other.delivery.message.published:  # a retry of an older one
            return event
        if h.urgent(event.delivery.message.headers) and not h.urgent(other.delivery.message.headers):
            self.remove(other)
            self.add(event)
        else:
            self.waiting[place] = event
        return other

    def put_back(self, events: list[InFlightEvent]) -> None:
        """Puts the events back at the front of the waiting ones, in their order. They stay behind older events with a
        recorded start, because an executor that is over its memory limit gives those back one at a time."""
        if not self.waiting:
            self._waiting_since = time.monotonic()
        older = []
        while events and self.waiting and self.waiting[0].noted:
            if self.waiting[0].delivery.message.published > events[0].delivery.message.published:
                break
            older.append(self.waiting.popleft())
        self.waiting.extendleft(reversed(older + events))
        self._find_urgent()

    def take(self, most: int) -> list[InFlightEvent]:
        """Removes and returns the first ``most`` waiting events."""
        waiting = self.waiting
        self._urgent -= min(most, len(waiting))
        if self._urgent < 0:  # the last one that is taken is not urgent
            self._urgent = self._in_a_row = 0
        if len(waiting) <= most:
            taken = list(waiting)
            waiting.clear()
            return taken
        taken = [waiting.popleft() for _ in range(most)]
        self._waiting_since = time.monotonic()
        return taken

    def next(self, most: int, with_executors: WithExecutors) -> tuple[list[InFlightEvent], float | None]:
        """Removes and returns the next events for an executor with room for ``most``: only one if the queue has
        limits, and a batch for a batch worker. If none may start yet, the second value is the seconds until it is
        worth trying again, or None if running events must finish first."""
        if self.throttling is not None:
            running, unstarted = with_executors(self)
            # Suspects count as running, so that there will be room for them.
            event = self.throttling.start_next(self.waiting, chain(running, *self.alone), unstarted)
            if event is None:
                return [], self.throttling.due_in(self.waiting)
            self.waiting.remove(event)
            if self._urgent:
                self._find_urgent()
            else:
                self._in_a_row = 0
            return [event], None
        if self.is_batch:
            most = self.declaration.batch_size
            due = self._waiting_since + self.declaration.batch_seconds - time.monotonic()
            if len(self.waiting) < most and due > 0:
                return [], due
        return self.take(most), None

    def withdraw(self, which: Callable[[InFlightEvent], bool] = lambda _: True) -> list[InFlightEvent]:
        """Removes and returns the events that ``which`` selects and that have not started. With ``order_by``, it must
        select all events of a key or none."""
        gone = [event for group in self.alone for event in group if which(event)]
        gone += [event for event in self.waiting if which(event)]
        gone += [event for event in self.orphans if which(event)]
        self.orphans = {event: seen for event, seen in self.orphans.items() if not which(event)}
        self.waiting = deque(event for event in self.waiting if not which(event))
        if self._urgent:
            self._find_urgent()
        self.alone = deque(group for group in self.alone if not which(group[0]))
        return gone if self.order is None else self.order.withdraw(gone, which)

    def remove(self, event: InFlightEvent) -> None:
        """Removes the event from wherever it waits."""
        if self.order is not None:
            self.order.remove(event)
        if event in self.waiting:
            self.waiting.remove(event)
            if self._urgent:
                self._find_urgent()
        self.alone = deque(rest for group in self.alone if (rest := [each for each in group if each is not event]))

    def clear(self) -> None:
        self.waiting.clear()
        self._urgent = 0
        self.alone.clear()
        self.orphans.clear()
        if self.order is not None:
            self.order.clear()

    def excess(self, most: int) -> list[InFlightEvent]:
        """Removes and returns the waiting events beyond the first ``most``. A queue with an order or limits returns
        none: no other consumer may run their keys, or all later events of a key would have to be returned too."""
        if self.order is not None or self.throttling is not None or len(self.waiting) <= most:
            return []
        gone = [self.waiting.pop() for _ in range(len(self.waiting) - most)][::-1]
        self._urgent = min(self._urgent, most)
        return gone

    # Suspects are remembered by id, so they stay suspects when they are redelivered.

    def suspect(self, event: InFlightEvent) -> None:
        """Remembers that the event must run in isolation."""
        self._suspected[event.delivery.message.id] = None
        if len(self._suspected) > MAX_SUSPECTED:
            del self._suspected[next(iter(self._suspected))]

    def is_suspected(self, event: InFlightEvent) -> bool:
        return event.delivery.message.id in self._suspected

    def forget_suspect(self, event: InFlightEvent) -> None:
        """Forgets a suspect, when it starts in isolation or gets a header that marks it."""
        self._suspected.pop(event.delivery.message.id, None)

    # Prefetch

    def measured(self, seconds: float, events: int) -> None:
        """Updates the timing statistics with a number of ``events`` that took ``seconds`` in total."""
        self.mean = prefetch.smooth(self.mean, seconds, events)
        self.tally.add(time.monotonic(), seconds, events)

    def room(self, load: int, slots: int) -> int:
        """Returns how many more events to send to an executor that holds ``load`` events of this queue, and runs
        ``slots`` of them at a time."""
        if self.is_batch:
            size = self.declaration.batch_size
            # A second batch is sent ahead only if batches are so short that waiting for the next one would matter.
            ahead = size if self.mean is not None and self.mean * size < prefetch.AHEAD_SECONDS else 0
            return size if load <= ahead else 0
        # What is sent ahead would count as running for the limits, and a later tick could not replace it.
        if self.throttling is not None or self.skips_ticks:
            return slots - load
        if self.declaration.policy.records_starts:
            most = slots + prefetch.recorded_ahead(self.mean, slots, self.note_seconds)
        else:
            most = slots + prefetch.ahead(self.mean, slots)
        # Refill when half is gone, so that events travel together.
        return most - load if load <= most - (most - slots) // 2 - 1 else 0

    def suspects_arrived(self) -> None:
        """Lowers the prefetch for a while, so that a shutdown can return all suspects to the broker in time."""
        self._suspects_until = time.monotonic() + SUSPECT_SECONDS

    @property
    def has_suspects(self) -> bool:
        """Whether suspects have arrived recently."""
        return time.monotonic() < self._suspects_until

    @property
    def urgent_beyond(self) -> int:
        """How many urgent events to fetch beyond the prefetch: one for each slot, if other events wait locally."""
        slots = self.slots * (self.declaration.batch_size if self.is_batch else 1)
        return slots if (self.prefetch or 0) > slots else 0

    def wanted(self) -> int:
        """Returns the prefetch to request from the broker."""
        declared, slots = self.declaration, self.slots
        # An ordered event that awaits a retry is unacknowledged, and must not keep other keys from being delivered.
        retrying = 0 if self.order is None else min(len(self.order.retrying), MAX_RETRYING)
        if declared.prefetch is not None:
            wanted = declared.prefetch + retrying
        elif self.throttling is not None:
            wanted = self.throttling.prefetch(slots)
        elif self.is_batch:
            wanted = min(20_000, declared.batch_size * (slots + 1))
        elif self.order is not None:
            # A consumer that holds an event holds its key. So hold few, and leave keys for others.
            wanted = slots + prefetch.ahead(self.mean) + retrying
        else:
            wanted = prefetch.held(self.mean, slots) + len(self.orphans)
        return min(wanted, MAX_PREFETCH_WITH_SUSPECTS) if self.has_suspects else wanted
