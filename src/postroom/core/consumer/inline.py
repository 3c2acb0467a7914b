"""A consumer without executors, for ``process_queue --in-process`` and for draining queues in tests.

Handlers run in the consumer's process, one event or batch at a time, without time limits. Deliveries, verdicts and
queue limits work as in any other consumer.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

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

from .assembly import assemble
from .cycle.settlement import current_moment
from .planning.planner import plan_inline
from .queue_state import QueueState
from .recording.log import ConsumerLog, describe_event
from .sizing.size import PoolSize
from .state.in_flight import InFlightEvent, InFlightState

log = logging.getLogger("postroom")

FINISH_TIMEOUT = 2.0  # seconds to settle the remaining events at shutdown

InlineOutcome = tuple[list[InFlightEvent], Done | Failed, BaseException | None]
"""The events of one run, their outcome, and the exception that the handler raised, if any."""

Callback = Callable[[], None]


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
    ) -> None:
        self.reports: dict[str, OutcomeReport] = {}
        parts = assemble(broker, loop, "in-process", log, self, moment=moment)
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
        self._slot = Slot(self._scoreboard)
        self._messages: list[Done | Failed | Logged | UsedDatabase] = []  # what an executor would send
        self._errors: dict[int, BaseException] = {}  # what handlers have raised, by the place of the event
        self.outcomes: list[InlineOutcome] = []
        self._calls: deque[Callback] = deque()  # pending calls of on_buried hooks
        self._changed = asyncio.Event()
        self._stopping = False
        self._finishing: asyncio.Task[None] | None = None

    async def open(self, serving: list[QueueDeclaration]) -> None:
        await self._session.open()
        self.serve(serving)

    def run(self) -> None:
        """Runs handlers and hooks on this thread until ``stop``. Then disconnects, and stops the handlers and
        lifespans."""
        try:
            while (job := self._wait(self._next())) is not None:
                job()
        finally:
            self._wait(self._disconnect())
            try:
                for report in self.reports.values():
                    report.runner.stop()
            finally:
                self._scoreboard.close()
                self._lifespans.stop()

    def stop(self) -> None:
        """Stops taking events. ``run`` returns once the current ones are settled. Call this on the loop."""
        self._stopping = True
        for report in list(self.reports.values()):
            report.runner.stopping.set()
        self._changed.set()

    def serve(self, serving: list[QueueDeclaration]) -> None:
        """Subscribes to these queues. Call this on the loop."""
        self._served_queues.serve(serving)
        new = [queue for queue in self._queues.values() if not queue.is_subscribed]
        plan = plan_inline([queue.declaration for queue in new])
        PoolSize(plan).serve(new, [])
        for queue in new:
            queue.attach(self)
            self._subscriptions.subscribe(queue, 1)

    def feed(self) -> None:
        self._changed.set()

    def isolate(self, suspect: InFlightEvent) -> bool:
        return False

    def running_suspects(self, queue: QueueState) -> list[InFlightEvent]:
        return []

    def room_beside_suspects(self, queue: QueueState, most: int) -> int:
        return most

    async def _next(self) -> Callback | None:
        """Settles finished events, then waits for and returns the next function to call on the handlers' thread: a
        burial hook, or the run of an event or batch. Returns None once the shutdown is complete."""
        outcomes, self.outcomes = self.outcomes, []
        self.settle(outcomes)
        while self._finishing is None or not self._finishing.done():
            if self._calls:
                return self._calls.popleft()
            if not self._stopping:
                for _, queue in sorted(self._queues.items()):
                    if events := self.take(queue):
                        for event in events:
                            event.state = InFlightState.RUNNING
                            event.is_outcome_stale = False
                        if not await queue.recovery.record_starts(events):
                            self.settlement.wait_again(events)
                            self._loop.call_soon(self._changed.set)
                            continue
                        for event in events:
                            if is_suspect(event.delivery.message.headers):
                                await self.settlement.note_alone(event)
                        return partial(self.consume, queue, events)
            elif self._finishing is None:
                self._finishing = self._loop.create_task(self._finish())
            self._changed.clear()
            await self._changed.wait()
        return None

    def take(self, queue: QueueState) -> list[InFlightEvent]:
        """Removes and returns the queue's next event or batch, or an empty list if none may start now."""
        if queue.suspects.groups:
            return queue.suspects.groups.popleft()
        events, due = queue.gate.take(1, lambda _: ((), ())) if queue.waiting else ([], None)
        if due is not None:
            self._loop.call_later(max(0.001, due), self._changed.set)
        return events

    def settle(self, outcomes: list[InlineOutcome]) -> None:
        for events, outcome, _ in outcomes:
            self._cycle.settle(self._queues[outcome.queue], events, outcome)

    async def _finish(self) -> None:
        for queue in self._queues.values():
            self._subscriptions.unsubscribe(queue)
        await self.settlement.finish(FINISH_TIMEOUT)
        self._changed.set()

    def stores_endings(self, queue: str, headers: Headers) -> bool:
        return bool(burial.recorders(queue, headers))

    async def record(self, event: Delivery, headers: Headers) -> str:
        """Has the extensions store an ending on the handlers' thread. Returns their errors as text, or an empty
        string."""
        is_needed = self.stores_endings(event.queue, headers)
        errors = await self._call(burial.record, event, headers) if is_needed else []
        return "; ".join(map(repr, errors))

    async def notify(self, event: Delivery, headers: Headers) -> None:
        """Runs the application's ``on_buried`` hooks on the handlers' thread, and logs what they raise."""
        if burial.observers(Interest.DEAD_LETTERS):
            await self._call(partial(burial.notify, lifespans=self._lifespans), event, headers)

    async def _call(
        self, hooks: Callable[[str, Message], list[BaseException]], event: Delivery, headers: Headers
    ) -> list[BaseException]:
        """Calls the hooks on the thread that runs the handlers, and returns what they have raised."""
        letter = Item(event.message.id, event.message.body, headers, event.message.published, 0, event.epoch)
        called: asyncio.Future[list[BaseException]] = self._loop.create_future()

        def call() -> None:
            errors = hooks(event.queue, letter)
            self.buried(event, errors)
            self._loop.call_soon_threadsafe(called.set_result, errors)

        self._calls.append(call)
        self._changed.set()
        return await called

    # On the thread that runs the handlers

    def buried(self, event: Delivery, errors: list[BaseException]) -> None:
        """Logs the exceptions that the ``on_buried`` hooks raised for this event."""
        for error in errors:
            log.error("%s: an on_buried function raised an error", describe_event(event), exc_info=error)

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
            message, epoch = event.delivery.message, event.delivery.epoch
            returns = event.delivery.returns
            items.append(Item(message.id, message.body, message.headers, message.published, place, epoch, returns))
        slot, runner = self._slot, report.runner
        if runner.kind.is_async:
            self._scoreboard.mark_all([item.place for item in items], SENT)
            consume_here(report, items, slot)
        elif runner.kind.is_batch:
            consume_batch(report, items, slot)
        else:
            for item in items:
                consume_one(report, item, slot, True)
        report.flush()
        for maintain in runner.maintenance:
            maintain()
        for outcome in self._messages:
            if isinstance(outcome, Logged):
                self._loop.call_soon_threadsafe(self._log.logged, outcome)
            elif not isinstance(outcome, UsedDatabase):
                error = self._errors.pop(outcome.places[0], None)
                self.outcomes.append(([events[place - 1] for place in outcome.places], outcome, error))
        self._messages.clear()
