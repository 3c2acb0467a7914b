"""Passes each call of the broker's session to the parts of the consumer that it concerns."""

import logging
import time
from collections.abc import Callable, Mapping
from typing import Final

from postroom.brokers.questions import Answer, Question
from postroom.brokers.session import Delivery, Session
from postroom.core.consumer.cycle.cycle import Cycle
from postroom.core.consumer.cycle.holds import Holds
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recoveries.factory import Recoveries
from postroom.core.consumer.state.in_flight import InFlightEvents

from .answers import QuestionResponder
from .outbox_forwarder import OutboxForwarder
from .pause_log import PauseLog
from .subscriptions import Subscriptions

log = logging.getLogger("postroom")

STOP_AHEAD: Final = 2.0
"""After a lost connection, a handler is stopped this many seconds before another consumer may get its key. The
consumer gets at least as long to reconnect."""


class SessionListener:
    """The consumer's ``Listener``, which documents the callbacks.

    A session is created with its listener, and the other parts are created with the session. So the listener gets
    them through ``attach``, which must be called before the session is opened.
    """

    def __init__(self, pause_log: PauseLog) -> None:
        self._pause_log = pause_log
        self.is_connected = True

    def attach(
        self,
        *,
        session: Session,
        queues: Mapping[str, QueueState],
        in_flight: InFlightEvents,
        cycle: Cycle,
        settlement: Settlement,
        holds: Holds,
        subscriptions: Subscriptions,
        recoveries: Recoveries,
        answers: QuestionResponder,
        outboxes: OutboxForwarder | None,
    ) -> None:
        self._session = session
        self._queues = queues
        self._in_flight = in_flight
        self._cycle = cycle
        self._settlement = settlement
        self._holds = holds
        self._subscriptions = subscriptions
        self._recoveries = recoveries
        self._answers = answers
        self._outboxes = outboxes

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        for name in {delivery.queue for delivery in deliveries}:
            queue = self._queues[name]
            if queue.subscription.paused:
                self._pause_log.note(name, is_paused=False)
                self._subscriptions.note_resumed(queue)
        self._cycle.receive(deliveries)

    def on_disconnect(self, why: str) -> None:
        log.warning("the broker is gone (%s). The worker is reconnecting, and gets no new jobs until then", why)
        self.is_connected = False
        for queue in self._queues.values():
            self._clear(queue)
        stop_at = max(self._session.exclusive_until - STOP_AHEAD, time.monotonic() + STOP_AHEAD)
        for event in self._in_flight.running():
            if event.is_delivery_valid and self._queues[event.delivery.queue].gate.is_exclusive(event):
                event.must_stop_by(stop_at)
        self._in_flight.take_back()

    def on_lease_extended(self, exclusive_until: float) -> None:
        """Delays the time at which running ordered and limited events are killed after a lost connection, because the
        broker keeps their keys for this consumer until the monotonic time ``exclusive_until``."""
        for event in self._in_flight.running():
            if not event.is_outcome_stale:
                event.must_stop_by(max(event.stop_at, exclusive_until - STOP_AHEAD))

    def on_database_reset(self) -> None:
        log.warning(
            "the database may have crashed, failed over or been restored, and lost its latest writes. Every job that "
            "the database lists as unfinished runs again, even if this worker has finished it. Check jobs that must "
            "not run twice"
        )
        self._in_flight.rewind()

    def on_subscription_lost(self, queue: str, why: str, outlasted: bool) -> None:
        if outlasted:
            self._queues[queue].recovery.note_broker_timeout()
        self._clear(self._queues[queue])
        self._in_flight.take_back(queue)
        self._recoveries.report_lost_deliveries()

    def _clear(self, queue: QueueState) -> None:
        """Forgets the queue's waiting events, because the broker will redeliver them."""
        queue.recovery.note_outage()
        queue.clear()

    async def forward_outboxes(self) -> None:
        if self._outboxes is not None:
            await self._outboxes.forward()

    def on_reconnect(self) -> None:
        log.warning("the broker is back")
        self.is_connected = True
        self._recoveries.report_lost_deliveries()

    def on_pause(self, queue: str) -> None:
        self._pause_log.note(queue, is_paused=True)
        self._holds.forget_reported(self._queues[queue])
        self._subscriptions.note_paused(self._queues[queue])
        self._holds.give_back(self._queues[queue])

    def on_hold(self, queue: str, seconds: float) -> None:
        self._pause_log.note(queue, is_paused=False)
        self._subscriptions.note_paused(self._queues[queue])
        self._holds.note_reported(self._queues[queue], seconds)

    def on_resume(self, queue: str) -> None:
        if self._holds.forget_reported(self._queues[queue]):
            log.info("%s is no longer held", queue)
        self._pause_log.note(queue, is_paused=False)
        self._subscriptions.note_resumed(self._queues[queue])

    def on_recall(self, queue: str, which: Callable[[Delivery], bool]) -> None:
        state = self._queues[queue]
        if state.gate.returns_in_place:
            self._holds.give_back(state, lambda event: which(event.delivery))
        else:
            self._settlement.give_back(state.withdraw(lambda event: which(event.delivery)))

    def count_free_slots(self, queue: str) -> int:
        state = self._queues[queue]
        return 0 if state.pool is None else state.pool.count_free_slots(state)

    def has_schemas(self, queue: str) -> bool:
        state = self._queues.get(queue)
        return state is not None and state.declaration.has_schemas

    def on_question(self, question: Question) -> Answer:
        return self._answers.answer(question)
