"""What a consumer knows of a queue: the events that wait, their order, and how many more to take."""

import time
from collections import deque
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Final

from postroom.executor.protocol import QueueDeclaration
from postroom.policy import prefetch
from postroom.policy.failures import Failures
from postroom.policy.unique import unique_key
from postroom.policy.urgent import IN_A_ROW
from postroom.queues.assign import WorkerKind
from postroom.wire import headers as h

from .in_flight import InFlightEvent
from .key_order import KeyOrder
from .rate_limits import RateLimits

MOST_RETRYING: Final = 1000  # events that may wait for a retry in their place, beyond the prefetch
MOST_BESIDE_SUSPECTS: Final = 20
SUSPECT_SECONDS: Final = 30.0
MOST_SUSPECTED: Final = 1000  # suspects that are remembered; the oldest are forgotten first


WithExecutors = Callable[["QueueState"], tuple[Iterable[InFlightEvent], Iterable[InFlightEvent]]]
"""Returns the events of a queue that executors have, and those of them that have not started."""


class QueueState:
    """One queue. Its state outlives the executors: a reload replaces only ``declaration``.

    ``waiting``: events that no executor has yet, in the order in which they start. ``alone``: groups of suspects. One
    of a group may have killed an executor, so each group runs with nothing beside it. ``order``: only a queue with
    ``order_by`` has one. ``throttling``: only a queue with limits has one.

    ``executors``: how many serve the queue; 0 while none can start. ``feed`` gives them the events that wait, and
    ``run_alone`` is for suspects. ``cannot_start``: why none can start, as last logged. ``prefetch``: how many events
    we asked the broker for; None while we are not subscribed. ``awaits_suspect``: one is about to be in ``alone``.

    An event that comes back without an outcome may have killed its consumer. Two things show that it did not:
    ``after_outage``: the broker was away, and nothing but old events has arrived since. ``outlasts``: events run for
    longer than the broker allows.

    For the watchdog and the status: ``arrived``: an event has arrived since the watchdog last looked. ``tally``: what
    was finished. ``failures``: what failed. ``emptied``: when the queue was last found empty, in monotonic seconds.
    """

    def __init__(self, declaration: QueueDeclaration) -> None:
        self.declaration = declaration
        self.name = declaration.name
        self.waiting: deque[InFlightEvent] = deque()
        self.alone: deque[list[InFlightEvent]] = deque()
        self.awaits_suspect = False
        self.executors = 0
        self.feed: Callable[[], None] = lambda: None
        self.run_alone: Callable[[InFlightEvent], None]
        self.cannot_start = ""
        self.prefetch: int | None = None
        self.order: KeyOrder | None = None
        self.throttling: RateLimits | None = None
        self.mean: float | None = None  # seconds an event takes
        self.stall = prefetch.HELD_SECONDS  # seconds without progress after which other consumers may have what waits
        self.after_outage = False
        self.outlasts = False
        self.arrived = False
        self.tally = prefetch.Tally(time.monotonic())
        self.failures = Failures()
        self.emptied: float | None = None
        self._waiting_since = 0.0
        self._urgent = 0  # how many events wait up to the last urgent one
        self._in_a_row = 0  # urgent ones that end there, or that have started since another one did
        self._suspects_until = float("-inf")
        self._suspected: dict[str, None] = {}  # ids, the oldest first

    @property
    def is_batch(self) -> bool:
        """Its worker takes lists of events."""
        return self.declaration.kind == WorkerKind.BATCH

    def order_of(self, event: InFlightEvent) -> KeyOrder | None:
        """The order in which the event has a place. None for an event without a key."""
        return self.order if h.KEY in event.delivery.message.headers else None

    def is_exclusive(self, event: InFlightEvent) -> bool:
        """Whether ``order_by`` or ``limit`` forbids that another consumer starts events of its key while it runs."""
        limited = self.throttling is not None and bool(self.throttling.throttle.at_once)
        return limited or self.order_of(event) is not None

    # The events that wait

    def add(self, event: InFlightEvent) -> None:
        """One more event waits."""
        if not self.waiting:
            self._waiting_since = time.monotonic()
        headers = event.delivery.message.headers
        if headers and h.urgent(headers):
            self._add_urgent(event)
        else:
            self.waiting.append(event)

    def _add_urgent(self, event: InFlightEvent) -> None:
        """It starts after the urgent ones that wait, and before others, unless it is their turn."""
        if self._in_a_row >= IN_A_ROW and self._urgent < len(self.waiting):
            self._urgent += 1
            self._in_a_row = 0
        self.waiting.insert(self._urgent, event)
        self._urgent += 1
        self._in_a_row += 1

    def _find_urgent(self) -> None:
        """Events have left from among those that wait, or have come back."""
        places = (place for place, event in enumerate(self.waiting, 1) if h.urgent(event.delivery.message.headers))
        self._urgent = max(places, default=0)

    def add_unique(self, event: InFlightEvent) -> InFlightEvent | None:
        """``add`` for a queue with ``unique_by``. If this makes an event superfluous, returns that, which does not
        wait any more. The other one has the place of the first, or an earlier one if it is urgent."""
        event.unique = unique_key(event.delivery.message)
        same = (place for place, other in enumerate(self.waiting) if other.unique == event.unique)
        place = None if event.unique is None else next(same, None)
        if place is None:
            self.add(event)
            return None
        other = self.waiting[place]
        if event.delivery.message.published < other.delivery.message.published:  # it was retried
            return event
        if h.urgent(event.delivery.message.headers) and not h.urgent(other.delivery.message.headers):
            self.remove(other)
            self.add(event)
        else:
            self.waiting[place] = event
        return other

    def put_back(self, events: list[InFlightEvent]) -> None:
        """These events wait again, before all others, in their order."""
        if not self.waiting:
            self._waiting_since = time.monotonic()
        self.waiting.extendleft(reversed(events))
        self._find_urgent()

    def take(self, most: int) -> list[InFlightEvent]:
        """Removes and returns the oldest events that wait: at most ``most``."""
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
        """Removes and returns what an executor gets that has room for ``most`` events: of a queue with limits only
        one, and for a batch worker a batch. If nothing may start yet, also returns after how many seconds that may
        change, unless other events have to end first."""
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
        self.waiting = deque(event for event in self.waiting if not which(event))
        if self._urgent:
            self._find_urgent()
        self.alone = deque(group for group in self.alone if not which(group[0]))
        return gone if self.order is None else self.order.withdraw(gone, which)

    def remove(self, event: InFlightEvent) -> None:
        """The event will not run, wherever it waits."""
        if self.order is not None:
            self.order.remove(event)
        if event in self.waiting:
            self.waiting.remove(event)
            if self._urgent:
                self._find_urgent()
        self.alone = deque(rest for group in self.alone if (rest := [each for each in group if each is not event]))

    def clear(self) -> None:
        """The broker has taken back everything that waits."""
        self.waiting.clear()
        self._urgent = 0
        self.alone.clear()
        if self.order is not None:
            self.order.clear()

    def excess(self, most: int) -> list[InFlightEvent]:
        """Removes and returns the newest events that wait beyond ``most``. A queue whose events have keys keeps them:
        no other consumer may have these keys, or all later events of a key would have to go too."""
        if self.order is not None or self.throttling is not None or len(self.waiting) <= most:
            return []
        gone = [self.waiting.pop() for _ in range(len(self.waiting) - most)][::-1]
        self._urgent = min(self._urgent, most)
        return gone

    # Suspects. They are remembered by their ids, so they stay suspects if they go back to the broker and come again.

    def suspect(self, event: InFlightEvent) -> None:
        """The event must run alone."""
        self._suspected[event.delivery.message.id] = None
        if len(self._suspected) > MOST_SUSPECTED:
            del self._suspected[next(iter(self._suspected))]

    def is_suspected(self, event: InFlightEvent) -> bool:
        """Whether the event must run alone, and has not begun to."""
        return event.delivery.message.id in self._suspected

    def forget_suspect(self, event: InFlightEvent) -> None:
        """The event begins to run alone, or a header marks it from now on."""
        self._suspected.pop(event.delivery.message.id, None)

    # How many events to take

    def measured(self, seconds: float, events: int) -> None:
        """``events`` took ``seconds`` together."""
        self.mean = prefetch.smooth(self.mean, seconds, events)
        self.tally.add(time.monotonic(), seconds, events)

    def room(self, load: int) -> int:
        """How many events to hand to an executor that has ``load`` of this queue."""
        slots = self.declaration.concurrency
        if self.is_batch:
            size = self.declaration.batch_size
            # A second batch is sent ahead only if batches are so short that waiting for the next one would matter.
            ahead = size if self.mean is not None and self.mean * size < prefetch.AHEAD_SECONDS else 0
            return size if load <= ahead else 0
        if self.throttling is not None:  # what is sent ahead would count as running
            return slots - load
        most = slots + prefetch.ahead(self.mean)
        # Refill when half is gone, so that events travel together.
        return most - load if load <= most - (most - slots) // 2 - 1 else 0

    def suspects_arrived(self) -> None:
        """Suspects are in the queue. For a while we hold few events, so that a stop can give all of them back in
        time."""
        self._suspects_until = time.monotonic() + SUSPECT_SECONDS

    @property
    def has_suspects(self) -> bool:
        """Suspects were here a moment ago."""
        return time.monotonic() < self._suspects_until

    @property
    def urgent_beyond(self) -> int:
        """How many urgent events to take beyond these: as many as can run, if they would overtake events that wait
        here."""
        slots = self.executors * (self.declaration.batch_size if self.is_batch else self.declaration.concurrency)
        return slots if (self.prefetch or 0) > slots else 0

    def wanted(self) -> int:
        """How many events to ask the broker for."""
        declared, executors = self.declaration, self.executors
        # An event that is retried in its place counts as held, and must not keep other keys from coming.
        retrying = 0 if self.order is None else min(len(self.order.retrying), MOST_RETRYING)
        if declared.prefetch is not None:
            wanted = declared.prefetch + retrying
        elif self.throttling is not None:
            wanted = self.throttling.prefetch(declared.concurrency * executors)
        elif self.is_batch:
            wanted = min(20_000, declared.batch_size * (executors + 1))
        elif self.order is not None:
            # A consumer that holds an event holds its key. So hold few, and leave keys for others.
            wanted = declared.concurrency * executors + prefetch.ahead(self.mean) + retrying
        else:
            wanted = prefetch.held(self.mean, declared.concurrency * executors)
        return min(wanted, MOST_BESIDE_SUSPECTS) if self.has_suspects else wanted
