"""The events that one executor holds, as the consumer sees them on the scoreboard."""

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import groupby

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.protocol import Done, Failed, Item, QueueDeclaration, Work
from postroom.core.executor.scoreboard import (
    CUT_OFF,
    FINISHED,
    PLACES,
    RUNNING,
    SENT,
    STORING,
    Scoreboard,
    new_scoreboard_file,
)


class BusySlot(Struct, frozen=True):
    """A snapshot of a slot of an executor in which an event or a batch is running.

    Attributes:
        queue: The event's queue.
        slot: The slot's number on the scoreboard.
        event: The running event, or the first one of the batch.
        since: The monotonic time at which it has started.
        seconds: Its run time so far.
        limit: Its soft time limit, if it has one.
        margin: The seconds from the soft limit to the hard one, if the event has a hard limit of its own.
    """

    queue: QueueDeclaration
    slot: int
    event: InFlightEvent
    since: float
    seconds: float
    limit: float | None
    margin: float | None

    @property
    def past_limit(self) -> float:
        """Seconds since the event reached its soft time limit. Negative if it has not."""
        if self.limit is None:
            return -math.inf
        return self.seconds - self.limit

    @property
    def past_cancel(self) -> float:
        """Seconds since the event was cancelled. Negative if it was not."""
        if self.event.cancelled is None:
            return -math.inf
        now = self.since + self.seconds
        return now - self.event.cancelled.at


class SlotOffer(Struct, frozen=True):
    """A running event's offer to give up its slot, which it has last repeated at the monotonic time ``made_at``."""

    workload: Workload
    slot: int
    place: int
    event: InFlightEvent
    made_at: float

    def accept(self) -> None:
        """Asks the event to leave, unless it has ended meanwhile."""
        if self.workload.events.get(self.place) is self.event:
            self.workload.scoreboard.accept_offer(self.slot, self.place)


class Workload:
    """Tracks which events an executor holds, which of them run, and how many more it may get.

    ``on_empty`` is called whenever the last event has been taken out.

    Attributes:
        events: The held events by their places on the scoreboard, oldest first.
        load: The number of held events of each queue.
        slots: How many events may run at a time, for each queue that has any here.
        overdue: The events that are past their hard time limit.
        finished_counts: The number of events of each queue that the executor has run.
        exclusive_queues: The queues whose events have had the executor to themselves.
        memory: The executor's peak memory usage in bytes.
        has_same_broker: Whether the executor uses the consumer's broker. If not, it is not told the epoch of a
            delivery, which another database would never accept.
        is_debugged: Whether a debugger has started in the executor, so that its events have no time limit.
    """

    def __init__(self, on_empty: Callable[[], None]) -> None:
        self.scoreboard = Scoreboard(new_scoreboard_file())
        self.queues: dict[str, QueueDeclaration] = {}
        self.events: dict[int, InFlightEvent] = {}
        self.load: dict[str, int] = {}
        self.slots: dict[str, int] = {}
        self.overdue: set[InFlightEvent] = set()
        self.finished_counts: Counter[str] = Counter()
        self.exclusive_queues: set[str] = set()
        self.memory = 0
        self.has_same_broker = True
        self.is_debugged = False
        self._on_empty = on_empty
        self._recycling_queues: list[QueueDeclaration] = []
        self._memory_limit: float = math.inf  # the lowest ``recycle_memory`` of the queues
        self._latest_place = 0
        self._recalled_places: set[int] = set()
        self._excused_places: set[int] = set()

    def serve(self, queues: list[QueueDeclaration]) -> None:
        self.queues = {queue.name: queue for queue in queues}
        self.scoreboard.open_accounts(self.queues)
        self._memory_limit = min((queue.recycle_memory for queue in queues if queue.recycle_memory), default=math.inf)
        self._recycling_queues = [queue for queue in queues if queue.recycle_events is not None]
        self.load = {queue.name: 0 for queue in queues}

    def note_other_broker(self) -> None:
        self.has_same_broker = False

    def note_debugger(self) -> None:
        self.is_debugged = True

    def allowance(self, queue: QueueDeclaration) -> int:
        """Returns how many more events of the queue the executor may get, given the limits for recycling and the size
        of the scoreboard. A batch is never divided, so it may exceed ``recycle_events``."""
        if self.memory and queue.policy.stops_at_memory_limit and self.is_over_memory(queue):
            return 0
        free_places = PLACES - 1 - len(self.events)
        if queue.kind.is_batch and free_places < queue.batch_size:
            return 0
        if queue.recycle_events is None:
            return free_places
        return min(free_places, self._count_events_until_recycling(queue))

    def is_over_memory(self, queue: QueueDeclaration) -> bool:
        return queue.recycle_memory is not None and self.memory >= queue.recycle_memory

    def is_over_any_memory(self) -> bool:
        return self.memory >= self._memory_limit

    @property
    def is_recycled(self) -> bool:
        """Whether one of the queues has the executor replaced from time to time."""
        return bool(self._recycling_queues) or self._memory_limit < math.inf

    def is_spent(self, current_queue: QueueDeclaration) -> bool:
        """Returns whether the executor must be replaced because of ``recycle_events``.

        That is so if all its finished events, plus those that it holds of ``current_queue``, reach the limit of that
        queue. It is also so if any queue has used up its own limit.
        """
        limit = current_queue.recycle_events
        if limit is not None and self.finished_counts.total() + self.load[current_queue.name] >= limit:
            return True
        if not self._recycling_queues:
            return False
        return any(self._count_events_until_recycling(queue) <= 0 for queue in self._recycling_queues)

    def _count_events_until_recycling(self, queue: QueueDeclaration) -> int:
        """Returns how many more events of the queue its ``recycle_events`` allows, counting finished and held
        ones."""
        assert queue.recycle_events is not None
        if queue.policy.recycle_counts_all:
            return queue.recycle_events - self.finished_counts.total() - len(self.events)
        return queue.recycle_events - self.finished_counts[queue.name] - self.load[queue.name]

    def assign(
        self,
        queue: str,
        events: list[InFlightEvent],
        slots: int = 1,
        *,
        on_main_thread: bool = False,
        is_exclusive: bool = False,
    ) -> Work:
        """Gives events of one queue places on the scoreboard, marks them as running, and returns the message that
        starts them. The executor then runs ``slots`` of the queue's events at a time. For a batch handler they form
        one batch. ``Work`` describes the other arguments."""
        if is_exclusive:
            self.exclusive_queues.add(queue)
        items = []
        place = self._latest_place
        for event in events:
            # Find the next free place. A slow event keeps its place, however many others come and go.
            place = place % (PLACES - 1) + 1
            while place in self.events:
                place = place % (PLACES - 1) + 1
            self.events[place] = event
            self.scoreboard.may_be_paused[place] = False
            event.start()
            message = event.delivery.message
            epoch = event.delivery.epoch if self.has_same_broker else ""
            returns = event.delivery.returns
            items.append(Item(message.id, message.body, message.headers, message.published, place, epoch, returns))
        self._latest_place = place
        self.scoreboard.mark_all([item.place for item in items], SENT)
        self.load[queue] += len(items)
        self.slots[queue] = min(slots, self.load[queue])
        return Work(queue, items, self.slots[queue], on_main_thread, is_exclusive)

    def finish(self, outcome: Done | Failed) -> list[InFlightEvent]:
        """Removes and returns the events of an outcome, and counts them as finished."""
        self.memory = max(self.memory, outcome.memory)
        self.finished_counts[outcome.queue] += len(outcome.places)
        return self.take(outcome.places)

    def take(self, places: Iterable[int]) -> list[InFlightEvent]:
        """Removes and returns the events at these places on the scoreboard."""
        events = [self.events.pop(place) for place in places]
        if self.overdue:
            self.overdue.difference_update(events)
        if self._recalled_places:
            for place in self._recalled_places - self.events.keys():
                self._recalled_places.remove(place)
                self.scoreboard.recalled[place] = False
        if self._excused_places:
            for place in self._excused_places - self.events.keys():
                self._excused_places.remove(place)
                self.scoreboard.excused[place] = False
        for queue, group in groupby([event.delivery.queue for event in events]):
            self.load[queue] -= len(list(group))
            if self.load[queue]:
                self.slots[queue] = min(self.slots[queue], self.load[queue])
            else:
                del self.slots[queue]
        if not self.events:
            self._on_empty()
        return events

    def take_finished(self) -> list[InFlightEvent]:
        """Removes and returns the events that a dead executor had consumed but not yet reported."""
        return self.take([place for place in self.events if self.scoreboard.states[place] == FINISHED])

    def unstarted_events(self) -> list[InFlightEvent]:
        return [event for place, event in self.events.items() if self.scoreboard.states[place] == SENT]

    def is_storing(self) -> bool:
        """Returns whether an event has run, and would run again if the executor died, because of its last write."""
        return any(self.scoreboard.states[place] == STORING for place in self.events)

    def is_async(self, event: InFlightEvent) -> bool:
        return self.queues[event.delivery.queue].kind.is_async

    def mark_overdue(self, slots: list[BusySlot]) -> None:
        """Notes that the events in these slots are past their hard time limit."""
        self.overdue.update(slot.event for slot in slots)  # The first event of a batch stands for all of it.
        # The handler may have marked that one as done, and then the first unfinished event takes its place.
        batch_queues = {slot.queue.name for slot in slots if slot.queue.kind.is_batch}
        self.overdue.update(batch[0] for batch in self.running() if batch[0].delivery.queue in batch_queues)

    def excuse_timeouts(self) -> None:
        """Notes that a timeout of the running async events counts as no attempt, and tells the executor."""
        for place, event in self.events.items():
            if self.scoreboard.states[place] == RUNNING and self.is_async(event):
                self._excused_places.add(place)
                self.scoreboard.excused[place] = True

    def is_excused(self, place: int) -> bool:
        return place in self._excused_places

    def has_unstarted_recycling_event(self) -> bool:
        """Returns whether the executor has yet to start an event of a queue with ``recycle_events``."""
        return any(self.queues[event.delivery.queue].recycle_events is not None for event in self.unstarted_events())

    def hold_back(self, event: InFlightEvent) -> bool:
        """Keeps an event from starting here. Returns False if the executor does not hold it, or has started it."""
        for place, held_event in self.events.items():
            if held_event is event and self.scoreboard.states[place] == SENT:
                self._forbid_start(place)
                # The executor may have started the event just before it saw that.
                return self.scoreboard.states[place] == SENT
        return False

    def hold_back_all(self, queue: str, predicate: Callable[[InFlightEvent], bool]) -> list[InFlightEvent]:
        """Keeps the queue's unstarted events that ``predicate`` selects from starting here, and returns them."""
        selected_events = []
        for place, event in self.events.items():
            if self.scoreboard.states[place] == SENT and event.delivery.queue == queue and predicate(event):
                self._forbid_start(place)
                selected_events.append(event)
        return selected_events

    def warn_of_pause(self, queue: str, predicate: Callable[[InFlightEvent], bool]) -> None:
        for place, event in self.events.items():
            if event.delivery.queue == queue and predicate(event):
                self.scoreboard.may_be_paused[place] = True

    def _forbid_start(self, place: int) -> None:
        self._recalled_places.add(place)
        if not self.scoreboard.recalled[place]:  # Otherwise it may be CUT_OFF, which must stay.
            self.scoreboard.recalled[place] = True

    def busy(self) -> list[BusySlot]:
        """Reads the scoreboard, and returns the slots in which events are running now."""
        now = time.monotonic()
        busy_slots = []
        for slot in range(self.scoreboard.slots):
            place, since = self.scoreboard.occupant(slot)
            event = self.events.get(place)
            if event is not None:
                queue = self.queues[event.delivery.queue]
                default_limit, margin = self._get_time_limits(queue, event)
                limit = None if self.is_debugged else self.scoreboard.limit(slot, since, default_limit)
                margin = self.scoreboard.margin(slot, since, margin)
                busy_slots.append(BusySlot(queue, slot, event, since, now - since, limit, margin))
        return busy_slots

    def slot_offers(self) -> list[SlotOffer]:
        if not self.events:
            return []
        return [
            SlotOffer(self, slot, place, self.events[place], made_at)
            for slot, place, made_at in self.scoreboard.offers()
            if place in self.events
        ]

    @property
    def loop_lag(self) -> float:
        """The seconds by which the event loop is late. It is valid while an async event runs."""
        return time.monotonic() - self.scoreboard.loop_due

    def _get_time_limits(self, queue: QueueDeclaration, event: InFlightEvent) -> tuple[float | None, float | None]:
        """Returns the event's soft time limit, and the seconds from there to its own hard limit. Either may be None.
        A batch has the longest limits of its events."""
        if not queue.kind.is_batch:
            return h.time_limits(event.delivery.message.headers, queue.timeout)
        events = next((batch for batch in self.running() if event in batch), [event])
        limits = {h.time_limits(member.delivery.message.headers, queue.timeout) for member in events}
        return max(limits, key=_make_limits_comparable)

    def store_progress(self, reports: list[tuple[str, str, Progress]]) -> None:
        """Stores the progress that handlers have reported, each as (queue, event id, progress)."""
        progress_by_event = {(queue, event_id): progress for queue, event_id, progress in reports}
        for event in self.events.values():
            key = event.delivery.queue, event.delivery.message.id
            if key in progress_by_event:
                event.note_progress(progress_by_event[key])

    def running(self) -> list[list[InFlightEvent]]:
        """Returns the event or batch of each busy slot. For a dead executor, these were running when it died."""
        batches: dict[str, list[InFlightEvent]] = {}
        single_events = []
        for place, event in self.events.items():
            if self.scoreboard.states[place] == RUNNING:
                if self.queues[event.delivery.queue].kind.is_batch:
                    batches.setdefault(event.delivery.queue, []).append(event)
                else:
                    single_events.append([event])
        return single_events + list(batches.values())

    def cut_off(self) -> None:
        """Makes the executor give back every event that does not succeed from now on, and tells each running event
        how long it has run."""
        for place in self.events:
            self._recalled_places.add(place)
            self.scoreboard.recalled[place] = CUT_OFF
        seconds_by_first_event = {slot.event: slot.seconds for slot in self.busy()}
        for batch in self.running():
            for event in batch:
                event.note_cut_off(seconds_by_first_event.get(batch[0], 0.0))


def _make_limits_comparable(limits: Iterable[float | None]) -> list[float]:
    """Returns a sort key in which a missing time limit is longer than any other."""
    return [math.inf if seconds is None else seconds for seconds in limits]
