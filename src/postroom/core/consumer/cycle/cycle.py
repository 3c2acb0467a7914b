"""The cycle of an event in a consumer. Read this module first: its methods are in the order in which they run.

1. **Receive.** The broker's session delivers the event, and the consumer makes a record of it.
2. **Admit.** When the event has its turn, it begins to wait for an executor.
3. **Dispatch.** The queue's pool chooses an executor with a free slot, and the event is sent there.
4. **Settle.** The executor reports the outcome, and the event is acknowledged, retried or buried.

Two objects of each queue can take an event out of this cycle. Its *gate* holds the event back for an order or a limit
(see ``gates``), and its *recovery* takes one that may have been running in a process that died (see ``recoveries``).
For a plain job on its first delivery, neither does anything.

Everything runs on the consumer's event loop, and no method here waits.
"""

import asyncio
import time
from collections.abc import Mapping

from postroom.base.policy.verdict import newer_code_reason
from postroom.base.wire import headers as h
from postroom.brokers.session import Delivery
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recovery import NotSent
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightEvents, InFlightState
from postroom.core.executor.protocol import Done, Failed, JobDeclaration, Work

from .holds import Holds
from .missed_ticks import MissedTicks
from .settlement import Settlement


class Cycle:
    """Leads the events of all queues of one consumer from their delivery to their settlement."""

    def __init__(
        self,
        queues: Mapping[str, QueueState],
        active: ActiveQueues[QueueState],
        in_flight: InFlightEvents,
        settlement: Settlement,
        missed_ticks: MissedTicks,
        holds: Holds,
    ) -> None:
        self.turns = 0  # grows whenever events arrive, or one gets its turn
        self._queues = queues
        self._active = active
        self._in_flight = in_flight
        self._settlement = settlement
        self._missed_ticks = missed_ticks
        self._holds = holds
        # The queues that admitted events in this iteration of the loop.
        self._queues_to_feed: dict[str, QueueState] = {}
        self._delivering_queues: set[str] = set()

    # 1. Receive

    def receive(self, deliveries: list[Delivery]) -> None:
        """Records the delivered events, and passes them to their gates, which call ``admit``."""
        self.turns += 1
        queue = None
        doubtful_events: dict[QueueState, list[InFlightEvent]] = {}
        for delivery in deliveries:
            if queue is None or queue.name != delivery.queue:
                queue = self._queues[delivery.queue]
                self._active.add(queue)
                self._delivering_queues.add(queue.name)
            event = self._in_flight.register(delivery)
            # An event in any other state has run here before a connection was lost.
            is_new = event.state is InFlightState.WAITING
            if is_new and queue.gate.has_rate:
                event.refund_rate()  # The gate takes this back when it lets the event start.
            if is_new and delivery.is_duplicate and h.BURYING not in delivery.message.headers:
                self._settlement.drop_duplicate(event, delivery.replaced_by)
            elif is_new and self._in_flight.is_abandoned(event):
                self._settlement.discard_item(event)
            elif is_new and queue.recovery.is_in_doubt(event):
                doubtful_events.setdefault(queue, []).append(event)
            elif is_new and not queue.is_subscribed:
                # The queue is unsubscribed. An event is not returned merely because its executor is being replaced,
                # since the broker would redeliver it in a loop.
                self._settlement.give_back([event])
            elif not delivery.named and queue.declaration.once and h.KEY not in delivery.message.headers:
                # once=True deduplicates by id, so the event needs a stable one.
                self._settlement.give_id(event)
            else:
                queue.gate.receive(event)
        for queue, events in doubtful_events.items():
            queue.recovery.examine(events)

    # 2. Admit

    def admit(self, event: InFlightEvent) -> None:
        """Queues an event whose turn has come for an executor, unless it must not run now. A redelivered event that
        is still running here goes on running."""
        self.turns += 1
        delivery = event.delivery
        queue = self._queues[delivery.queue]
        declaration = queue.declaration
        if event.state is InFlightState.RUNNING:
            return
        if event.state is InFlightState.SETTLED:  # It has ended while its delivery was invalid.
            self._settlement.resume(event)
            return
        if h.BURYING in delivery.message.headers:
            self._settlement.resume_burial(event)
            return
        if len(delivery.message.body) > declaration.max_bytes:
            self._settlement.bury_oversized(event, declaration.max_bytes)
            return
        if h.NOT_BEFORE in delivery.message.headers:
            delay = self._remaining_delay(event, queue)
            if delay:
                if not queue.gate.delay_here(event, delay):
                    self._settlement.postpone(event, delay)
                return
        if queue.subscription.paused:  # The event has waited here for its retry.
            self._settlement.give_back([event, *queue.gate.withdraw_followers(event)])
            return
        if queue.recovery.divert(event):
            return
        if self._holds.postpone_if_held(queue, event):
            return
        if declaration.schedule is not None and self._missed_ticks.drop_if_replaced(event, queue):
            return
        if declaration.jobs and queue.gate.has_rate:
            # In an executor, an event that needs newer code would count as a start, and delay the other jobs.
            reason = _reason_for_newer_code(event, declaration.jobs)
            if reason:
                self._settlement.postpone_for_newer_code(event, reason)
                return
        delay = queue.gate.start_delay(event)
        if delay:
            self._settlement.postpone(event, delay)
            return
        duplicate = queue.gate.add(event)
        if duplicate is not None:
            self._settlement.drop_duplicate(duplicate, queue.waiting.find_replacement_id(duplicate))
        if not self._queues_to_feed:
            asyncio.get_running_loop().call_soon(self._feed)
        self._queues_to_feed[queue.name] = queue

    def _remaining_delay(self, event: InFlightEvent, queue: QueueState) -> float:
        """Returns the rest of an event's delay, if it has waited in another consumer, or in a line that a deploy has
        removed."""
        if queue.gate.retries_in_broker(event):
            return 0.0
        due_at = h.moment(event.delivery.message.headers, h.NOT_BEFORE) or 0.0
        return max(0.0, due_at - self._settlement.moment().now)

    # 3. Dispatch

    def _feed(self) -> None:
        """Tells the pools that events wait, once for all that have arrived together. A pool's ``Dispatcher`` takes as
        many from each queue's gate as its executors have room for, and the pool then calls ``dispatch``."""
        queues = self._queues_to_feed.values()
        self._queues_to_feed = {}
        for queue in queues:
            for event, delay in queue.gate.take_postponed():
                self._settlement.postpone(event, delay)
        for pool in dict.fromkeys(queue.pool for queue in queues):
            if pool is not None:
                pool.feed()

    def dispatch(
        self, queue: QueueState, events: list[InFlightEvent], executor: ExecutorProcess, work: Work, not_sent: NotSent
    ) -> None:
        """Sends ``work``, which has these events of the queue, to the executor that the pool has chosen."""
        queue.recovery.send(executor, events, work, not_sent)
        surplus = queue.gate.find_rate_surplus(events)
        if surplus:
            self._settlement.give_back(queue.withdraw(surplus.__contains__))

    # 4. Settle

    def settle(self, queue: QueueState, events: list[InFlightEvent], outcome: Done | Failed) -> None:
        """Takes the outcome that an executor has reported for these events of the queue.

        The ``Settlement`` acknowledges a success. After a failure it has the broker store a retry or a dead letter,
        as ``policy.verdict`` decides. Then it tells the gate, which admits the next event of the key. The pool adapts
        the queue's prefetch to the run time, so the broker delivers about a second of further work, and the cycle
        begins again.
        """
        self._holds.begin(queue, events, outcome)
        self._settlement.settle(events, outcome)

    # Signs of life, for the watchdog

    def take_delivering_queues(self) -> set[str]:
        """Returns the names of the queues that have delivered since the previous call."""
        names = self._delivering_queues
        self._delivering_queues = set()
        return names

    def has_delivered(self, queue: str) -> bool:
        """Returns whether the queue has delivered since ``take_delivering_queues`` was last called."""
        return queue in self._delivering_queues


def _reason_for_newer_code(event: InFlightEvent, jobs: dict[str, JobDeclaration]) -> str:
    """Returns why an event of a shared queue needs newer code, or an empty string. One that has expired or names no
    job is left to an executor, which ends it."""
    headers = event.delivery.message.headers
    name = h.name_of(headers)
    if not name or h.has_expired(headers, time.time()):
        return ""
    known_version = jobs[name].version if name in jobs else None
    return newer_code_reason(headers, known_version)
