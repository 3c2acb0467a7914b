"""Creates the state of each queue that a consumer serves, and updates it after a reload."""

import asyncio
import logging
import os
import socket
import time
from typing import Final

from postroom.base.policy.failures import Origin
from postroom.base.system.background_tasks import BackgroundTasks
from postroom.brokers.base import Broker
from postroom.brokers.session import Session
from postroom.core.consumer.cycle.cycle import Cycle
from postroom.core.consumer.gates.gate import Gate
from postroom.core.consumer.gates.keyed_gates import Gates
from postroom.core.consumer.queue_selection import require_support
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recoveries.factory import Recoveries
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.consumer.state.in_flight import InFlightEvents
from postroom.core.executor.protocol import QueueDeclaration

from .subscriptions import Subscriptions

log = logging.getLogger("postroom")

DRAIN_INTERVAL: Final = 0.1  # seconds between two checks whether a draining queue still has events in flight


class ServedQueues:
    """Keeps the states of a consumer's queues in step with their declarations.

    Only this class changes ``queues``, which the other parts read. A queue stays in it after it is dropped, because
    its events may still be running.

    If a reload needs another gate or recovery for a queue, that queue is *drained* first: it takes no events until
    those in flight have ended under the rules with which they began.
    """

    def __init__(
        self,
        *,
        broker: Broker,
        session: Session,
        queues: dict[str, QueueState],
        active: ActiveQueues[QueueState],
        in_flight: InFlightEvents,
        cycle: Cycle,
        subscriptions: Subscriptions,
        recoveries: Recoveries,
    ) -> None:
        self._broker = broker
        self._session = session
        self._queues = queues
        self._active_queues = active
        self._in_flight = in_flight
        self._gates = Gates(broker, cycle.admit)
        self._subscriptions = subscriptions
        self._recoveries = recoveries
        self._drains: dict[QueueState, BackgroundTasks] = {}

    def serve(self, declarations: list[QueueDeclaration]) -> None:
        """Sets the queues that this consumer serves, and unsubscribes from all others. Raises
        DeclarationError if the broker cannot enforce their options."""
        require_support(declarations, self._broker)
        origin = Origin(socket.gethostname(), os.getpid(), time.time())
        now = time.monotonic()
        for declaration in declarations:
            if declaration.name in self._queues:
                self._apply_declaration(self._queues[declaration.name], declaration)
                self._subscriptions.keep(self._queues[declaration.name])
            else:
                self._queues[declaration.name] = QueueState(
                    declaration, self._active_queues, origin, now, self._create_gate, self._recoveries.for_queue
                )
        for name in sorted(self._queues.keys() - {declaration.name for declaration in declarations}):
            self._subscriptions.drop(self._queues[name])

    def _apply_declaration(self, queue: QueueState, declaration: QueueDeclaration) -> None:
        """Applies a reload's declaration, now or after a drain. It supersedes one that still waits for its drain, so
        a rollback takes effect at once."""
        if queue in self._drains:
            self._drains.pop(queue).cancel()
        queue.redeclare(declaration)
        if queue.gate.can_change(declaration) and self._recoveries.fits(queue.recovery, declaration):
            queue.gate.change(declaration)
            self._subscriptions.end_draining(queue)
            return
        log.info("%s has new options, and starts no job in this worker until its running jobs have ended", queue.name)
        self._subscriptions.begin_draining(queue)
        self._drains[queue] = BackgroundTasks()
        self._drains[queue].start(self._renew_after_drain(queue))

    async def _renew_after_drain(self, queue: QueueState) -> None:
        await self._session.flush()  # Deliveries may be on their way.
        while self._in_flight.ids_in(queue.name):
            await asyncio.sleep(DRAIN_INTERVAL)
            self._subscriptions.stop_taking(queue)  # An event that has failed meanwhile may await its retry here.
        await self._session.flush()
        del self._drains[queue]
        recovery = queue.recovery
        if not self._recoveries.fits(recovery, queue.declaration):
            recovery = self._recoveries.for_queue(queue)
        queue.resume_with(self._create_gate(queue), recovery)
        self._subscriptions.end_draining(queue)
        self._subscriptions.update_prefetch(queue)
        log.info("the new options of %s are in force", queue.name)

    def _create_gate(self, queue: QueueState) -> Gate:
        return self._gates.for_queue(queue, on_retrying=lambda: self._subscriptions.update_prefetch(queue))
