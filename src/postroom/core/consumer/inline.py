"""A consumer without executors, for ``worker --in-process`` and for draining queues in tests.

Handlers run in the consumer's process, one event or batch at a time, without time limits. Deliveries, verdicts and
queue limits work as in any other consumer.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple

from postroom.base.policy.verdict import Moment
from postroom.base.wire.headers import is_suspect
from postroom.base.wire.message import Headers, Message
from postroom.brokers.base import Broker
from postroom.brokers.session import Delivery
from postroom.core.executor import burial
from postroom.core.executor.async_handlers import consume_here
from postroom.core.executor.consume import consume_batch, consume_one
from postroom.core.executor.lifespans import Lifespans
from postroom.core.executor.protocol import Done, Failed, Item, Logged, QueueDeclaration, UsedDatabase
from postroom.core.executor.report import OutcomeReport
from postroom.core.executor.runner import QueueRunner
from postroom.core.executor.scoreboard import SENT, Scoreboard, new_scoreboard_file
from postroom.core.executor.slot import Slot
from postroom.core.queues import registry
from postroom.core.runtime.ending import Interest

from .assembly import ConsumerParts
from .cycle.settlement import current_moment
from .planning.planner import plan_inline
from .queue_state import QueueState
from .recording.log import ConsumerLog, describe_event
from .session.outbox_forwarder import DrainOutboxes
from .sizing.size import PoolSize
from .state.in_flight import InFlightEvent

log = logging.getLogger("postroom")

FINISH_TIMEOUT = 2.0  # seconds to settle the remaining events at shutdown
MIN_WAKEUP_DELAY = 0.001  # seconds

Callback = Callable[[], None]


class InlineOutcome(NamedTuple):
    """The events of one run, their outcome, and the exception that the handler raised, if any."""

    events: list[InFlightEvent]
    outcome: Done | Failed
    error: BaseException | None


class InlineConsumer:
    """Runs handlers on the thread that calls ``run``, and everything else on ``loop``. ``wait`` must run a coroutine
    on that loop and return its result. Async handlers run on ``current_loop``, which the caller sets."""

    def __init__(
        self,
        broker: Broker,
        loop: asyncio.AbstractEventLoop,
        wait: Callable[[Coroutine[Any, Any, Any]], Any],
        log: ConsumerLog,
        moment: Callable[[], Moment] = current_moment,
        *,
        drain_outboxes: DrainOutboxes | None = None,
    ) -> None:
        self.reports: dict[str, OutcomeReport] = {}
        parts = ConsumerParts(broker, loop, "in-process", log, self, drain_outboxes=drain_outboxes, moment=moment)
        self.schedules = parts.schedules
        self.until_empty = parts.until_empty
        self.settlement = parts.settlement
        self._session = parts.session
        self._queues = parts.queues
        self._in_flight = parts.in_flight
        self._cycle = parts.cycle
        self._holds = parts.holds
        self._subscriptions = parts.subscriptions
        self._served_queues = parts.served_queues
        self._disconnect = parts.disconnect
        self._log = log
        self._loop = loop
        self._wait = wait
        self._lifespans = Lifespans()
        self._scoreboard = Scoreboard(new_scoreboard_file(), 1)
        self._scoreboard.may_be_paused[1] = True  # This consumer may not hear of a pause while a handler runs.
        self._slot = Slot(self._scoreboard)
        self._messages: list[Done | Failed | Logged | UsedDatabase] = []  # what an executor would send
        self._errors: dict[int, BaseException] = {}  # what handlers have raised, by the place of the event
        self.outcomes: list[InlineOutcome] = []
        self._hook_calls: deque[Callback] = deque()  # pending calls of on_buried hooks
        self._wakeup = asyncio.Event()
        self._is_stopping = False
        self._finish_task: asyncio.Task[None] | None = None

    async def open(self, declarations: list[QueueDeclaration]) -> None:
        await self._session.open()
        self.serve(declarations)

    def accept_slot_offers(self) -> None:
        """Has each handler leave that offers its slot, since nothing here can tell whether an event needs it."""
        self._scoreboard.accept_offer(slot=0, place=1)

    def run(self) -> None:
        """Runs handlers and hooks on this thread until ``stop``. Then disconnects, and stops the handlers and
        lifespans."""
        try:
            while (callback := self._wait(self._next_callback())) is not None:
                callback()
        finally:
            self._leave_broker()
            try:
                for report in self.reports.values():
                    report.runner.stop()
            finally:
                self._lifespans.stop()

    def _leave_broker(self) -> None:
        self._wait(self._disconnect())

    def close(self) -> None:
        """Frees this consumer's memory, after ``run`` has returned."""
        self._scoreboard.close()

    def stop(self) -> None:
        """Stops taking events. ``run`` returns once the current ones are settled. Call this on the loop."""
        self._is_stopping = True
        for report in list(self.reports.values()):
            report.runner.stopping.set()
        self._wakeup.set()

    def serve(self, declarations: list[QueueDeclaration]) -> None:
        """Subscribes to these queues. Call this on the loop."""
        self._served_queues.serve(declarations)
        new_queues = [queue for queue in self._queues.values() if not queue.is_subscribed]
        plan = plan_inline([queue.declaration for queue in new_queues])
        PoolSize(plan).serve(new_queues, [])
        for queue in new_queues:
            queue.join(self)
            self._subscriptions.subscribe(queue, 1)

    def feed(self) -> None:
        self._wakeup.set()

    def count_free_slots(self, queue: QueueState) -> int:
        return 0  # Its one slot is no reason to move keys here.

    def isolate(self, suspect: InFlightEvent) -> bool:
        return False

    def running_suspects(self, queue: QueueState) -> list[InFlightEvent]:
        return []

    async def _next_callback(self) -> Callback | None:
        """Settles finished events, then waits for and returns the next function to call on the handlers' thread: a
        burial hook, or the run of an event or batch. Returns None once the shutdown is complete."""
        outcomes = self.outcomes
        self.outcomes = []
        self.settle(outcomes)
        while not self._has_ended():
            if self._hook_calls:
                return self._hook_calls.popleft()
            if not self._is_stopping:
                for _, queue in sorted(self._queues.items()):
                    events = self.take(queue)
                    if events and await self._prepare_start(queue, events):
                        return partial(self.consume, queue, events)
            elif self._finish_task is None:
                self._finish_task = self._loop.create_task(self._finish())
            self._wakeup.clear()
            await self._wakeup.wait()
        return None

    def _has_ended(self) -> bool:
        return self._finish_task is not None and self._finish_task.done()

    async def _prepare_start(self, queue: QueueState, events: list[InFlightEvent]) -> bool:
        """Marks the events as running, and records their start. If that fails, puts them back and returns False."""
        for event in events:
            event.start()
        if not await queue.recovery.record_starts(events):
            self.settlement.wait_again(events)
            self._loop.call_soon(self._wakeup.set)
            return False
        for event in events:
            if is_suspect(event.delivery.message.headers):
                await self.settlement.note_alone(event)
        return True

    def take(self, queue: QueueState) -> list[InFlightEvent]:
        """Removes and returns the queue's next event or batch, or an empty list if none may start now."""
        if queue.suspects.groups:
            return queue.suspects.take_group()
        if not queue.waiting:
            return []
        events, delay = queue.gate.take(1, lambda _: ((), ()))  # There are no executors that could hold events.
        if delay is not None:
            self._loop.call_later(max(MIN_WAKEUP_DELAY, delay), self._wakeup.set)
        return events

    def settle(self, outcomes: list[InlineOutcome]) -> None:
        for events, outcome, _ in outcomes:
            self._cycle.settle(self._queues[outcome.queue], events, outcome)

    async def _finish(self) -> None:
        for queue in self._queues.values():
            self._subscriptions.unsubscribe(queue)
        await self.settlement.tasks.wait(FINISH_TIMEOUT)  # The broker redelivers what stays unsettled.
        self._wakeup.set()

    def stores_endings(self, queue: str, headers: Headers) -> bool:
        return bool(burial.recorders(queue, headers))

    async def record(self, event: Delivery, headers: Headers) -> str:
        """Has the extensions store an ending on the handlers' thread. Returns their errors as text, or an empty
        string."""
        if not self.stores_endings(event.queue, headers):
            return ""
        errors = await self._call_hooks(burial.record, event, headers)
        return "; ".join(map(repr, errors))

    async def notify(self, event: Delivery, headers: Headers) -> None:
        """Runs the application's ``on_buried`` hooks on the handlers' thread, and logs what they raise."""
        if burial.observers(Interest.DEAD_LETTERS):
            await self._call_hooks(partial(burial.notify, lifespans=self._lifespans), event, headers)

    async def _call_hooks(
        self, hooks: Callable[[str, Message], list[BaseException]], event: Delivery, headers: Headers
    ) -> list[BaseException]:
        """Calls the hooks on the thread that runs the handlers, and returns what they have raised."""
        letter = Item(event.message.id, event.message.body, headers, event.message.published, 0, event.epoch)
        errors_future: asyncio.Future[list[BaseException]] = self._loop.create_future()

        def call() -> None:
            errors = hooks(event.queue, letter)
            self.buried(event, errors)
            self._loop.call_soon_threadsafe(errors_future.set_result, errors)

        self._hook_calls.append(call)
        self._wakeup.set()
        return await errors_future

    # On the thread that runs the handlers

    def buried(self, event: Delivery, errors: list[BaseException]) -> None:
        """Logs the exceptions that the ``on_buried`` hooks raised for this event."""
        for error in errors:
            log.error(
                "%s: an on_buried function raised an error, and is not called again for this dead letter",
                describe_event(event),
                exc_info=error,
            )

    def start(self, queue: str) -> OutcomeReport:
        """Starts the lifespans and the queue's handler, and returns the handler's ``OutcomeReport``. Exceptions from
        their setup propagate."""
        self._lifespans.start()
        report = OutcomeReport(
            self.runner_for(queue),
            self._scoreboard,
            lambda *outcomes: self._messages.extend(outcomes),
            errors=self._errors,
        )
        self.reports[queue] = report
        return report

    def runner_for(self, queue: str) -> QueueRunner:
        return QueueRunner(registry.assignments()[queue])

    def consume(self, queue: QueueState, events: list[InFlightEvent]) -> None:
        """Runs one event or batch, and appends the results to ``outcomes`` without settling them. Starts the handler
        if necessary, and calls the extensions' ``maintain`` afterwards."""
        report = self.reports.get(queue.name) or self.start(queue.name)
        items = []
        for place, event in enumerate(events, 1):
            message = event.delivery.message
            epoch = event.delivery.epoch
            returns = event.delivery.returns
            items.append(Item(message.id, message.body, message.headers, message.published, place, epoch, returns))
        slot = self._slot
        runner = report.runner
        if runner.kind.is_async:
            self._scoreboard.mark_all([item.place for item in items], SENT)
            consume_here(report, items, slot)
        elif runner.kind.is_batch:
            consume_batch(report, items, slot)
        else:
            for item in items:
                consume_one(report, item, slot, idle=True)
        report.flush()
        for maintain in runner.maintenance:
            maintain()
        for outcome in self._messages:
            if isinstance(outcome, Logged):
                self._loop.call_soon_threadsafe(self._log.logged, outcome)
            elif not isinstance(outcome, UsedDatabase):
                error = self._errors.pop(outcome.places[0], None)
                ended_events = [events[place - 1] for place in outcome.places]
                self.outcomes.append(InlineOutcome(ended_events, outcome, error))
        self._messages.clear()
