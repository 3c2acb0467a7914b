"""What comes from the broker: how many events we ask for, and where each of them goes."""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from postroom.brokers.base import Answer, Broker, Cancel, Cancelling, Delivery, Question, StatusQuestion
from postroom.errors import BrokerError
from postroom.executor.protocol import QueueDeclaration
from postroom.policy.failures import Failures
from postroom.policy.report import InHand, WorkerReport
from postroom.policy.verdict import Reschedule
from postroom.wire import headers as h

from .in_flight import Cancelled, InFlight, InFlightEvent, State
from .key_order import KeyOrder
from .log import Log
from .quarantine import is_suspect
from .queue_state import QueueState
from .rate_limits import RateLimits
from .settlement import Settlement

log = logging.getLogger("postroom")

STOP_AHEAD: Final = 2.0
"""Seconds by which a worker is stopped before another consumer may get its key. A consumer that has lost its
connection gets at least as long to reconnect."""


class Deliveries:
    """The session's listener. It sorts events into ``queues``.

    ``load``: returns how many events of a queue are with executors. ``report``: returns how the consumer is doing.
    ``recall``: takes an event back from its executor, if it has not started. Returns whether it may be cancelled in
    this way. ``has_not_started``: whether an event waits in its executor."""

    def __init__(
        self,
        broker: Broker,
        loop: asyncio.AbstractEventLoop,
        name: str,
        log: Log,
        load: Callable[[str], int] = lambda _: 0,
    ) -> None:
        self.queues: dict[str, QueueState] = {}
        self.report: Callable[[], list[WorkerReport]] = list
        self.recall: Callable[[InFlightEvent, Cancelling], bool] = lambda *_: False
        self.has_not_started: Callable[[InFlightEvent], bool] = lambda _: False
        self.log = log
        self.in_flight = InFlight()
        self.session = broker.session(loop, self, name)
        self.settlement = Settlement(self.session, self.in_flight, self.queues, log)
        self._load = load
        self._fed: dict[str, QueueState] = {}  # queues that have got events in this turn of the loop

    # How many events we take: about a second's work

    def serve(self, declarations: list[QueueDeclaration]) -> None:
        """These queues have workers now, and no others."""
        for declaration in declarations:
            if declaration.name not in self.queues:
                queue = self.queues[declaration.name] = QueueState(declaration)
                if declaration.ordered:
                    queue.order = KeyOrder(self._turn, partial(self.adapt, queue))
                if declaration.throttle is not None:
                    queue.throttling = RateLimits(declaration.throttle)
                continue
            queue = self.queues[declaration.name]
            queue.failures = Failures()  # the new code may be better
            if declaration.throttle is not None and queue.throttling is not None:
                queue.throttling.change(declaration.throttle)
        for name in self.queues.keys() - {declaration.name for declaration in declarations}:
            self.unsubscribe(self.queues[name])

    def subscribe(self, queue: QueueState, executors: int) -> None:
        """So many executors can take events of the queue now."""
        queue.executors = executors
        self.adapt(queue)

    def unsubscribe(self, queue: QueueState) -> None:
        """No executor can take events of the queue. Those that wait go back, for other consumers."""
        queue.executors = 0
        if queue.prefetch is not None:
            queue.prefetch = None
            self.session.unsubscribe(queue.name)
        self.settlement.give_back(queue.withdraw())

    def adapt(self, queue: QueueState) -> None:
        """Asks the broker for as many events as we want now. A small change is not worth a request."""
        if not queue.executors:
            return
        wanted, had = queue.wanted(), queue.prefetch
        ordered = queue.order is not None
        if had is None or wanted >= 2 * had or wanted <= had // 2 or (ordered and wanted != had):
            queue.prefetch = wanted
            self.session.subscribe(
                queue.name, wanted, ordered, queue.throttling is not None, beyond=queue.urgent_beyond
            )
            if queue.waiting and not queue.has_suspects:  # each return of an event makes it more suspect
                self.share(queue)

    def share(self, queue: QueueState, recall: Callable[[], None] | None = None) -> None:
        """If other consumers take events of the queue too, gives back what we hold beyond what we want, and calls
        ``recall``. A single consumer keeps everything, because returned events would come after newer ones."""
        if recall is not None or len(queue.waiting) > self._room(queue):
            self.settlement.start(self._share(queue, recall))

    async def _share(self, queue: QueueState, recall: Callable[[], None] | None) -> None:
        try:
            shared = await self.session.shared(queue.name)
        except BrokerError:  # the session repairs and logs its connection itself
            return
        if shared:
            self.settlement.give_back(queue.excess(self._room(queue)))
            if recall is not None:
                recall()

    def _room(self, queue: QueueState) -> int:
        """How many events may wait here."""
        return max(0, (queue.prefetch or 0) - self._load(queue.name))

    # Events

    def delivered(self, deliveries: list[Delivery]) -> None:
        """As ``Listener.delivered``."""
        queue = None
        for delivery in deliveries:
            if queue is None or queue.name != delivery.queue:
                queue = self.queues[delivery.queue]
                queue.arrived = True
            event = self.in_flight.arrived(delivery)
            if event.state is State.WAITING and queue.prefetch is None:
                # Not before: if it went back while an executor is replaced, it would return at once, and again.
                self.settlement.give_back([event])
            elif not delivery.named and queue.declaration.once and h.KEY not in delivery.message.headers:
                # With once=True an event is known by its id, so it needs one that stays.
                self.settlement.give_id(event)
            elif queue.order is not None:
                queue.order.arrived(event)
            elif delivery.returns or delivery.message.headers or event.state is not State.WAITING:
                self._turn(event)
            else:
                self._new(event, queue)

    def _turn(self, event: InFlightEvent) -> None:
        """The event may run: no other of its key is before it."""
        delivery = event.delivery
        queue = self.queues[delivery.queue]
        if event.state is State.SETTLED:
            self.settlement.resume(event)
        elif event.state is State.WAITING:
            returned = delivery.returns or delivery.message.headers
            if not (returned and is_suspect(event, queue, self.in_flight, self.settlement)):
                self._new(event, queue)

    def _new(self, event: InFlightEvent, queue: QueueState) -> None:
        if queue.after_outage and event.delivery.returns == 0:
            queue.after_outage = False
        most = queue.declaration.max_bytes
        if len(event.delivery.message.body) > most:
            self.settlement.too_large(event, most)
            return
        if queue.throttling is None or not queue.throttling.throttle.unique:
            queue.add(event)
        elif (other := queue.add_unique(event)) is not None:
            self.settlement.replaced(other)
        if not self._fed:
            asyncio.get_running_loop().call_soon(self._feed)
        self._fed[queue.name] = queue

    def _feed(self) -> None:
        fed, self._fed = self._fed, {}
        for queue in fed.values():
            if queue.throttling is not None:
                slots = queue.declaration.concurrency * max(1, queue.executors)
                for event, delay in queue.throttling.to_postpone(queue.waiting, queue.mean, slots):
                    queue.remove(event)
                    self.settlement.postpone(event, delay)
            queue.feed()

    # The connection

    def lost(self, why: str) -> None:
        """As ``Listener.lost``."""
        log.warning("the broker is gone (%s); reconnecting", why)
        for queue in self.queues.values():
            self._clear(queue)
        stop_at = max(self.session.exclusive_until - STOP_AHEAD, time.monotonic() + STOP_AHEAD)
        for event in self.in_flight.running():
            if event.held and self.queues[event.delivery.queue].is_exclusive(event):
                event.stop_at = stop_at
        self.in_flight.take_back()

    def kept(self, exclusive_until: float) -> None:
        """Gives the workers of ordered and limited events more time until their deliveries are back."""
        for event in self.in_flight.running():
            if not event.void:
                event.stop_at = max(event.stop_at, exclusive_until - STOP_AHEAD)

    def rewound(self) -> None:
        """As ``Listener.rewound``."""
        log.warning(
            "the database may have crashed, failed over or been restored, and lack the workers' writes: each event"
            " that it still has runs again, even if it has finished here"
        )
        self.in_flight.rewind()

    def voided(self, queue: str, why: str, outlasted: bool) -> None:
        """As ``Listener.voided``."""
        its = self.queues[queue]
        its.outlasts = its.outlasts or outlasted
        self._clear(its)
        self.in_flight.take_back(queue)

    def _clear(self, queue: QueueState) -> None:
        """The broker has taken back all events of the queue."""
        queue.after_outage = True
        for event in [] if queue.order is None else queue.order.retrying:
            headers = event.delivery.message.headers
            if h.HELD in headers or h.NEWER_SINCE in headers:  # so that its attempts and its wait are not forgotten
                event.state, event.verdict = State.SETTLED, Reschedule(headers, 0.0)
        queue.clear()

    def regained(self) -> None:
        """As ``Listener.regained``."""
        log.warning("the broker is back")

    def paused(self, queue: str) -> None:
        """As ``Listener.paused``."""
        log.warning("%s is paused; to go on: postroom resume %s", queue, queue)
        self.settlement.give_back(self.queues[queue].withdraw())

    def resumed(self, queue: str) -> None:
        """As ``Listener.resumed``. Deliveries begin again by themselves."""
        log.warning("%s is resumed", queue)

    def recalled(self, queue: str, which: Callable[[Delivery], bool]) -> None:
        """As ``Listener.recalled``."""
        self.settlement.give_back(self.queues[queue].withdraw(lambda event: which(event.delivery)))

    def asked(self, question: Question) -> Answer:
        """As ``Listener.asked``."""
        if isinstance(question, StatusQuestion):
            return self._look(question.queue, question.event)
        if isinstance(question, Cancel):
            if question.how not in tuple(Cancelling):  # a later version's
                return False
            return self._cancel(question.queue, question.event, Cancelling(question.how))
        return [report for report in self.report() if report.queue in (question or [report.queue])]

    def _look(self, queue: str, event_id: str) -> InHand | None:
        for event in self.in_flight.find(queue, event_id):
            headers = event.delivery.message.headers
            running = event.state is not State.WAITING and not self.has_not_started(event)
            attempt, error = h.number(headers, h.ATTEMPTS) + 1, h.text(headers, h.LAST_ERROR)
            return InHand(running, attempt, error, event.progress)
        return None

    def _cancel(self, queue: str, event_id: str, how: Cancelling) -> bool | None:
        found: bool | None = None
        cancel = Cancelled(time.monotonic(), how is Cancelling.BURY)
        for event in self.in_flight.find(queue, event_id):
            if event.state is State.WAITING:
                self.queues[queue].remove(event)
                self.settlement.cancelled(event, cancel, " before it started")
                found = True
            elif event.state is State.RUNNING and not self.queues[queue].is_batch and self.recall(event, how):
                event.cancelled = event.cancelled or cancel  # if it has started, TimeLimits ends it
                found = True
            else:
                found = found or False
        return found
