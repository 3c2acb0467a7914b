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
from postroom.core.consumer.sizing.size import ExecutorCandidate, PoolSize
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.consumer.state.in_flight import InFlightEvent

SHORTLIST_LENGTH: Final = 8
RANKING_INTERVAL: Final = 0.05
"""Ranking many queues is slow. So if more than twice ``SHORTLIST_LENGTH`` queues compete, all are ranked only once in
this many seconds. In between, free slots go to a shortlist of those that have not had their turn since, and to queues
that have just begun to wait. A queue that declares a priority always takes part."""

SendEvents = Callable[[ExecutorProcess, QueueState, list[InFlightEvent], int], None]
"""Sends events to an executor, with the number of slots that their queue then holds there."""


class QueueRank(Struct, frozen=True, order=True, gc=False):
    """A queue's position in the competition for a slot. Ranks are compared field by field, and the lowest is next."""

    slots: float
    recent_time: float
    total_time: float
    last_turn: int
    name: str


class Offer(Struct, frozen=True):
    """What one executor could take of a queue's waiting events.

    Attributes:
        executor: The executor that has room.
        room: How many events it can take.
        slots: How many slots the queue would then hold there.
        new_slots: How many of those slots the queue does not hold yet.
        merit: The key by which the best offer is chosen. A new slot counts most, and then the preference of the
            pool's size.
    """

    executor: ExecutorProcess
    room: int
    slots: int
    new_slots: int
    merit: tuple[float, ...]


class Dispatcher:
    """Sends the waiting events of a pool's ``queues`` to the executors that its ``size`` names. It calls
    ``feed_later`` with a queue and a number of seconds if that queue's events may start only then.
    ``room_beside_suspects`` lowers a number of events to what the slots of suspects leave."""

    def __init__(
        self,
        size: PoolSize,
        queues: list[QueueState],
        active: ActiveQueues[QueueState],
        executors: Executors,
        send_events: SendEvents,
        feed_later: Callable[[QueueState, float], None],
        room_beside_suspects: Callable[[QueueState, int], int],
    ) -> None:
        self.queues = queues
        self._queues_by_name = {queue.name: queue for queue in queues}
        self._active_queues = active
        self._size = size
        self._executors = executors
        self._send_events = send_events
        self._feed_later = feed_later
        self._room_beside_suspects = room_beside_suspects
        self._competing_queues = {queue.name: queue for queue in queues if size.competes(queue)}
        # As in fair queuing, each queue's run time is summed up. An idle queue saves up no time, because its sum is
        # raised to the virtual clock when it gets its next turn.
        self._run_time = dict.fromkeys(self._competing_queues, 0.0)
        self._virtual_clock = 0.0
        self._last_turns = dict.fromkeys(self._competing_queues, 0)
        self._turn_numbers = count(1)
        self._sent_at = dict.fromkeys(self._queues_by_name, time.monotonic())
        self._weights = {queue.name: weight(queue.declaration.priority) for queue in queues}
        self._prioritized_queues = {queue for queue in queues if queue.declaration.priority}
        self._priority_turns = PriorityTurns()
        self._ranking: deque[QueueState] = deque()  # the queues that have yet to get their turn, in order
        self._ranked_queues: set[QueueState] = set()
        self._ranked_at_turn = 0
        self._ranked_until = 0.0

    def feed(self) -> None:
        """Sends waiting events to the executors that have room, and shares the slots fairly among competing
        queues."""
        self._size.count_slots()
        competing_queues = []
        for queue in self._active_queues.with_waiting():
            if queue.name in self._competing_queues:
                competing_queues.append(queue)
            elif queue.name in self._queues_by_name:
                self._send_all(queue)
        if len(competing_queues) == 1:
            self._send_all(competing_queues[0])
        elif len(competing_queues) > 2 * SHORTLIST_LENGTH:
            self._share_slots(self._make_shortlist(competing_queues))
        elif competing_queues:
            self._share_slots(competing_queues)

    def serves(self, queue: QueueState) -> bool:
        return queue.name in self._queues_by_name

    def last_sent_at(self, queue: QueueState) -> float:
        """Returns the monotonic time at which events of the queue were last sent, or else this dispatcher began."""
        return self._sent_at[queue.name]

    def add_run_time(self, queue: QueueState, seconds: float) -> None:
        """Adds ``seconds`` to the queue's run time, which decides its rank when queues compete."""
        if queue.name in self._run_time:
            self._run_time[queue.name] += seconds / self._weights[queue.name]

    def is_full_for(self, queue: QueueState) -> bool:
        """Returns whether the queue may hold more slots, but other queues or a suspect occupy all that it can get."""
        reservation = self._executors.reservation
        if reservation is not None and reservation.is_firm:
            return not queue.suspects.groups  # Leaving a queue would return its waiting suspect too.
        return queue.name in self._competing_queues and not self._size.has_room_for(queue) and self._wants_slot(queue)

    def count_free_slots(self, queue: QueueState) -> int:
        """Returns how many more slots the queue could get now."""
        self._size.count_slots()
        spare_slots = self._size.bounds(queue).total - self._size.count_held_slots(queue)
        if queue.name in self._competing_queues:
            spare_slots = min(spare_slots, self._size.count_free_slots(queue))
        return max(0, spare_slots)

    def _wants_slot(self, queue: QueueState) -> bool:
        return self._size.count_held_slots(queue) < self._size.bounds(queue).total

    def _make_shortlist(self, queues: list[QueueState]) -> list[QueueState]:
        """Returns those of many competing queues that take part in this round."""
        now = time.monotonic()
        ranking = self._ranking
        while ranking and not self._awaits_turn(ranking[0]):
            ranking.popleft()
        if now >= self._ranked_until or not ranking:
            self._ranked_queues = set(queues) - self._prioritized_queues
            self._ranking = deque(sorted(self._ranked_queues, key=self._rank))
            self._ranked_at_turn = next(self._turn_numbers)
            self._ranked_until = now + RANKING_INTERVAL
            return queues
        self._feed_later(queues[0], self._ranked_until - now)  # A slot may be free that only another queue can use.
        next_queues = set(islice(filter(self._awaits_turn, ranking), SHORTLIST_LENGTH))
        slot_holders: set[str] = set()
        for executor in self._executors.all:
            slot_holders.update(executor.workload.slots)
        shortlist = []
        for queue in queues:
            if queue in next_queues or queue not in self._ranked_queues or queue.name in slot_holders:
                shortlist.append(queue)
        return shortlist

    def _awaits_turn(self, queue: QueueState) -> bool:
        return bool(queue.waiting) and self._last_turns[queue.name] < self._ranked_at_turn

    def _share_slots(self, queues: list[QueueState]) -> None:
        """Gives the free slots to these competing queues one at a time, each to the queue whose turn it is.
        Then sends further events for the slots that a queue holds, unless another queue needs a slot."""
        heaps: dict[int, list[QueueRank]] = {}  # a heap for each priority
        for queue in filter(self._size.has_room_for, queues):
            self._push_rank(queue, heaps)
        blocked_queues = set()  # These queues were offered a slot, but none of their events may start now.
        while heaps:
            queue = self._pop_next(heaps)
            if not self._size.has_room_for(queue):
                continue
            offers = [offer for offer in self._collect_offers(queue, max_new_slots=1) if offer.new_slots]
            if not offers:
                continue
            was_sent = self._send(queue, offers)
            if not was_sent:
                blocked_queues.add(queue)
            elif queue.waiting:
                self._push_rank(queue, heaps)
        waiting_queues = [queue for queue in queues if queue.waiting and queue not in blocked_queues]
        # It only matters whether none, one or several queues lack a slot.
        starved_queues = list(islice(filter(self._wants_slot, waiting_queues), 2))
        if len(starved_queues) == 1:  # A queue does not starve itself.
            self._send_all(starved_queues[0])
        elif not starved_queues:
            for queue in waiting_queues:
                self._send_all(queue)

    def _push_rank(self, queue: QueueState, heaps: dict[int, list[QueueRank]]) -> None:
        heapq.heappush(heaps.setdefault(queue.declaration.priority, []), self._rank(queue))

    def _pop_next(self, heaps: dict[int, list[QueueRank]]) -> QueueState:
        priority = min(self._priority_turns.eligible(heaps), key=lambda priority: heaps[priority][0])
        rank = heapq.heappop(heaps[priority])
        if not heaps[priority]:
            del heaps[priority]
        return self._competing_queues[rank.name]

    def _rank(self, queue: QueueState) -> QueueRank:
        name = queue.name
        slots = self._size.count_held_slots(queue) / self._weights[name]
        recent_time = self._size.recent_time(queue) / self._weights[name]
        total_time = max(self._run_time[name], self._virtual_clock)
        return QueueRank(slots, recent_time, total_time, self._last_turns[name], name)

    def _send_all(self, queue: QueueState) -> None:
        while queue.waiting:
            offers = self._collect_offers(queue)
            if not offers:
                return
            was_sent = self._send(queue, offers)
            if not was_sent:
                return

    def _collect_offers(self, queue: QueueState, max_new_slots: int | None = None) -> list[Offer]:
        """Returns an offer for each executor that has room for events of the queue. ``max_new_slots`` limits the
        slots that an offer adds to those that the queue holds."""
        name = queue.name
        bounds = self._size.bounds(queue)
        spare_slots = bounds.total - self._size.count_held_slots(queue)
        if name in self._competing_queues:
            spare_slots = min(spare_slots, self._size.count_free_slots(queue))
        surplus = max(0, -spare_slots)  # The queue gives up so many slots as their events end.
        if max_new_slots is not None:
            spare_slots = min(spare_slots, max_new_slots)
        if queue.blocked_executor is not None:
            spare_slots -= queue.blocked_executor.workload.slots.get(name, 0)
        offers = []
        for candidate in self._find_candidates(queue):
            workload = candidate.executor.workload
            held_slots = workload.slots.get(name, 0)
            new_slots = max(0, min(spare_slots, bounds.per_executor - held_slots, candidate.free_slots))
            slots = min(held_slots + new_slots - surplus, bounds.per_executor)
            if slots <= 0:
                continue
            room = max(queue.room(workload.load[name], slots), new_slots)
            room = min(room, workload.allowance(queue.declaration))
            if room > 0:
                merit = (new_slots > 0, *candidate.preference)
                offers.append(Offer(candidate.executor, room, slots, new_slots, merit))
        return offers

    def _find_candidates(self, queue: QueueState) -> list[ExecutorCandidate]:
        """Returns the executors that the pool's size offers to the queue. One that must stay in one executor moves
        only when it holds no slot."""
        candidates = self._size.find_candidates(queue)
        if self._size.plan.queues[queue.name].has_one_executor and self._size.count_held_slots(queue):
            return [candidate for candidate in candidates if candidate.executor.workload.slots.get(queue.name)]
        return candidates

    def _send(self, queue: QueueState, offers: list[Offer]) -> bool:
        """Sends the queue's next events to the executor with the best offer, and returns whether it did. If they are
        not due yet, schedules another try."""
        # Among equal offers the last one wins, because the async handlers are in the first executor.
        best_offer = max(reversed(offers), key=attrgetter("merit"))
        # A few events are spread over the executors, so that none is idle while another has several.
        max_events = min(best_offer.room, math.ceil(len(queue.waiting) / len(offers)))
        if best_offer.new_slots and queue.gate.fills_slots_first:
            max_events = min(max_events, best_offer.new_slots)
        max_events = self._room_beside_suspects(queue, max_events)
        if not max_events:
            return False
        events, due_in = queue.gate.take(max_events, self._find_sent_events)
        if not events:
            if due_in is not None:
                self._feed_later(queue, due_in)
            return False
        if queue.name in self._competing_queues:
            self._virtual_clock = max(self._run_time[queue.name], self._virtual_clock)
            self._run_time[queue.name] = self._virtual_clock
            self._last_turns[queue.name] = next(self._turn_numbers)
            self._priority_turns.took_turn(queue.declaration.priority)
        self._sent_at[queue.name] = time.monotonic()
        self._send_events(best_offer.executor, queue, events, best_offer.slots)
        self._size.count_slots()
        return True

    def _find_sent_events(self, queue: str) -> tuple[list[InFlightEvent], Iterable[InFlightEvent]]:
        """Returns the queue's events that executors hold, and those of them that have not started."""
        unstarted_events = (event for event in self._executors.unstarted_events() if event.delivery.queue == queue)
        return self._executors.events(queue), unstarted_events
