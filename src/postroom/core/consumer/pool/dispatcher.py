"""Decides which executor of a pool gets which events, and lets its queues take turns.

A queue holds *slots* in an executor: so many of its events may run there at a time. If its events are short, some
more are sent ahead, and wait in the executor for the same slots. A slot is free again when no event is left for it.

The pool's size says how many slots are free, and where. If queues compete for them:

- A free slot goes to the queue that holds the fewest, and among those to the one that has had the least time.
- The slots and the time of a queue with a higher ``priority`` count less, and lower ones compete with it only for
  every fifth turn.
- While a queue waits for a slot, no other gets further events for the slots that it holds. So these become free.
"""

import heapq
import math
import time
from collections import deque
from collections.abc import Callable, Iterable
from itertools import count, islice
from operator import attrgetter
from typing import Final

from msgspec import Struct

from postroom.base.policy.job_priority import PriorityTurns, weight
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.sizing.size import PoolSize
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.consumer.state.in_flight import InFlightEvent

SHORTLIST: Final = 8
RANKING_INTERVAL: Final = 0.05
"""If more than twice so many queues compete, all are ranked only once in this many seconds. In between, free slots go
to the first few that have not had their turn since, and to queues that have just begun to wait. A queue that
declares a priority always takes part."""

Rank = tuple[float, float, float, int, str]
"""The queue with the lowest rank is next. The last item is its name."""

Run = Callable[[ExecutorProcess, QueueState, list[InFlightEvent], int], None]
"""Sends events to an executor, with the number of slots that their queue then holds there."""


class Offer(Struct, frozen=True):
    """An executor has ``room`` for so many events of a queue, which then holds ``slots`` there. The offer with the
    highest ``merit`` is taken: one with a new slot, and then the one that the pool's size prefers."""

    executor: ExecutorProcess
    room: int
    slots: int
    new_slots: int
    merit: tuple[float, ...]


class Dispatcher:
    """Sends the waiting events of a pool's ``queues`` to the executors that its ``size`` names. It calls ``later``
    with a queue and a number of seconds if that queue's events may start only then."""

    def __init__(
        self,
        size: PoolSize,
        queues: list[QueueState],
        active: ActiveQueues[QueueState],
        executors: Executors,
        run: Run,
        later: Callable[[QueueState, float], None],
    ) -> None:
        self.queues = queues
        self._queues_by_name = {queue.name: queue for queue in queues}
        self._active = active
        self._size = size
        self._executors = executors
        self._run = run
        self._later = later
        self._competing = {queue.name: queue for queue in queues if size.competes(queue)}
        self._run_time = dict.fromkeys(self._competing, 0.0)  # the seconds of each queue, as in fair queuing
        self._clock = 0.0  # An idle queue saves up no time: its count begins here again.
        self._turn = dict.fromkeys(self._competing, 0)
        self._turns = count(1)
        self._weights = {queue.name: weight(queue.declaration.priority) for queue in queues}
        self._prioritized = {queue for queue in queues if queue.declaration.priority}
        self._priority_turns = PriorityTurns()
        self._ranking: deque[QueueState] = deque()  # the queues that have yet to get their turn, in order
        self._ranked: set[QueueState] = set()
        self._ranked_at_turn = 0
        self._ranked_until = 0.0

    def feed(self) -> None:
        """Sends waiting events to the executors that have room, and shares the slots fairly among competing
        queues."""
        self._size.count_slots()
        competing = []
        for queue in self._active.with_waiting():
            if queue.name in self._competing:
                competing.append(queue)
            elif queue.name in self._queues_by_name:
                self._send_all(queue)
        if len(competing) == 1:
            self._send_all(competing[0])
        elif len(competing) > 2 * SHORTLIST:
            self._share(self._shortlist(competing))
        elif competing:
            self._share(competing)

    def serves(self, queue: QueueState) -> bool:
        return queue.name in self._queues_by_name

    def ran(self, queue: QueueState, seconds: float) -> None:
        """Adds ``seconds`` to the queue's run time, which decides its rank when queues compete."""
        if queue.name in self._run_time:
            self._run_time[queue.name] += seconds / self._weights[queue.name]

    def is_full_for(self, queue: QueueState) -> bool:
        """Returns whether the queue may hold more slots, but other queues occupy all that it can get."""
        return queue.name in self._competing and not self._size.has_room_for(queue) and self._wants_slot(queue)

    def _wants_slot(self, queue: QueueState) -> bool:
        return self._size.held(queue) < self._size.bounds(queue).total

    def _shortlist(self, queues: list[QueueState]) -> list[QueueState]:
        """Returns those of many competing queues that take part in this round."""
        now = time.monotonic()
        ranking = self._ranking
        while ranking and not self._awaits_turn(ranking[0]):
            ranking.popleft()
        if now >= self._ranked_until or not ranking:
            self._ranked = set(queues) - self._prioritized
            self._ranking = deque(sorted(self._ranked, key=self._rank))
            self._ranked_at_turn = next(self._turns)
            self._ranked_until = now + RANKING_INTERVAL
            return queues
        self._later(queues[0], self._ranked_until - now)  # A slot may be free that only another queue can use.
        next_queues = set(islice(filter(self._awaits_turn, ranking), SHORTLIST))
        holding = {name for executor in self._executors.all for name in executor.workload.slots}
        return [
            queue for queue in queues if queue in next_queues or queue not in self._ranked or queue.name in holding
        ]

    def _awaits_turn(self, queue: QueueState) -> bool:
        return bool(queue.waiting) and self._turn[queue.name] < self._ranked_at_turn

    def _share(self, queues: list[QueueState]) -> None:
        """Gives the free slots to these competing queues one at a time, each to the queue whose turn it is.
        Then sends further events for the slots that a queue holds, unless another queue needs a slot."""
        turns: dict[int, list[Rank]] = {}  # a heap for each priority
        for queue in filter(self._size.has_room_for, queues):
            self._line_up(queue, turns)
        blocked = set()  # These queues were offered a slot, but none of their events may start now.
        while turns:
            queue = self._pop_next(turns)
            if not self._size.has_room_for(queue):
                continue
            offers = [offer for offer in self._offers(queue, most_new=1) if offer.new_slots]
            if not offers:
                continue
            was_sent = self._send(queue, offers)
            if not was_sent:
                blocked.add(queue)
            elif queue.waiting:
                self._line_up(queue, turns)
        waiting = [queue for queue in queues if queue.waiting and queue not in blocked]
        starved = list(islice(filter(self._wants_slot, waiting), 2))
        if len(starved) == 1:  # A queue does not starve itself.
            self._send_all(starved[0])
        elif not starved:
            for queue in waiting:
                self._send_all(queue)

    def _line_up(self, queue: QueueState, turns: dict[int, list[Rank]]) -> None:
        heapq.heappush(turns.setdefault(queue.declaration.priority, []), self._rank(queue))

    def _pop_next(self, turns: dict[int, list[Rank]]) -> QueueState:
        priority = min(self._priority_turns.eligible(turns), key=lambda priority: turns[priority][0])
        rank = heapq.heappop(turns[priority])
        if not turns[priority]:
            del turns[priority]
        return self._competing[rank[-1]]

    def _rank(self, queue: QueueState) -> Rank:
        name = queue.name
        slots = self._size.held(queue) / self._weights[name]
        recent_time = self._size.recent_time(queue) / self._weights[name]
        total_time = max(self._run_time[name], self._clock)
        return slots, recent_time, total_time, self._turn[name], name

    def _send_all(self, queue: QueueState) -> None:
        while queue.waiting:
            offers = self._offers(queue)
            if not offers:
                return
            was_sent = self._send(queue, offers)
            if not was_sent:
                return

    def _offers(self, queue: QueueState, most_new: int | None = None) -> list[Offer]:
        """Returns an offer for each executor that has room for events of the queue. ``most_new`` limits the slots
        that an offer adds to those that the queue holds."""
        name = queue.name
        bounds = self._size.bounds(queue)
        spare = bounds.total - self._size.held(queue)
        if name in self._competing:
            spare = min(spare, self._size.free_for(queue))
        surplus = max(0, -spare)  # The queue gives up so many slots as their events end.
        if most_new is not None:
            spare = min(spare, most_new)
        if queue.former is not None:
            spare -= queue.former.workload.slots.get(name, 0)
        offers = []
        for place in self._size.places(queue):
            workload = place.executor.workload
            held = workload.slots.get(name, 0)
            new_slots = max(0, min(spare, bounds.per_executor - held, place.free))
            slots = min(held + new_slots - surplus, bounds.per_executor)
            if slots <= 0:
                continue
            room = max(queue.room(workload.load[name], slots), new_slots)
            room = min(room, workload.allowance(queue.declaration))
            if room > 0:
                merit = (new_slots > 0, *place.preference)
                offers.append(Offer(place.executor, room, slots, new_slots, merit))
        return offers

    def _send(self, queue: QueueState, offers: list[Offer]) -> bool:
        """Sends the queue's next events to the executor with the best offer, and returns whether it did. If they are
        not due yet, schedules another try."""
        # Among equal offers the last one wins, because the async handlers are in the first executor.
        best = max(reversed(offers), key=attrgetter("merit"))
        # A few events are spread over the executors, so that none is idle while another has several.
        most = min(best.room, math.ceil(len(queue.waiting) / len(offers)))
        events, due_in = queue.gate.take(most, self._with_executors)
        if not events:
            if due_in is not None:
                self._later(queue, due_in)
            return False
        if queue.name in self._competing:
            self._clock = max(self._run_time[queue.name], self._clock)
            self._run_time[queue.name] = self._clock
            self._turn[queue.name] = next(self._turns)
            self._priority_turns.took_turn(queue.declaration.priority)
        queue.timing.served_at = time.monotonic()
        self._run(best.executor, queue, events, best.slots)
        self._size.count_slots()
        return True

    def _with_executors(self, queue: str) -> tuple[list[InFlightEvent], Iterable[InFlightEvent]]:
        """Returns the queue's events that executors hold, and those of them that have not started."""
        events = self._executors.events(queue)
        return events, filter(self._executors.has_not_started, events)
