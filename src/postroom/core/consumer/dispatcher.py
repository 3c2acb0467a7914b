"""Decides which executor of a pool gets which events, and shares the pool's threads fairly among its queues.

A queue holds *slots* in an executor: so many of its events may run there at a time. If its events are short, some
more are sent ahead, and wait in the executor for the same slots. A slot is free again when no event is left for it.

In a shared pool, each slot of a synchronous worker takes one of a limited number of threads:

- A free thread goes to the queue that holds the fewest, and among those to the one that has had the least time.
- While a queue waits for a thread, no other gets further events for the slots that it holds. So these become free.
- Queues with long events never take the last free thread, which keeps the others from waiting for hours.
"""

import heapq
import math
import time
from collections.abc import Callable, Iterable
from itertools import chain, count, islice
from operator import attrgetter

from msgspec import Struct

from .executor_process import ExecutorProcess
from .executors import Executors
from .in_flight import InFlightEvent
from .pool_size import Bounds, PoolSize
from .queue_state import QueueState

Run = Callable[[ExecutorProcess, QueueState, list[InFlightEvent], int], None]
"""Sends events to an executor, with the number of slots that their queue then holds there."""


class Offer(Struct, frozen=True):
    """An executor has ``room`` for so many events of a queue, which then holds ``slots`` there. The offer with the
    highest ``merit`` is taken: one with a new slot, then with the fewest slots of the queue, then with the most free
    threads, then with the fewest events."""

    executor: ExecutorProcess
    room: int
    slots: int
    new_slots: int
    merit: tuple[bool, int, int, int]


class Dispatcher:
    """Sends the waiting events of a pool's ``queues`` to its ``members``. It calls ``later`` with a queue and a
    number of seconds if that queue's events may start only then."""

    def __init__(
        self,
        size: PoolSize,
        queues: list[QueueState],
        members: list[ExecutorProcess],
        executors: Executors,
        run: Run,
        later: Callable[[QueueState, float], None],
    ) -> None:
        self.queues = queues
        self.bounds: dict[str, Bounds] = {queue.name: size.bounds(queue.declaration) for queue in queues}
        self._threads = size.threads or 0
        self._capacity = size.capacity
        self._members = members
        self._executors = executors
        self._run = run
        self._later = later
        self._sharing = {
            queue.name: queue for queue in queues if size.threads and not queue.declaration.kind.is_async
        }
        """The queues that compete for threads."""
        self._time = dict.fromkeys(self._sharing, 0.0)  # the seconds that each has had, as in start-time fair queuing
        self._clock = 0.0  # an idle queue saves up no time: its count begins here again
        self._turn = dict.fromkeys(self._sharing, 0)
        self._turns = count(1)

    def feed(self) -> None:
        """Sends waiting events to the executors that have room, and shares the threads fairly among competing
        queues."""
        competing = []
        for queue in self.queues:
            if queue.waiting:
                if queue.name in self._sharing:
                    competing.append(queue)
                else:
                    self._send_all(queue)
        if len(competing) == 1:
            self._send_all(competing[0])
        elif competing:
            self._share(competing)

    def ran(self, queue: QueueState, seconds: float) -> None:
        """Adds ``seconds`` to the queue's run time, which decides its priority when queues compete for threads."""
        if queue.name in self._time:
            self._time[queue.name] += seconds

    def held(self, queue: QueueState) -> int:
        """Returns how many slots the queue holds in the pool."""
        return sum([executor.workload.slots.get(queue.name, 0) for executor in self._members])

    def is_full_for(self, queue: QueueState) -> bool:
        """Returns whether the queue may hold more slots, but other queues occupy all the threads that it can get."""
        if queue.name not in self._sharing or self.held(queue) >= self.bounds[queue.name].total:
            return False
        return self._free_for(queue) <= 0

    def expected_slots(self, queues: Iterable[QueueState]) -> dict[QueueState, int]:
        """Returns how many slots each of these queues that competes for threads can expect: its held slots plus the
        free ones, or its fair share if that is more, within its bounds."""
        sharing = [queue for queue in queues if queue.name in self._sharing]
        free, fair = self._free(), -(-self._capacity // max(1, len(sharing)))
        return {queue: min(self.bounds[queue.name].total, max(self.held(queue) + free, fair)) for queue in sharing}

    def _share(self, queues: list[QueueState]) -> None:
        """Gives the free threads to these competing queues one at a time, each to the queue that holds the fewest.
        Then sends further events for the slots that a queue holds, unless another queue needs a thread."""
        turns = [self._rank(queue) for queue in queues] if self._free() else []
        heapq.heapify(turns)
        blocked = set()  # these were offered a thread, but none of their events may start now
        while turns and self._free():
            queue = self._sharing[heapq.heappop(turns)[-1]]
            offers = [offer for offer in self._offers(queue, most_new=1) if offer.new_slots]
            if offers and not self._send(queue, offers):
                blocked.add(queue)
            elif offers and queue.waiting:
                heapq.heappush(turns, self._rank(queue))
        waiting = [queue for queue in queues if queue.waiting and queue not in blocked]
        starved = list(islice((queue for queue in waiting if self.held(queue) < self.bounds[queue.name].total), 2))
        if len(starved) <= 1:  # a queue does not starve itself
            for queue in starved or waiting:
                self._send_all(queue)

    def _rank(self, queue: QueueState) -> tuple[int, float, int, str]:
        name = queue.name
        return self.held(queue), max(self._time[name], self._clock), self._turn[name], name

    def _send_all(self, queue: QueueState) -> None:
        while queue.waiting and (offers := self._offers(queue)) and self._send(queue, offers):
            pass

    def _offers(self, queue: QueueState, most_new: int | None = None) -> list[Offer]:
        """Returns an offer for each executor that has room for events of the queue. ``most_new`` limits the slots
        that an offer adds to those that the queue holds."""
        name, bounds, sharing = queue.name, self.bounds[queue.name], queue.name in self._sharing
        surplus = self.held(queue) - bounds.total
        spare = min(-surplus, most_new or bounds.total)
        if queue.former is not None:
            spare -= queue.former.workload.slots.get(name, 0)
        able = [executor for executor in self._members if executor.able]
        if sharing:
            spare = min(spare, self._free_for(queue))
        elif self._threads:  # async workers stay together
            able = able[: bounds.executors]
        offers = []
        for executor in able:
            held, load = executor.workload.slots.get(name, 0), executor.workload.load[name]
            free = self._threads - self._busy(executor) if sharing else bounds.each
            new = max(0, min(spare, bounds.each - held, free))
            # If the bounds have been lowered, the queue gives up slots as their events end.
            slots = min(held + new, bounds.each, held - surplus if surplus > 0 else held + new)
            if slots > 0:
                room = min(max(queue.room(load, slots), new), executor.workload.allowance(queue.declaration))
                if room > 0:
                    offers.append(Offer(executor, room, slots, new, (new > 0, -held, free, -load)))
        return offers

    def _send(self, queue: QueueState, offers: list[Offer]) -> bool:
        """Sends the queue's next events to the executor with the best offer, and returns whether it did. If they are
        not due yet, schedules another try."""
        best = max(reversed(offers), key=attrgetter("merit"))  # the async workers are in the first executor
        # A few events are spread over the executors, so that none is idle while another has several.
        events, due = queue.next(min(best.room, math.ceil(len(queue.waiting) / len(offers))), self._with_executors)
        if not events:
            if due is not None:
                self._later(queue, due)
            return False
        if queue.name in self._sharing:
            self._clock = self._time[queue.name] = max(self._time[queue.name], self._clock)
            self._turn[queue.name] = next(self._turns)
        queue.timing.served_at = time.monotonic()
        self._run(best.executor, queue, events, best.slots)
        return True

    def _with_executors(self, queue: QueueState) -> tuple[list[InFlightEvent], Iterable[InFlightEvent]]:
        """Returns the queue's events that executors hold, and those of them that have not started."""
        events = self._executors.events(queue.name)
        return events, filter(self._executors.has_not_started, events)

    def _busy(self, executor: ExecutorProcess) -> int:
        return sum([slots for name, slots in executor.workload.slots.items() if name in self._sharing])

    def _free(self) -> int:
        """Returns the number of free threads. Those of an executor that is being replaced count against the pool."""
        return self._capacity - sum(map(self._busy, self._members))

    def _free_for(self, queue: QueueState) -> int:
        """Returns how many free threads the queue may take. Queues with long events must together leave one thread to
        the queues with short events, if there are any."""
        queues = self._sharing
        if self._capacity == 1 or not queue.has_long_events or all(each.has_long_events for each in queues.values()):
            return self._free()
        held = chain.from_iterable(executor.workload.slots.items() for executor in self._members)
        long = sum(slots for name, slots in held if name in queues and queues[name].has_long_events)
        return min(self._free(), self._capacity - 1 - long)
