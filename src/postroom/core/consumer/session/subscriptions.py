"""Subscribes to queues, and keeps the prefetch of each at about one second of work."""

import logging
import time
from collections.abc import Callable

from postroom.base.text.shell import shell_command
from postroom.brokers.session import Delivery, Session
from postroom.core.consumer.cycle.holds import Holds
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.errors import BrokerError

log = logging.getLogger("postroom")


class Subscriptions:
    """Tells the broker which queues this consumer takes events from, and how many it may hold of each.

    Only this class changes ``queue.subscription``. ``executors`` is None if handlers run in this process.
    """

    def __init__(
        self,
        *,
        session: Session,
        active: ActiveQueues[QueueState],
        settlement: Settlement,
        holds: Holds,
        executors: Executors | None,
    ) -> None:
        self._session = session
        self._active_queues = active
        self._settlement = settlement
        self._holds = holds
        self._executors = executors
        self.yielded: dict[QueueState, None] = {}  # left to other consumers, until this one has a thread for them

    def subscribe(self, queue: QueueState, executors: int) -> None:
        """Subscribes to the queue, which so many ``executors`` can serve."""
        queue.subscription.executors = executors
        self._active_queues.add(queue)
        self.yielded.pop(queue, None)
        self.update_prefetch(queue, exact=True)  # A reload may have changed the declared prefetch only a little.

    def unsubscribe(self, queue: QueueState) -> None:
        """Unsubscribes from the queue, and returns its waiting events to the broker."""
        if queue.subscription.executors:
            queue.subscription.unserved_since = time.monotonic()
        queue.subscription.executors = 0
        self.yielded.pop(queue, None)
        self.stop_taking(queue)

    def stop_taking(self, queue: QueueState) -> None:
        """Like ``unsubscribe``, but the queue keeps its executors, so ``update_prefetch`` can subscribe again."""
        self._active_queues.add(queue)
        # The session reports neither a pause nor its end until the next subscription.
        queue.subscription.paused = False
        if self._executors is not None:
            self._executors.warn_of_pause(queue.name)
        self._holds.forget_reported(queue)
        if queue.is_subscribed:
            queue.subscription.is_open = False
            queue.subscription.prefetch = 0
            self._session.unsubscribe(queue.name)
        self._settlement.give_back(queue.withdraw())

    def update_prefetch(self, queue: QueueState, *, exact: bool = False) -> None:
        """Updates the queue's prefetch at the broker, and then offers surplus events to other consumers. Does nothing
        if the queue has no executors or is draining. Without ``exact``, it skips a change that is too small to be
        worth a request."""
        if queue.subscription.is_draining:
            return
        if not queue.subscription.executors or queue in self.yielded or self._holds.keeps_queue(queue):
            return
        target = queue.target_prefetch()
        current_prefetch = queue.subscription.prefetch
        gate = queue.gate
        demand = gate.target_demand()
        # With a lower prefetch than this, a slot would stay idle.
        min_prefetch = queue.capacity.least_prefetch + queue.capacity.with_old_code
        min_prefetch += len(queue.recovery.undecided) + queue.held_suspects
        slots = min_prefetch * queue.events_per_slot
        is_estimate = queue.declaration.prefetch is None and not queue.is_batch
        must_be_exact = exact or gate.needs_exact_prefetch or current_prefetch < min(target, min_prefetch)
        needs_correction = must_be_exact and target != current_prefetch
        has_doubled_or_halved = target >= 2 * current_prefetch or target <= current_prefetch // 2
        is_worth_a_request = not queue.is_subscribed or has_doubled_or_halved or needs_correction
        if not is_worth_a_request and (demand is None or not gate.must_announce(demand)):
            self._session.set_slots(queue.name, slots, is_estimate=is_estimate)
            return
        queue.subscription.is_open = True
        queue.subscription.prefetch = target
        gate.note_announced(demand)
        self._session.subscribe(queue.name, target, demand, beyond=queue.extra_urgent_prefetch)
        self._session.set_slots(queue.name, slots, is_estimate=is_estimate)
        if queue.waiting and gate.may_have_surplus(target, current_prefetch):
            self.share(queue)

    async def find_blocking(self, queue: QueueState, deliveries: list[Delivery]) -> list[Delivery]:
        """Returns those of these running events whose end would let one start that waits in the broker. Raises
        BrokerError."""
        return await self._session.find_blocking(queue.name, deliveries)

    # Leaving events to other consumers

    def share(self, queue: QueueState, recall: Callable[[], None] | None = None) -> None:
        """Starts a task that returns the events beyond the prefetch to the broker, and then calls ``recall``.

        A queue's only consumer normally does neither, because returned events would be delivered after newer ones.
        It does both if the events regain their position, since other tenants may be waiting.
        """
        if recall is not None or len(queue.waiting) > self._count_waiting_room(queue):
            self._settlement.tasks.start(self._share(queue, recall))

    async def _share(self, queue: QueueState, recall: Callable[[], None] | None) -> None:
        try:
            may_return_events = queue.gate.returns_in_place or await self._session.shared(queue.name)
        except BrokerError:  # the session repairs and logs its connection itself
            return
        if may_return_events:
            self._settlement.give_back(queue.take_excess(self._count_waiting_room(queue)))
            if recall is not None:
                recall()

    def yield_if_shared(self, queue: QueueState, is_full: Callable[[], bool]) -> None:
        """Starts a task that stops taking the queue's events and returns the waiting ones, if another consumer takes
        them and this one ``is_full`` by then. If no other consumer does, it takes them again, so one always stays."""
        self._settlement.tasks.start(self._yield_if_shared(queue, is_full))

    async def _yield_if_shared(self, queue: QueueState, is_full: Callable[[], bool]) -> None:
        try:
            has_other_consumers = await self._session.shared(queue.name)
        except BrokerError:  # the session repairs and logs its connection itself
            return
        if not has_other_consumers:
            self.take_again(queue)
        elif queue.subscription.executors and is_full():
            self.yielded[queue] = None
            self.stop_taking(queue)

    def transfer_keys(self, queue: QueueState, busy_slots: int) -> None:
        """Starts a task that moves the keys whose events wait only for a slot to a consumer with more room. This one
        has ``busy_slots`` for all queues."""
        assert self._executors is not None
        running_events = self._executors.events(queue.name)
        startable = [event.delivery for event in queue.gate.find_startable(running_events)]
        if startable:
            running = [event.delivery for event in running_events]
            self._settlement.tasks.start(self._session.transfer_keys(queue.name, startable, running, busy_slots))

    def take_again(self, queue: QueueState) -> None:
        """Subscribes again to a queue that was left to other consumers."""
        if queue in self.yielded:
            del self.yielded[queue]
            self.update_prefetch(queue)

    def _count_waiting_room(self, queue: QueueState) -> int:
        """Returns how many events may wait in this process: the prefetch minus the events in executors."""
        room = queue.subscription.prefetch
        if self._executors is not None:
            room -= self._executors.load(queue.name)
        return max(0, room)

    # Queues that a reload changes, removes or brings back

    def begin_draining(self, queue: QueueState) -> None:
        """Takes no events of the queue until ``end_draining``, and returns its waiting ones to the broker."""
        queue.subscription.is_draining = True
        self.stop_taking(queue)

    def end_draining(self, queue: QueueState) -> None:
        """Lets ``update_prefetch`` subscribe to the queue again."""
        queue.subscription.is_draining = False

    def drop(self, queue: QueueState) -> None:
        """Unsubscribes from a queue that this consumer no longer serves."""
        if not queue.subscription.is_dropped:
            text = "this worker no longer serves %s; to see whether jobs wait there: %s"
            log.info(text, queue.name, shell_command(t"postroom queues {queue.name}"))
        queue.subscription.is_dropped = True
        self.unsubscribe(queue)

    def keep(self, queue: QueueState) -> None:
        """Notes that this consumer serves the queue, even if it has been dropped before."""
        queue.subscription.is_dropped = False

    # Pauses and holds that the broker reports

    def note_paused(self, queue: QueueState) -> None:
        queue.subscription.paused = True

    def note_resumed(self, queue: QueueState) -> None:
        queue.subscription.paused = False
