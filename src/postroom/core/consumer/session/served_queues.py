"""Creates the state of each queue that a consumer serves, and updates it after a reload."""

import os
import socket
import time

from postroom.base.policy.failures import Origin
from postroom.brokers.base import Broker
from postroom.core.consumer.choice import require_support
from postroom.core.consumer.cycle.cycle import Cycle
from postroom.core.consumer.gates.gate import Gate
from postroom.core.consumer.gates.keyed import gate_for
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recoveries.choice import Recoveries
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.executor.protocol import QueueDeclaration

from .subscriptions import Subscriptions


class ServedQueues:
    """The only writer of ``queues``, which the other parts read. A queue stays in it after it is dropped, because
    its events may still be running."""

    def __init__(
        self,
        *,
        broker: Broker,
        queues: dict[str, QueueState],
        active: ActiveQueues[QueueState],
        cycle: Cycle,
        subscriptions: Subscriptions,
        recoveries: Recoveries,
    ) -> None:
        self._broker = broker
        self._queues = queues
        self._active = active
        self._cycle = cycle
        self._subscriptions = subscriptions
        self._recoveries = recoveries

    def serve(self, declarations: list[QueueDeclaration]) -> None:
        """Sets the queues that this consumer serves, and unsubscribes from all others. Raises
        DeclarationError if the broker cannot enforce their options."""
        require_support(declarations, self._broker)
        origin = Origin(socket.gethostname(), os.getpid(), time.time())
        now = time.monotonic()
        for declaration in declarations:
            if declaration.name in self._queues:
                self._queues[declaration.name].gate.change(declaration)
                self._subscriptions.keep(self._queues[declaration.name])
            else:
                self._queues[declaration.name] = QueueState(
                    declaration, self._active, origin, now, self._create_gate, self._recoveries.for_queue
                )
        for name in sorted(self._queues.keys() - {declaration.name for declaration in declarations}):
            self._subscriptions.drop(self._queues[name])

    def _create_gate(self, queue: QueueState) -> Gate:
        return gate_for(queue, self._broker, self._cycle.admit, lambda: self._subscriptions.update_prefetch(queue))
