"""Creates and connects the parts that every consumer has, with or without executors."""

import asyncio
import socket
from collections.abc import Callable, Collection

from postroom.base.policy.report import ConsumerReport
from postroom.base.policy.verdict import Moment
from postroom.brokers.base import Broker

from .cycle.cycle import Cycle
from .cycle.holds import Holds
from .cycle.hook_calls import Hooks
from .cycle.missed_ticks import MissedTicks
from .cycle.settlement import Settlement, current_moment
from .processes.executors import Executors
from .queue_state import QueueState
from .recording.log import ConsumerLog
from .recoveries.factory import Recoveries
from .schedules.schedule_publisher import SchedulePublishers
from .session.answers import QuestionResponder
from .session.listener import SessionListener
from .session.outbox_forwarder import DrainOutboxes, OutboxForwarder
from .session.pause_log import PauseLog
from .session.served_queues import ServedQueues
from .session.subscriptions import Subscriptions
from .state.active_queues import ActiveQueues
from .state.in_flight import InFlightEvents
from .until_empty import DrainMonitor


class ConsumerParts:
    """The connected parts of the consumer ``name``. Its session is not open yet.

    ``executors`` is None if handlers run in this process. ``report`` answers requests for the status of queues.
    ``hooks`` are called when an event is buried, and ``moment`` supplies the time and the random number of a verdict.
    ``drain_outboxes`` is None in a test, whose events no relay forwards.

    The caller takes the parts that it needs, and neither keeps this object nor passes it on. In that way, each class
    names its collaborators in its signature.
    """

    def __init__(
        self,
        broker: Broker,
        loop: asyncio.AbstractEventLoop,
        name: str,
        log: ConsumerLog,
        hooks: Hooks,
        *,
        connection_name: str = "",
        executors: Executors | None = None,
        drain_outboxes: DrainOutboxes | None = None,
        report: Callable[[Collection[str]], list[ConsumerReport]] = lambda queues: [],
        moment: Callable[[], Moment] = current_moment,
    ) -> None:
        self.name = f"{name} on {socket.gethostname()}"
        self.queues: dict[str, QueueState] = {}
        self.active = ActiveQueues[QueueState]()
        self.in_flight = InFlightEvents()
        listener = SessionListener(PauseLog(broker, loop))
        self.session = broker.session(loop, listener, connection_name or name)
        self.settlement = Settlement(self.session, self.in_flight, self.queues, log, hooks, moment)

        # The holds and the subscriptions call each other, so these functions look the subscriptions up later.
        self.holds = Holds(
            self.session,
            self.settlement,
            executors,
            unsubscribe=lambda queue: self.subscriptions.stop_taking(queue),
            subscribe=lambda queue: self.subscriptions.update_prefetch(queue),
        )
        self.subscriptions: Subscriptions = Subscriptions(
            session=self.session,
            active=self.active,
            settlement=self.settlement,
            holds=self.holds,
            executors=executors,
        )
        missed_ticks = MissedTicks(self.queues, self.settlement, executors.load if executors else lambda _: 0)
        self.cycle = Cycle(self.queues, self.active, self.in_flight, self.settlement, missed_ticks, self.holds)
        self._recoveries = Recoveries(
            broker,
            self.session,
            self.settlement,
            self.in_flight,
            self.queues,
            update_prefetch=self.subscriptions.update_prefetch,
            is_connected=lambda: listener.is_connected,
        )
        self.served_queues = ServedQueues(
            broker=broker,
            session=self.session,
            queues=self.queues,
            active=self.active,
            in_flight=self.in_flight,
            cycle=self.cycle,
            subscriptions=self.subscriptions,
            recoveries=self._recoveries,
        )
        responder = QuestionResponder(
            name=self.name,
            queues=self.queues,
            in_flight=self.in_flight,
            settlement=self.settlement,
            executors=executors,
            log=log,
            report=report,
        )
        listener.attach(
            session=self.session,
            queues=self.queues,
            in_flight=self.in_flight,
            cycle=self.cycle,
            settlement=self.settlement,
            holds=self.holds,
            subscriptions=self.subscriptions,
            recoveries=self._recoveries,
            answers=responder,
            outboxes=None if drain_outboxes is None else OutboxForwarder(self.queues, drain_outboxes),
        )

        self.schedules = SchedulePublishers(broker, missed_ticks.is_blocked)
        self.until_empty = DrainMonitor(
            broker=broker,
            session=self.session,
            queues=self.queues,
            in_flight=self.in_flight,
            cycle=self.cycle,
            settlement=self.settlement,
            holds=self.holds,
            schedules=self.schedules,
            is_connected=lambda: listener.is_connected,
        )

    async def disconnect(self) -> None:
        await self._recoveries.close()  # This reports the outcomes that the consumer could not settle.
        await self.session.close()
