"""Starts the executors for a group of queues, sends them events, recycles them, and replaces those that die."""

import asyncio
import logging
import random
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import Any, Final

from postroom.executor.protocol import (
    Declared,
    Done,
    Failed,
    GaveBack,
    Progressed,
    QueueDeclaration,
    Ready,
    Recall,
    Stacks,
    StartFailed,
    Unable,
)
from postroom.policy import prefetch
from postroom.policy.blame import how_it_ended
from postroom.policy.main_thread import wants_main_thread
from postroom.policy.retry import restart_delay
from postroom.policy.verdict import FailureKind

from .deliveries import Deliveries
from .executor_process import ExecutorProcess, Executors
from .in_flight import InFlightEvent
from .log import name as event_name
from .quarantine import Quarantine
from .queue_state import QueueState
from .time_limits import TimeLimits
from .timers import Timers

log = logging.getLogger("postroom")

CHECK_INTERVAL: Final = 0.1  # seconds between checks of executors that have events


class ExecutorPool:
    """``size`` executors for a group of queues, plus a quarantine executor while there are suspects.

    ``start`` starts the executors, and ``serve`` begins to take events. The future ``first_start`` resolves when the
    first start has succeeded or failed, with the error of each queue that failed. If only some workers cannot start,
    the pool passes their queues and errors to ``split``, and continues with the rest.
    """

    def __init__(
        self,
        declarations: list[QueueDeclaration],
        size: int,
        split: Callable[[list[QueueDeclaration], dict[str, str]], None],
        executors: Executors,
        deliveries: Deliveries,
    ) -> None:
        self.declarations = declarations
        self.first_start: asyncio.Future[dict[str, str]] = asyncio.get_running_loop().create_future()
        self.stopping = False
        self._size = size
        self._split = split
        self._executors = executors
        self._deliveries = deliveries
        self._settlement = deliveries.settlement
        self._limits = TimeLimits(executors.grace, deliveries.log)
        self._log = deliveries.log
        self._quarantine = Quarantine(self, executors, deliveries)
        self._members: list[ExecutorProcess] = []
        self._retiring: set[ExecutorProcess] = set()  # members that end as soon as a fresh one is ready
        self._failures = 0
        self._serving = False
        self._timers = Timers()

    @property
    def names(self) -> list[str]:
        return [declaration.name for declaration in self.declarations]

    @property
    def served(self) -> list[QueueState]:
        """The pool's queues, or an empty list while it is not serving."""
        return [self._deliveries.queues[name] for name in self.names] if self._serving else []

    @property
    def _able(self) -> bool:
        return any(executor.able for executor in self._members)

    @property
    def _missing(self) -> bool:
        return len(self._members) - len(self._retiring) < self._size

    # Starting and stopping

    def start(self, first: ExecutorProcess | None = None) -> None:
        """Starts the missing executors. Adopts ``first``, which has already imported the application."""
        if self.stopping:
            return
        if first is not None and first.process.returncode is None:
            first.listen(self._received, self._died)
            self._members.append(first)
            first.serve(self.declarations)
        while self._missing:
            self._members.append(self.start_one())

    def start_one(self, alone: bool = False) -> ExecutorProcess:
        """Starts an executor that reports to this pool. With ``alone``, it is the quarantine executor."""
        executor = self._executors.start(alone=alone)
        executor.listen(self._received, self._died)
        return executor

    def serve(self) -> None:
        """Makes this pool the one that runs the events of its queues."""
        self._serving = True
        for queue, declaration in zip(self.served, self.declarations, strict=True):
            queue.declaration = declaration
            queue.attach(self.feed, self._quarantine.arrived)
            if not self._able:
                self._deliveries.unsubscribe(queue)
        if self._able:
            self._subscribe()
        self.feed()

    def _subscribe(self) -> None:
        again = [queue.name for queue in self.served if queue.cannot_start]
        if again:
            log.warning("%s can start again", ", ".join(again))
        for queue in self.served:
            queue.cannot_start = ""
            self._deliveries.subscribe(queue, self._size)

    def stop(self) -> list[ExecutorProcess]:
        """Stops taking events and starting executors. Returns the remaining executors."""
        self._serving, self.stopping = False, True
        return self._all_executors()

    def _all_executors(self) -> list[ExecutorProcess]:
        alone = self._quarantine.executor
        return self._members if alone is None else [*self._members, alone]

    # Messages from its executors

    def _received(self, executor: ExecutorProcess, message: Any) -> None:
        match message:
            case Failed() if _misplaced(executor, message):
                self._move_to_main_thread(executor, message)
            case Done() | Failed():
                self._finished(executor, message)
            case GaveBack(places):
                for queue in self._settlement.wait_again(executor.take(places), executor.alone):
                    self._deliveries.share(queue)
                    queue.feed()
            case Stacks(stacks):
                executor.noted(stacks)
            case Progressed(events):
                executor.progressed(events)
                return
            case Declared():
                executor.serve(self.declarations)
            case Ready():
                self._became_ready(executor)
            case Unable(reasons) if not self.stopping:
                self._unable(executor, reasons)
            case StartFailed(outdated=True):
                executor.end()
                self._executors.on_update()
            case StartFailed(reason):
                executor.end()
                self.cannot_start(dict.fromkeys(self.names, reason))
        self.feed()

    def _finished(self, executor: ExecutorProcess, outcome: Done | Failed) -> None:
        number = len(outcome.places)
        self._settlement.settle(executor.take(outcome.places), outcome)
        executor.done += number
        if isinstance(outcome, Done):
            executor.memory = outcome.memory
        queue = self._deliveries.queues[outcome.queue]
        queue.measured(outcome.seconds, number)
        self._deliveries.adapt(queue)
        self._feed_elsewhere([queue])
        self._recycle_if_due(executor)

    def _became_ready(self, executor: ExecutorProcess) -> None:
        was_able = self._able
        executor.ready = True
        self._failures = 0
        self._log.executor_started(self.names)
        if executor.alone:
            return
        for old in self._retiring:
            old.end()
        if not self.first_start.done():
            self.first_start.set_result({})
        if self._serving and not was_able:
            self._subscribe()

    def _unable(self, executor: ExecutorProcess, reasons: dict[str, str]) -> None:
        reasons = {name: reason for name, reason in reasons.items() if name in self.names}
        if executor.alone or len(reasons) == len(self.declarations):
            executor.end()
            # Workers that need the main thread can start in their own executor. The last one keeps this pool.
            misplaced = {name: reason for name, reason in reasons.items() if wants_main_thread(reason)}
            if misplaced and len(self.declarations) > 1 and not executor.alone:
                self._give_away(dict(list(misplaced.items())[: len(self.declarations) - 1]))
            else:
                self.cannot_start(reasons)
            return
        self._give_away(reasons)
        executor.serve(self.declarations)

    def _give_away(self, reasons: dict[str, str]) -> None:
        """Moves the queues named in ``reasons`` to other pools, and recalls their unstarted events."""
        given = [declaration for declaration in self.declarations if declaration.name in reasons]
        self.declarations = [declaration for declaration in self.declarations if declaration.name not in reasons]
        self._split(given, reasons)
        for executor in self._all_executors():
            for name in reasons:
                if executor.load.get(name):
                    executor.send(Recall(name))

    def _move_to_main_thread(self, executor: ExecutorProcess, failed: Failed) -> None:
        """The worker seems to need the main thread, so its queue moves to another executor. If that need is certain,
        the event runs again there and no attempt is counted. Otherwise the event has failed like any other."""
        if failed.queue in self.names and not self.stopping:
            if len(self.declarations) > 1:
                self._give_away({failed.queue: "its worker needs the main thread"})
            else:  # it is the pool's only queue, so it will have the next executor to itself
                executor.end()
        if not failed.needs_main_thread:
            self._finished(executor, failed)
            return
        events = executor.take(failed.places)
        for event in events:
            text = "%s runs again, and no attempt is counted, because it did not have the main thread: %s"
            log.warning(text, event_name(event.delivery), failed.error)
        for queue in self._settlement.wait_again(events):
            queue.feed()

    def cannot_start(self, reasons: dict[str, str]) -> None:
        """Records why the workers of these queues cannot start, and logs each reason once."""
        if not self.first_start.done():
            self.first_start.set_result(reasons)
        if self._serving:
            news: dict[str, list[str]] = {}
            for name, reason in reasons.items():
                queue = self._deliveries.queues[name]
                if reason != queue.cannot_start:
                    queue.cannot_start = reason
                    news.setdefault(reason, []).append(name)
            for reason, names in news.items():
                text = "%s cannot start; Postroom keeps trying. The reason:\n%s"
                log.error(text, ", ".join(names), reason.strip())

    # Events for its executors

    def feed(self) -> None:
        """Sends waiting events to the executors that have room."""
        if not self._serving:
            return
        suspects = self._quarantine.executor is not None
        for declaration in self.declarations:
            queue = self._deliveries.queues[declaration.name]
            suspects = suspects or bool(queue.alone)
            if queue.waiting:
                self._feed(queue)
        if suspects:
            self._quarantine.feed()

    def _feed_elsewhere(self, queues: Iterable[QueueState]) -> None:
        """For each queue with limits that has moved to another pool, lets that pool start its waiting events. The
        events that have just ended here counted against those limits."""
        for queue in queues:
            if queue.throttling is not None and queue.feed != self.feed:
                queue.feed()

    def _feed(self, queue: QueueState) -> None:
        while queue.waiting:
            executor = self._least_loaded(queue)
            room = queue.room(executor.load[queue.name]) if executor is not None else 0
            if executor is None or room <= 0:
                return
            if len(self._members) > 1:
                # Spread a few events over all executors, so that none is idle while another has several.
                room = min(room, max(1, -(-len(queue.waiting) // len(self._members))))
            events, due = queue.next(room, self._with_executors)
            if events:
                self.run(executor, queue.name, events)
                continue
            if due is not None:
                self._timers.at(f"feed {queue.name}", due, self.feed)
            return

    def running(self, queue: QueueState) -> list[InFlightEvent]:
        """Returns the queue's events that any executor of this consumer holds."""
        events = chain.from_iterable(executor.events.values() for executor in self._executors.all)
        return [event for event in events if event.delivery.queue == queue.name]

    def _with_executors(self, queue: QueueState) -> tuple[list[InFlightEvent], Iterable[InFlightEvent]]:
        running = self.running(queue)
        return running, filter(self._executors.has_not_started, running)

    def _least_loaded(self, queue: QueueState) -> ExecutorProcess | None:
        able = [executor for executor in self._members if executor.able]
        if len(able) < 2:
            return able[0] if able else None
        return min(able, key=lambda executor: executor.load[queue.name])

    def run(self, executor: ExecutorProcess, queue: str, events: list[InFlightEvent]) -> None:
        """Sends events to the executor, and checks time limits until no executor of the pool has events."""
        executor.run(queue, events)
        self._timers.at("look", CHECK_INTERVAL, self._check_executors)

    def _check_executors(self) -> None:
        if self._serving:
            self._relieve()
        for executor in self._all_executors():
            if executor.ready and executor.events:
                self._timers.at("look", CHECK_INTERVAL, self._check_executors)
                self._limits.enforce(executor)

    def _relieve(self) -> None:
        """Offers waiting events to other consumers if all slots of a queue stay busy longer than expected."""
        busy = [each for executor in self._members if executor.ready for each in executor.busy()]
        for queue in self.served:
            seconds = [each.seconds for each in busy if each.queue.name == queue.name]
            all_busy = not queue.is_batch and len(seconds) >= queue.declaration.concurrency * self._size
            stalled = min(seconds) if all_busy else 0.0
            if stalled < prefetch.HELD_SECONDS:
                queue.stall = prefetch.HELD_SECONDS
            elif stalled > queue.stall:
                queue.stall = stalled + prefetch.HELD_SECONDS
                queue.mean = max(queue.mean or 0.0, stalled)
                self._deliveries.adapt(queue)
                self._deliveries.share(queue, partial(self._recall, queue))

    def _recall(self, queue: QueueState) -> None:
        for executor in self._members:
            if executor.ready and executor.load.get(queue.name, 0) > queue.declaration.concurrency:
                executor.send(Recall(queue.name))

    # Recycling and deaths

    def _recycle_if_due(self, executor: ExecutorProcess) -> None:
        """Replaces an executor that has reached its event or memory limit. It works until the new one is ready."""
        if self.stopping or executor.alone or executor in self._retiring:
            return
        for declaration in self.declarations:
            events, memory = declaration.recycle_events, declaration.recycle_memory
            if (events is not None and executor.done >= events) or (memory is not None and executor.memory >= memory):
                self._retiring.add(executor)
                self.start()
                return

    def _died(self, executor: ExecutorProcess, status: int) -> None:
        how = "was killed at its hard time limit" if executor.overdue else how_it_ended(status)
        idle = executor.able and not executor.done and not executor.running()
        had = {self._deliveries.queues[event.delivery.queue] for event in executor.events.values()}
        for event in executor.take_finished():
            self._settlement.consumed([event], None)
        if not executor.alone:
            self._members.remove(executor)
            self._retiring.discard(executor)
        fed = self._quarantine.died(executor, how)
        if not self.stopping:
            self._replace(executor, how, idle)
        for queue in fed:
            queue.feed()
        self._feed_elsewhere(had)

    def _replace(self, executor: ExecutorProcess, how: str, idle: bool) -> None:
        if not executor.ready:
            if not executor.stopping:
                self.cannot_start(dict.fromkeys(self.names, f"its executor {how} while it started"))
            self._failures += 1
            if not self._able and not executor.alone:  # an ordinary executor may still be starting
                for queue in self.served:
                    self._deliveries.unsubscribe(queue)
        elif not executor.stopping:
            self._log.executor_died(self.names, how, executor.alone)
            # If it died idle, no event caused that, and the next executor may die too. So back off.
            self._failures += idle
        delay = restart_delay(self._failures, random.random()) if self._failures else 0.0
        if executor.alone:
            self._quarantine.reopen(delay)
        elif self._missing:
            self._timers.at(f"start {len(self._members)}", delay, self.start)
        self.feed()


def _misplaced(executor: ExecutorProcess, failed: Failed) -> bool:
    """Returns whether the worker may have failed because it did not run on the main thread."""
    if not executor.shared or executor.alone or failed.kind != FailureKind.FAILED:
        return False
    return failed.needs_main_thread or wants_main_thread(f"{failed.error}\n{failed.traceback}")
