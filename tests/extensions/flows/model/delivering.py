"""Hands one event at a time to a real consumer, so that the world decides which event runs when.

Each delivery gets a simulated process with Postroom's ``InlineConsumer``, which ends when the event is settled. No
consumer is ever idle, so the clock can skip weeks. The pool of executors and its time limits are not part of this.
"""

import asyncio
import os
import time
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import cache

from postroom import Retry
from postroom.base.policy.blame import ExitCause, ExitKind
from postroom.base.policy.report import ConsumerReport, RunningEventReport
from postroom.base.wire import headers as h
from postroom.brokers.memory import MemorySession
from postroom.brokers.memory.events import QueuedEvent
from postroom.brokers.memory.queue import copy_message
from postroom.brokers.questions import ReportQuestion
from postroom.core.consumer.inline import InlineConsumer
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.executor.executor import declaration_of
from postroom.core.executor.protocol import Failed
from postroom.core.queues import registry
from postroom.core.runtime.handler_loop import HandlerLoop, current_loop
from postroom.errors import BrokerError
from testbed.simulator.kernel import Process, current


@dataclass(eq=False)
class Offer:
    """An event in the broker, with the name of its queue."""

    queue: str
    event: QueuedEvent

    @property
    def message(self):
        return self.event.message

    @property
    def identity(self):
        """Returns a key that is equal for all copies of the event."""
        return self.queue, self.message.id, self.message.body, self.message.headers.get(h.RUNNER)


class Network:
    """Decides which events the broker can deliver. It can delay an event, or deliver it twice."""

    def __init__(self, broker):
        self.broker = broker
        self._not_before = {}
        self._copies = set()
        """Copies that may run beside the original even in an ordered queue, as after a lost claim."""

    def offers(self):
        """Returns the events that may be delivered now, oldest first."""
        offers = [
            Offer(name, event)
            for name in self.broker.queues()
            for event in self._deliverable(name)
            if self._not_before.get(event, 0) <= self.broker.clock()
        ]
        return sorted(offers, key=lambda offer: offer.event.number)

    def _deliverable(self, name):
        """Returns the copies, the events without a key, and the first event of each key that no session holds."""
        busy_keys = {
            h.key(event.message.headers) for session in self.broker.sessions for event in session.held[name].values()
        }
        events = []
        for event in self.broker.queue(name).ready:
            key = h.key(event.message.headers)
            if key is None or key not in busy_keys or event in self._copies:
                events.append(event)
            busy_keys.add(key)
        return events

    def waiting(self):
        """Returns all events that are ready or delayed."""
        queues = {name: self.broker.queue(name) for name in self.broker.queues()}
        return [Offer(name, event) for name, queue in queues.items() for event in (*queue.ready, *queue.delayed)]

    def next_due(self):
        """Returns when the next event becomes available, or None if no event is left."""
        times = [max(offer.event.ready_at, self._not_before.get(offer.event, 0)) for offer in self.waiting()]
        return min((due_at for due_at in times if due_at > self.broker.clock()), default=min(times, default=None))

    def delay(self, offer, seconds):
        self._not_before[offer.event] = self.broker.clock() + seconds

    def duplicate(self, offer, seconds):
        if seconds:
            self.broker.put(offer.queue, [offer.message], seconds)
        else:
            copy = QueuedEvent(offer.event.place, copy_message(offer.message), offer.event.ready_at)
            self._copies.add(copy)
            self.broker.queue(offer.queue).push(copy)


class PassiveSession(MemorySession):
    """A session that never fetches events, because the world delivers them."""

    def wake(self):
        pass


class WatchedSession(PassiveSession):
    """The session of a ``WatchedConsumer``."""

    consumer: WatchedConsumer

    async def receive(self, offer):
        self._broker.sessions.append(self)
        current().process.on_exit.append(self.crash)
        self._broker.queue(offer.queue).ready.remove(offer.event)
        self._listener.on_deliveries([self.hand_out(offer.queue, offer.event)])

    def ask(self, question):
        """Answers at once, because the world may have stopped the consumer's process."""
        answer = Future()
        answer.set_result(
            self._reports() if isinstance(question, ReportQuestion) else self._listener.on_question(question)
        )
        return answer

    def _reports(self):
        """Returns what a whole consumer would report of its running event."""
        deliveries = [event.delivery for event in self.consumer._in_flight.running()]
        return [
            ConsumerReport(str(id(self)), queue, 0.0, 1, None, 0.0, 0, 1, None, None, running=[running])
            for queue, running in (
                (delivery.queue, RunningEventReport(delivery.message.id, 0.0, None, 0)) for delivery in deliveries
            )
        ]

    async def bury(self, delivery, headers):
        """Buries the event. During an outage, it fails instead, and the session then reconnects."""
        world = self.consumer.world
        world.tick()
        if not world.journal.actor.offline:
            return await super().bury(delivery, headers)
        self._listener.on_disconnect("the broker does not answer")
        self._loop.call_later(0.01, self._reconnect, delivery)
        return False

    def _reconnect(self, delivery):
        self.consumer.world.journal.actor.offline = False
        event = super().delete(delivery.queue, delivery.tag)
        event.returns += 1
        self._listener.on_reconnect()
        self._listener.on_deliveries([self.hand_out(delivery.queue, event)])

    async def reschedule(self, delivery, headers, delay):
        """Leaves a retry in place to the next consumer, which comes when the retry is due."""
        if h.KEY not in headers or delivery.tag not in self.held[delivery.queue]:
            return await super().reschedule(delivery, headers, delay)
        self.held[delivery.queue][delivery.tag].message = copy_message(delivery.message, headers)
        self.consumer.world.network.delay(self.consumer.offer, delay)
        self._make_ready(delivery.queue, delivery.tag)
        return True

    def delete(self, queue, tag):
        self._loop.call_soon(os._exit, 0)
        return super().delete(queue, tag)

    def _make_ready(self, queue, tag):
        if self._subscriptions:  # otherwise its process has ended already
            self._loop.call_soon(os._exit, 0)
        super()._make_ready(queue, tag)


class WatchedConsumer(InlineConsumer):
    """Tells the world what it does. Its worker runs in a process of its own, which can die as an executor can."""

    def __init__(self, world, offer):
        loop = asyncio.new_event_loop()
        loop.set_exception_handler(lambda _, context: world.journal.require(False, f"the consumer fails: {context}"))
        super().__init__(world.broker, loop, loop.run_until_complete, ConsumerLog(prints=False))
        self.world = world
        self.offer = offer
        self._session.consumer = self
        current().process.on_exit.append(self._scoreboard.close)

    def run(self):
        self.serve([_declaration(self.offer.queue)])
        self._wait(self._session.receive(self.offer))
        super().run()

    def stop_worker(self):
        for report in self.reports.values():
            report.runner.stopping.set()

    def consume(self, queue, events):
        def execute():
            # A hook of an extension may raise during a fault, which ends a real executor too.
            with suppress(BrokerError, Retry), ExitStack() as stack:
                if self.start(queue.name).runner.kind.is_async:
                    current_loop.set(stack.enter_context(closing(HandlerLoop())))
                InlineConsumer.consume(self, queue, events)
            self.world.tick()

        parent = current().process
        executor = Process(parent.kernel, "executor", execute, parent, parent.environment)
        executor.dies_with_parent = True
        if executor.wait() != 0 or not self.outcomes:
            self.outcomes.clear()
            self._loop.call_soon(self.settlement.settle_crash, *events, ExitCause(ExitKind.SIMULATED))
        for _, outcome, _ in self.outcomes:
            if isinstance(outcome, Failed):
                self.world.journal.log(f"ends with {outcome.kind}: {outcome.error}")

    async def record(self, event, headers):
        for flow in self.world.journal.flows.values():
            if flow.id == event.message.id:
                flow.deaths.append(time.time())
        return await super().record(event, headers)

    def buried(self, event, errors):
        journal = self.world.journal
        journal.require(journal.actor.offline or not errors, f"on_buried has raised {errors!r}")


@cache
def _declaration(queue):
    return declaration_of(registry.assignments()[queue])
