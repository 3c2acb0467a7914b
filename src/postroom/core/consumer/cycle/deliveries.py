"""Listens to the broker's session: manages the subscriptions and their prefetch, follows the state of the connection,
and answers questions. The events that arrive go to ``cycle``."""

import asyncio
import logging
import os
import socket
import time
from collections.abc import Callable, Collection
from typing import Final

from msgspec import structs

from postroom.base.policy.failures import Origin
from postroom.base.policy.report import ConsumerReport, InHand
from postroom.base.policy.verdict import Moment
from postroom.base.wire import headers as h
from postroom.brokers.base import Broker
from postroom.brokers.merged_reports import ACCEPTS_MERGED, merged
from postroom.brokers.questions import WANTS_IDS, Answer, Cancel, Cancelling, Question, StatusQuestion
from postroom.brokers.session import Delivery
from postroom.core.consumer.choice import require_support
from postroom.core.consumer.gates.gate import Gate
from postroom.core.consumer.gates.keyed import gate_for
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import Log
from postroom.core.consumer.recoveries.choice import Recoveries
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.consumer.state.in_flight import Cancelled, InFlight, InFlightState
from postroom.core.executor.protocol import QueueDeclaration
from postroom.errors import BrokerError

from .cycle import Cycle
from .holds import Holds
from .hook_calls import Hooks
from .missed_ticks import MissedTicks
from .outcome_log import CancelStage
from .settlement import Settlement, current_moment

log = logging.getLogger("postroom")

STOP_AHEAD: Final = 2.0
"""After a lost connection, a handler is stopped this many seconds before another consumer may get its key. The
consumer gets at least as long to reconnect."""


class Deliveries:
    """The ``Listener`` of the broker session, which documents the callbacks. ``executors`` is None if handlers run in
    this process. ``report`` answers status requests. ``hooks`` and ``moment`` are for the ``Settlement``."""

    def __init__(
        self,
        broker: Broker,
        loop: asyncio.AbstractEventLoop,
        name: str,
        log: Log,
        hooks: Hooks,
        executors: Executors | None = None,
        report: Callable[[Collection[str]], list[ConsumerReport]] = lambda queues: [],
        moment: Callable[[], Moment] = current_moment,
    ) -> None:
        self.queues: dict[str, QueueState] = {}
        self.active = ActiveQueues[QueueState]()
        self.log = log
        self.in_flight = InFlight()
        self.session = broker.session(loop, self, name)
        self.settlement = Settlement(self.session, self.in_flight, self.queues, log, hooks, moment)
        self.holds = Holds(self.session, self.settlement, executors, self._stop_taking, self.adapt)
        self.missed_ticks = MissedTicks(self.queues, self.settlement, executors.load if executors else lambda _: 0)
        self.cycle = Cycle(self.queues, self.active, self.in_flight, self.settlement, self.missed_ticks, self.holds)
        self.yielded: dict[QueueState, None] = {}  # left to other consumers, until this one has a thread for them
        self.connected = True
        self._broker = broker
        self._recoveries = Recoveries(
            broker,
            self.session,
            self.settlement,
            self.in_flight,
            self.queues,
            admit=self.cycle.admit,
            adapt=self.adapt,
            is_connected=lambda: self.connected,
        )
        self._executors = executors
        self._report = report

    # Prefetch: about one second of work

    def serve(self, declarations: list[QueueDeclaration]) -> None:
        """Sets the queues that this consumer serves, and unsubscribes from all others. Raises
        DeclarationError if the broker cannot enforce their options."""
        require_support(declarations, self._broker)
        origin = Origin(socket.gethostname(), os.getpid(), time.time())
        now = time.monotonic()
        for declaration in declarations:
            if declaration.name in self.queues:
                self.queues[declaration.name].gate.change(declaration)
                self.queues[declaration.name].subscription.is_dropped = False
            else:
                self.queues[declaration.name] = QueueState(
                    declaration, self.active, origin, now, self._gate_for, self._recoveries.for_queue
                )
        for name in sorted(self.queues.keys() - {declaration.name for declaration in declarations}):
            queue = self.queues[name]
            if not queue.subscription.is_dropped:
                log.info(
                    "this worker no longer serves %s; to see whether jobs wait there: postroom queues %s", name, name
                )
            queue.subscription.is_dropped = True
            self.unsubscribe(queue)

    def _gate_for(self, queue: QueueState) -> Gate:
        return gate_for(queue, self._broker, self.cycle.admit, lambda: self.adapt(queue))

    def subscribe(self, queue: QueueState, executors: int) -> None:
        """Subscribes to the queue, which so many ``executors`` can serve."""
        queue.subscription.executors = executors
        self.active.add(queue)
        self.yielded.pop(queue, None)
        self.adapt(queue)

    def unsubscribe(self, queue: QueueState) -> None:
        """Unsubscribes from the queue, and returns its waiting events to the broker."""
        if queue.subscription.executors:
            queue.subscription.unserved_since = time.monotonic()
        queue.subscription.executors = 0
        self.yielded.pop(queue, None)
        self._stop_taking(queue)

    def _stop_taking(self, queue: QueueState) -> None:
        self.active.add(queue)
        queue.subscription.paused = (
            False  # the session reports neither a pause nor its end until the next subscription
        )
        self.holds.forget(queue)
        if queue.is_subscribed:
            queue.subscription.is_open = False
            queue.subscription.prefetch = 0
            self.session.unsubscribe(queue.name)
        self.settlement.give_back(queue.withdraw())

    def adapt(self, queue: QueueState) -> None:
        """Updates the queue's prefetch at the broker, and then offers surplus events to other consumers. Does nothing
        if the queue has no executors, or if the change is too small to be worth a request."""
        if not queue.subscription.executors or queue in self.yielded or self.holds.keeps_queue(queue):
            return
        wanted, had = queue.wanted(), queue.subscription.prefetch
        gate = queue.gate
        demand = gate.wanted_demand()
        # With a lower prefetch than this, a slot would stay idle.
        needed = queue.capacity.slots + queue.capacity.with_old_code
        needed += len(queue.recovery.undecided) + queue.held_suspects
        exact = gate.needs_exact_prefetch or had < min(wanted, needed)
        is_worth_it = not queue.is_subscribed or wanted >= 2 * had or wanted <= had // 2 or (exact and wanted != had)
        if not is_worth_it and (demand is None or not gate.must_announce(demand)):
            return
        queue.subscription.is_open = True
        queue.subscription.prefetch = wanted
        gate.demand = demand
        self.session.subscribe(queue.name, wanted, demand, beyond=queue.urgent_beyond)
        # Each redelivery counts against an event, so none is returned while there are suspects.
        if queue.waiting and gate.may_have_surplus(wanted, had) and not queue.suspects.are_recent:
            self.share(queue)

    def share(self, queue: QueueState, recall: Callable[[], None] | None = None) -> None:
        """Starts a task that returns the events beyond the prefetch to the broker and calls ``recall``, if the queue
        has other consumers. A sole consumer keeps its events, because returned events would be delivered after newer
        ones, unless they regain their position, behind other tenants that may be waiting."""
        if recall is not None or len(queue.waiting) > self._room(queue):
            self.settlement.tasks.start(self._share(queue, recall))

    async def _share(self, queue: QueueState, recall: Callable[[], None] | None) -> None:
        try:
            shared = queue.gate.returns_in_place or await self.session.shared(queue.name)
        except BrokerError:  # the session repairs and logs its connection itself
            return
        if shared:
            self.settlement.give_back(queue.excess(self._room(queue)))
            if recall is not None:
                recall()

    def yield_if_shared(self, queue: QueueState, is_full: Callable[[], bool]) -> None:
        """Starts a task that stops taking the queue's events and returns the waiting ones, if another consumer takes
        them and this one ``is_full`` by then. If no other consumer does, it takes them again, so one always stays."""
        self.settlement.tasks.start(self._yield_if_shared(queue, is_full))

    async def _yield_if_shared(self, queue: QueueState, is_full: Callable[[], bool]) -> None:
        try:
            shared = await self.session.shared(queue.name)
        except BrokerError:  # the session repairs and logs its connection itself
            return
        if not shared:
            self.take_again(queue)
        elif queue.subscription.executors and is_full():
            self.yielded[queue] = None
            self._stop_taking(queue)

    def take_again(self, queue: QueueState) -> None:
        """Subscribes again to a queue that was left to other consumers."""
        if queue in self.yielded:
            del self.yielded[queue]
            self.adapt(queue)

    def _room(self, queue: QueueState) -> int:
        """Returns how many events may wait in this process: the prefetch minus the events in executors."""
        return max(0, queue.subscription.prefetch - (self._executors.load(queue.name) if self._executors else 0))

    # Events

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        for name in {delivery.queue for delivery in deliveries}:
            self.queues[name].subscription.paused = False
        self.cycle.receive(deliveries)

    # The connection

    async def close(self) -> None:
        """Reports the outcomes that this consumer could not settle, and disconnects."""
        await self._recoveries.close()
        await self.session.close()

    def on_disconnect(self, why: str) -> None:
        log.warning("the broker is gone (%s); reconnecting", why)
        self.connected = False
        for queue in self.queues.values():
            self._clear(queue)
        stop_at = max(self.session.exclusive_until - STOP_AHEAD, time.monotonic() + STOP_AHEAD)
        for event in self.in_flight.running():
            if event.is_delivery_valid and self.queues[event.delivery.queue].gate.is_exclusive(event):
                event.stop_at = stop_at
        self.in_flight.take_back()

    def on_lease_extended(self, exclusive_until: float) -> None:
        """Delays the time at which running ordered and limited events are killed after a lost connection, because the
        broker keeps their keys for this consumer until the monotonic time ``exclusive_until``."""
        for event in self.in_flight.running():
            if not event.is_outcome_stale:
                event.stop_at = max(event.stop_at, exclusive_until - STOP_AHEAD)

    def on_database_reset(self) -> None:
        log.warning(
            "the database may have crashed, failed over or been restored, and lack the jobs' writes: each job"
            " that it still has runs again, even if it has finished here"
        )
        self.in_flight.rewind()

    def on_subscription_lost(self, queue: str, why: str, outlasted: bool) -> None:
        if outlasted:
            self.queues[queue].recovery.note_broker_timeout()
        self._clear(self.queues[queue])
        self.in_flight.take_back(queue)
        self._recoveries.report_lost_deliveries()

    def _clear(self, queue: QueueState) -> None:
        """Forgets the queue's waiting events, because the broker will redeliver them."""
        queue.recovery.note_outage()
        queue.clear()

    def on_reconnect(self) -> None:
        log.warning("the broker is back")
        self.connected = True
        self._recoveries.report_lost_deliveries()

    def on_pause(self, queue: str) -> None:
        log.warning("%s is paused; to resume: postroom resume %s", queue, queue)
        self.holds.forget(self.queues[queue])
        self.queues[queue].subscription.paused = True
        self.settlement.give_back(self.queues[queue].withdraw())

    def on_hold(self, queue: str, seconds: float) -> None:
        self.queues[queue].subscription.paused = True
        self.holds.reported(self.queues[queue], seconds)

    def on_resume(self, queue: str) -> None:
        if self.holds.forget(self.queues[queue]):
            log.info("%s is no longer held", queue)
        else:
            log.warning("%s is resumed", queue)
        self.queues[queue].subscription.paused = False

    def on_recall(self, queue: str, which: Callable[[Delivery], bool]) -> None:
        state = self.queues[queue]
        if state.gate.returns_in_place:
            self.holds.give_back(state, lambda event: which(event.delivery))
        else:
            self.settlement.give_back(state.withdraw(lambda event: which(event.delivery)))

    def on_question(self, question: Question) -> Answer:
        if isinstance(question, StatusQuestion):
            return self._look(question.queue, question.event)
        if isinstance(question, Cancel):
            if question.how not in tuple(Cancelling):  # a later version's
                return False
            return self._cancel(question.queue, question.event, Cancelling(question.how))
        queues = [name for name in question if name not in (ACCEPTS_MERGED, WANTS_IDS)]
        reports = self._report(queues or self.queues)
        if WANTS_IDS in question:
            reports = [structs.replace(report, unfinished=self._unfinished(report.queue)) for report in reports]
        return merged(reports) if ACCEPTS_MERGED in question else reports

    def _unfinished(self, queue: str) -> list[str]:
        return self.in_flight.ids_in(queue) + self.settlement.delayed_ticks.ids_in(queue)

    def _look(self, queue: str, event_id: str) -> InHand | None:
        for event in self.in_flight.find(queue, event_id):
            headers = event.delivery.message.headers
            unstarted = self._executors is not None and self._executors.has_not_started(event)
            running = event.state is not InFlightState.WAITING and not unstarted and not event.delivery.is_duplicate
            running |= event in self.queues[queue].recovery.undecided
            attempt, error = h.number(headers, h.ATTEMPTS) + 1, h.text(headers, h.LAST_ERROR)
            return InHand(running, attempt, error, event.progress)
        return None

    def _cancel(self, queue: str, event_id: str, how: Cancelling) -> bool | None:
        found: bool | None = None
        cancel = Cancelled(time.monotonic(), how is Cancelling.BURY)
        for event in self.in_flight.find(queue, event_id):
            if event in self.queues[queue].recovery.undecided:  # only the consumer that runs it can stop it
                if how is Cancelling.UNSTARTED:
                    found = found or False
            elif event.state is InFlightState.WAITING:
                self.queues[queue].remove(event)
                self.settlement.cancelled(event, cancel, CancelStage.UNSTARTED)
                found = True
            elif (
                event.state is InFlightState.RUNNING
                and not self.queues[queue].is_batch
                and self._executors is not None
                and self._executors.recall(event, how)
            ):
                event.cancelled = event.cancelled or cancel  # if it has started, TimeLimits ends it
                found = True
            else:
                found = found or False
        return found
