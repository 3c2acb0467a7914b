"""An event that is suspected of a crash runs alone, so that no other event is blamed if it crashes again."""

import asyncio
from types import SimpleNamespace

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.session import Delivery
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.pool.quarantine import Quarantine
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.consumer.state.in_flight import InFlightEvents, PendingCancellation
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.options import HandlerKind
from tests.core.consumer.queue_states import NoHooks, queue_state


def test_a_marked_event_that_is_cancelled_before_it_begins_does_not_run():
    async def cancel():
        queue = queue_of("one")
        in_flight = InFlightEvents()
        settlement = Settlement(SimpleNamespace(ack=list), in_flight, {"one": queue}, ConsumerLog(), NoHooks())
        quarantine = create_quarantine(SimpleNamespace(all=[]), {"one": queue}, queue.active, settlement)
        quarantine.executors = [
            SimpleNamespace(accepts_events=True, workload=SimpleNamespace(events={}), is_quarantine=True)
        ]
        event = in_flight.register(Delivery("one", Message("one", b"{}", {h.SUSPECT: True}, 0.0), 0, 1))
        quarantine.add_suspect(event)
        settlement.settle_cancellation(event, PendingCancellation(0.0, bury=False))
        assert await soon(lambda: not queue.suspects.marked)
        assert not queue.suspects.groups

    asyncio.run(cancel())


def create_quarantine(executors, queues, active, settlement):
    return Quarantine(
        pool=SimpleNamespace(stopping=False, serves=lambda queue: True),
        members=SimpleNamespace(executors=[]),
        executors=executors,
        queues=queues,
        active=active,
        settlement=settlement,
        subscriptions=SimpleNamespace(update_prefetch=lambda queue: None),
        log=ConsumerLog(),
    )


def queue_of(name, active=None):
    queue = queue_state(
        QueueDeclaration(
            name=name, kind=HandlerKind.FUNCTION, max_attempts=3, backoff=1, max_crashes=3, max_bytes=1000
        ),
        active,
    )
    queue.subscription.is_open = True
    return queue


async def soon(condition):
    """Whether this comes true within a few turns of the loop."""
    for _ in range(20):
        if condition():
            return True
        await asyncio.sleep(0)
    return False
