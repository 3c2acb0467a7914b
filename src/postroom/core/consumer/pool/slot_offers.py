"""Takes back the slots of handlers that only wait, such as long flows, when other events need them.

Such a handler keeps offering its slot through ``Attempt.offer_slot``. At each of its checks, a pool accepts one offer
for each event that could start in its place. That event waits in an executor, in this consumer or in the broker.
"""

from collections.abc import Sequence
from contextlib import suppress
from operator import attrgetter

from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.processes.workload import SlotOffer
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.session.subscriptions import Subscriptions
from postroom.core.consumer.sizing.size import PoolSize
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.errors import BrokerError

from .dispatcher import Dispatcher


class SlotOffers:
    """Decides which offers of one pool's handlers are accepted. The latest offer goes first, because its handler is
    the most likely to be waiting now."""

    def __init__(
        self,
        executors: Executors,
        active: ActiveQueues[QueueState],
        subscriptions: Subscriptions,
        settlement: Settlement,
    ) -> None:
        self._executors = executors
        self._active_queues = active
        self._subscriptions = subscriptions
        self._tasks = settlement.tasks
        self._asked_queues: set[QueueState] = set()  # The broker has yet to answer for them.

    def check(self, size: PoolSize, dispatcher: Dispatcher, members: Sequence[ExecutorProcess]) -> None:
        """Accepts the offers that other events need. Call it when all events that can start have been sent."""
        offers_by_queue: dict[str, list[SlotOffer]] = {}
        for executor in members:
            for offer in executor.workload.slot_offers():
                offers_by_queue.setdefault(offer.event.delivery.queue, []).append(offer)
        if not offers_by_queue:
            return
        full_queues = [queue for queue in self._active_queues.with_waiting() if dispatcher.is_full_for(queue)]
        for queue in self._active_queues.all():
            offers = sorted(offers_by_queue.get(queue.name, ()), key=attrgetter("made_at"), reverse=True)
            if not offers:
                continue
            self._accept_for_own_queue(queue, offers)
            rivals = [other for other in full_queues if other is not queue]
            waiting_count = sum(len(rival.waiting) for rival in rivals if size.makes_room(queue, len(offers), rival))
            for offer in offers[:waiting_count]:
                offer.accept()
            if queue not in self._asked_queues:
                self._asked_queues.add(queue)
                self._tasks.start(self._accept_for_broker(queue, offers))

    def _accept_for_own_queue(self, queue: QueueState, offers: list[SlotOffer]) -> None:
        for workload in {offer.workload for offer in offers}:
            sent_ahead_count = workload.load[queue.name] - workload.slots[queue.name]
            for offer in [offer for offer in offers if offer.workload is workload][:sent_ahead_count]:
                offer.accept()
        if queue.waiting:
            offers_by_event = {offer.event: offer for offer in offers}
            for event in queue.gate.find_blocking(list(offers_by_event), self._executors.events(queue.name)):
                offers_by_event[event].accept()

    async def _accept_for_broker(self, queue: QueueState, offers: list[SlotOffer]) -> None:
        offers_by_delivery = {offer.event.delivery: offer for offer in offers}
        try:
            with suppress(BrokerError):  # The session repairs and logs its connection itself.
                for delivery in await self._subscriptions.find_blocking(queue, list(offers_by_delivery)):
                    offers_by_delivery[delivery].accept()
        finally:
            self._asked_queues.remove(queue)
