"""Chooses each queue's recovery, and owns what the recoveries of one consumer share."""

from collections.abc import Callable, Mapping

from postroom.brokers.base import Broker
from postroom.brokers.session import Session
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recovery import Recovery
from postroom.core.consumer.state.in_flight import InFlightEvents
from postroom.core.executor.protocol import QueueDeclaration

from .at_most_once import AtMostOnce, RecoveryServices
from .isolation import Isolation
from .orphans import OrphanReporter, Orphans


class Recoveries:
    """Creates the recoveries of one consumer's queues. ``RecoveryServices`` describes ``update_prefetch``."""

    def __init__(
        self,
        broker: Broker,
        session: Session,
        settlement: Settlement,
        in_flight: InFlightEvents,
        queues: Mapping[str, QueueState],
        *,
        update_prefetch: Callable[[QueueState], None],
        is_connected: Callable[[], bool],
    ) -> None:
        self._in_flight = in_flight
        self._services = RecoveryServices(
            session=session,
            settlement=settlement,
            orphans=Orphans(broker, settlement, queues),
            reporter=OrphanReporter(broker, in_flight, queues, is_connected),
            has_peers=broker.other_processes,
            update_prefetch=update_prefetch,
        )

    def for_queue(self, queue: QueueState) -> Recovery:
        if queue.declaration.policy.records_starts:
            return AtMostOnce(queue, self._services)
        return Isolation(queue, self._services.settlement, self._in_flight)

    def fits(self, recovery: Recovery, declaration: QueueDeclaration) -> bool:
        """Returns whether a queue can keep its recovery when a reload gives it this declaration."""
        return isinstance(recovery, AtMostOnce) == declaration.policy.records_starts

    def report_lost_deliveries(self) -> None:
        """Starts to tell other consumers what becomes of the started events whose deliveries this one has lost."""
        self._services.reporter.start()

    async def close(self) -> None:
        """Reports the outcomes that this consumer could not settle."""
        await self._services.reporter.finish()
        await self._services.orphans.close()
