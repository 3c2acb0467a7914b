"""Creates and connects the parts that every consumer has, with or without executors."""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Mapping
from typing import Any

from msgspec import Struct

from postroom.base.policy.report import ConsumerReport
from postroom.base.policy.verdict import Moment
from postroom.brokers.base import Broker
from postroom.brokers.session import Session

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
from .session.pause_log import PauseLog
from .session.served_queues import ServedQueues
from .session.subscriptions import Subscriptions
from .state.active_queues import ActiveQueues
from .state.in_flight import InFlightEvents
from .until_empty import DrainMonitor


class ConsumerParts(Struct, frozen=True, kw_only=True):
    """The connected parts of a consumer, as ``assemble`` returns them.

    The caller takes the parts that it needs, and neither keeps this record nor passes it on. In that way, each class
    names its collaborators in its signature.
    """

    session: Session
    queues: Mapping[str, QueueState]
    active: ActiveQueues[QueueState]
    in_flight: InFlightEvents
    cycle: Cycle
    settlement: Settlement
    holds: Holds
    subscriptions: Subscriptions
    served_queues: ServedQueues
    schedules: SchedulePublishers
    until_empty: DrainMonitor
    disconnect: Callable[[], Coroutine[Any, Any, None]]


def assemble(
    broker: Broker,
    loop: asyncio.AbstractEventLoop,
    name: str,
    log: ConsumerLog,
    hooks: Hooks,
    *,
    connection_name: str = "",
    executors: Executors | None = None,
    report: Callable[[Collection[str]], list[ConsumerReport]] = lambda queues: [],
    moment: Callable[[], Moment] = current_moment,
) -> ConsumerParts:
    """Creates and connects the parts of the consumer ``name``. Its session is not open yet.

    ``executors`` is None if handlers run in this process. ``report`` answers requests for the status of queues.
    ``hooks`` are called when an event is buried, and ``moment`` supplies the time and the random number of a verdict.
    """
    queues: dict[str, QueueState] = {}
    active = ActiveQueues[QueueState]()
    in_flight = InFlightEvents()
    listener = SessionListener(PauseLog(broker, loop))
    session = broker.session(loop, listener, connection_name or name)
    settlement = Settlement(session, in_flight, queues, log, hooks, moment)

    # The holds and the subscriptions call each other, so these functions look the subscriptions up later.
    holds = Holds(
        session,
        settlement,
        executors,
        unsubscribe=lambda queue: subscriptions.stop_taking(queue),
        subscribe=lambda queue: subscriptions.update_prefetch(queue),
    )
    subscriptions: Subscriptions = Subscriptions(
        session=session, active=active, settlement=settlement, holds=holds, executors=executors
    )
    missed_ticks = MissedTicks(queues, settlement, executors.load if executors else lambda _: 0)
    cycle = Cycle(queues, active, in_flight, settlement, missed_ticks, holds)
    recoveries = Recoveries(
        broker,
        session,
        settlement,
        in_flight,
        queues,
        update_prefetch=subscriptions.update_prefetch,
        is_connected=lambda: listener.is_connected,
    )
    served_queues = ServedQueues(
        broker=broker,
        session=session,
        queues=queues,
        active=active,
        in_flight=in_flight,
        cycle=cycle,
        subscriptions=subscriptions,
        recoveries=recoveries,
    )
    responder = QuestionResponder(
        name=name,
        queues=queues,
        in_flight=in_flight,
        settlement=settlement,
        executors=executors,
        log=log,
        report=report,
    )
    listener.attach(
        session=session,
        queues=queues,
        in_flight=in_flight,
        cycle=cycle,
        settlement=settlement,
        holds=holds,
        subscriptions=subscriptions,
        recoveries=recoveries,
        answers=responder,
    )

    schedules = SchedulePublishers(broker, missed_ticks.is_blocked)
    until_empty = DrainMonitor(
        broker=broker,
        session=session,
        queues=queues,
        in_flight=in_flight,
        cycle=cycle,
        settlement=settlement,
        holds=holds,
        schedules=schedules,
        is_connected=lambda: listener.is_connected,
    )

    async def disconnect() -> None:
        await recoveries.close()  # This reports the outcomes that the consumer could not settle.
        await session.close()

    return ConsumerParts(
        session=session,
        queues=queues,
        active=active,
        in_flight=in_flight,
        cycle=cycle,
        settlement=settlement,
        holds=holds,
        subscriptions=subscriptions,
        served_queues=served_queues,
        schedules=schedules,
        until_empty=until_empty,
        disconnect=disconnect,
    )
