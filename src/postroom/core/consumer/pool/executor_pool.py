"""Starts the executors for a group of queues, sends them events, recycles them, and replaces those that die."""

import logging
import random
import time
from collections.abc import Callable, Iterable
from itertools import count
from typing import Any

from postroom.base.policy.blame import ExitCause, ExitKind
from postroom.base.policy.retry import restart_delay
from postroom.base.policy.verdict import FailureKind
from postroom.core.consumer.cycle.deliveries import Deliveries
from postroom.core.consumer.processes.blocked_loop import CHECK_INTERVAL
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.executors import Executors, Template
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import name as event_name
from postroom.core.consumer.sizing.declared import DeclaredSize
from postroom.core.consumer.sizing.size import PoolSize
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightState
from postroom.core.consumer.timers import Timers
from postroom.core.executor.protocol import (
    CleanedUp,
    ConnectionCount,
    DebuggerStarted,
    Declared,
    Done,
    Failed,
    GaveBack,
    Logged,
    NeedsOwnProcess,
    NeedsReplacement,
    Progressed,
    QueueDeclaration,
    Ready,
    Recall,
    Stacks,
    StartFailed,
    Starting,
    ThreadHazard,
    Unable,
    UsedDatabase,
    Work,
)

from .dispatcher import Dispatcher
from .handler_starts import HandlerStarts
from .quarantine import Quarantine
from .rebalancer import Rebalancer
from .separation import Separation
from .time_limits import TimeLimits

log = logging.getLogger("postroom")


class ExecutorPool:
    """The executors for a group of queues, plus those of its quarantine while there are suspects.

    ``start`` starts the executors, and ``serve`` begins to take events. ``starts`` follows the starts of their
    handlers. If only some handlers cannot start, the pool passes their queues and errors to ``split``, and continues
    with the rest.
    """

    def __init__(
        self,
        declarations: list[QueueDeclaration],
        size: PoolSize,
        split: Callable[[list[QueueDeclaration], dict[str, str]], None],
        executors: Executors,
        template: Template,
        deliveries: Deliveries,
    ) -> None:
        self.declarations = declarations
        self.starts = HandlerStarts(self, deliveries.queues)
        self.serving = False
        self.stopping = False
        self._size = size
        self._split = split
        self._executors = executors
        self._template = template
        self._deliveries = deliveries
        self._cycle = deliveries.cycle
        self._settlement = deliveries.settlement
        self._limits = TimeLimits(executors.kill_after, deliveries.log)
        self._log = deliveries.log
        self._members: list[ExecutorProcess] = []
        self._quarantine = Quarantine(self, self._members, executors, deliveries)
        self._separation = Separation(self, self._members, deliveries.queues)
        self._retiring: dict[ExecutorProcess, bool] = {}  # members being replaced; True once a successor is ready
        self._successors: dict[ExecutorProcess, ExecutorProcess] = {}  # A value waits for the exit of its key.
        self._dispatcher = self._dispatcher_for([])
        self._failures = 0
        self._start_failed = False
        self._timers = Timers()

    @property
    def names(self) -> list[str]:
        return [declaration.name for declaration in self.declarations]

    @property
    def served(self) -> list[QueueState]:
        """The pool's queues, or an empty list while it is not serving."""
        return self._dispatcher.queues if self.serving else []

    def serves(self, queue: QueueState) -> bool:
        return self.serving and self._dispatcher.serves(queue)

    @property
    def _accepts_events(self) -> bool:
        return any(executor.accepts_events for executor in self._members)

    @property
    def processes(self) -> int:
        """How many executors the pool should have now."""
        return self._size.processes

    @property
    def size(self) -> PoolSize:
        return self._size

    @property
    def is_adaptive(self) -> bool:
        return self._size.is_adaptive

    @property
    def _lacks_executors(self) -> bool:
        return len(self._members) - len(self._retiring) < self.processes

    @property
    def _is_process_pool(self) -> bool:
        return any(queue.policy.process_pool for queue in self.declarations)

    def has_chosen_pool(self, name: str) -> bool:
        """Returns whether the application chooses the kind of pool for this queue, so it is never moved."""
        return any(queue.name == name and queue.policy.process_pool for queue in self.declarations)

    def _can_run(self, queue: QueueState) -> bool:
        """Returns whether an executor accepts events of the queue. A retiring one may have used its allowance."""
        for executor in self._members:
            if not executor.accepts_events:
                continue
            if executor not in self._retiring or executor.workload.allowance(queue.declaration) > 0:
                return True
        return False

    # Starting and stopping

    def start(self, first: ExecutorProcess | None = None) -> None:
        """Starts the missing executors, unless the pool is stopping. Adopts ``first``, an executor that has already
        imported the application."""
        if self.stopping:
            return
        if first is not None and first.status is None:
            first.listen(self._received, self._died, self.feed)
            self._members.append(first)
            self.serve_in(first)
        while self._lacks_executors:
            self._members.append(self.start_one())

    def start_one(self, is_quarantine: bool = False) -> ExecutorProcess:
        """Starts an executor that reports to this pool."""
        # After a failed start the application is imported again, because its files may have been corrected.
        imports_again = self._start_failed
        queues = None
        if self._template.has_main and self._is_process_pool:
            imports_again = False
        elif self._template.has_main:
            # These queues must neither repeat the startup of the main process nor share its connections.
            imports_again = self._start_failed or self._template.is_unsafe
            queues = self.names
        template = None if imports_again else self._template
        executor = self._executors.start(template, is_quarantine=is_quarantine, queues=queues)
        taken = {member.index for member in self._members if member not in self._retiring}
        if is_quarantine:
            taken.update(other.index for other in self._quarantine.executors)
        executor.index = next(index for index in count() if index not in taken)
        executor.listen(self._received, self._died, self.feed)
        return executor

    def _declared(self, executor: ExecutorProcess, declared: Declared) -> None:
        """Has a new executor serve, unless it must replace the main process or wait for its predecessor."""
        if self._executors.has_other_broker(declared):
            log.warning("a new executor has other broker settings than this worker: restart the worker")
            executor.workload.has_same_broker = False
        if executor.process is not None and not self.stopping:
            if not executor.is_quarantine and self._executors.make_main(executor, declared, self._template):
                log.warning("the main process had ended, so the application was imported and started again")
                self._members.remove(executor)
                self.start()
                return
            if not self._start_failed and (declared.startup.main_process or not self._template.has_main):
                self._executors.make_template(executor, declared, self._template)
        predecessor = self._predecessor(executor)
        if predecessor is None:
            self.serve_in(executor)
        else:
            self._successors[predecessor] = executor
            self._retiring[predecessor] = True
            self._end_replaced()

    def _predecessor(self, executor: ExecutorProcess) -> ExecutorProcess | None:
        """Returns the retiring executor that must exit first, because it may hold a port or a device that belongs to
        their index. One that runs several events at a time is not awaited, since a long one would stall the rest."""
        is_serial = self._size.threads == 1 and not any(queue.kind.is_async for queue in self.declarations)
        if executor.is_quarantine or not is_serial or not self._is_process_pool:
            return None
        return next((retiring for retiring in self._retiring if retiring.index == executor.index), None)

    def serve_in(self, executor: ExecutorProcess) -> None:
        """Tells the executor what to serve. If one thread is enough, its handlers get the main thread."""
        is_single = len(self.declarations) == 1 and self._size.ceiling(self.declarations[0]).per_executor == 1
        if is_single or (executor.is_quarantine and self._size.threads):
            executor.serve(self.declarations, 1)
        else:
            executor.serve(self.declarations, self._size.threads, self._size.is_adaptive)

    def _dispatcher_for(self, declarations: list[QueueDeclaration]) -> Dispatcher:
        def later(queue: QueueState, seconds: float) -> None:
            self._timers.at(f"feed {queue.name}", seconds, self.feed)

        queues = [self._deliveries.queues[declaration.name] for declaration in declarations]
        for queue, declaration in zip(queues, declarations, strict=True):
            queue.declaration = declaration
        self._size.serve(queues, self._members)
        return Dispatcher(self._size, queues, self._deliveries.active, self._executors, self._assign, later)

    def serve(self) -> None:
        """Makes this pool run the events of its queues. Subscribes to them if an executor is ready, and otherwise
        unsubscribes until one is."""
        self.serving = True
        self._dispatcher = self._dispatcher_for(self.declarations)
        for queue in self.served:
            queue.attach(self)
            # A queue that has just moved here stays subscribed: on RabbitMQ, returned events would lose their order.
            if not self._accepts_events and queue.former is None:
                self._deliveries.unsubscribe(queue)
        if self._accepts_events:
            self._subscribe()
        self.feed()
        self._check_soon()

    def _subscribe(self) -> None:
        recovered = [queue.name for queue in self.served if queue.cannot_start]
        if recovered:
            log.warning("%s can start again", ", ".join(recovered))
        for queue in self.served:
            queue.cannot_start = ""
            self._deliveries.subscribe(queue, self._size.ceiling(queue.declaration).executors)

    def stop(self) -> list[ExecutorProcess]:
        """Stops taking events and starting executors. Returns the remaining executors."""
        self.serving = False
        self.stopping = True
        self._size.stop()
        return self._all_executors()

    def _all_executors(self) -> list[ExecutorProcess]:
        return [*self._members, *self._quarantine.executors]

    # Messages from its executors

    def _received(self, executor: ExecutorProcess, message: Any) -> None:
        match message:
            case Failed() if executor.may_lack_main_thread(message) and not self.has_chosen_pool(message.queue):
                self._move_to_main_thread(executor, message)
            case Failed(kind=FailureKind.FAILED) if (
                executor.workload.events[message.places[0]] in executor.workload.excused
            ):
                self._run_again(executor, message, "another queue may have blocked its event loop")
            case Failed(kind=FailureKind.CANCELLED) if (
                executor.workload.events[message.places[0]] in executor.workload.overdue
            ):
                self._stopped_overdue(executor, message)
            case Done() | Failed():
                self._finished(executor, message)
            case GaveBack(places):
                events = executor.workload.take(places)
                events = self._deliveries.holds.without_recalled(self._deliveries.queues, events)
                for queue in self._settlement.given_back(events, executor.is_quarantine):
                    self._deliveries.share(queue)
                    queue.feed()
            case Stacks(stacks):
                executor.stacks.received(stacks)
            case Progressed(events):
                executor.workload.progressed(events)
            case Logged():
                self._log.logged(message)
            case NeedsOwnProcess(name):
                self._separation.isolate(executor, name, self._size)
                self.replace_now(executor)  # It accepts no more events.
            case NeedsReplacement() if executor.is_quarantine:
                executor.end()
            case NeedsReplacement():
                log.info("executor %d is replaced, because a job was interrupted in it", executor.pid)
                self.replace_now(executor)
            case DebuggerStarted():
                executor.workload.is_debugged = True
                executor.end()  # The next check starts its successor.
            case ThreadHazard(text):
                self._log.thread_hazard(text)
            case UsedDatabase(name):
                self._size.used_database(self._deliveries.queues[name])
            case ConnectionCount():
                self._size.counted(message)
            case CleanedUp():
                self._executors.housekeeping.cleaned_up()
            case Declared():
                self._declared(executor, message)
            case Starting(name):
                self.starts.starting(executor, name)
            case Ready(pools):
                if not self.starts.first.done():
                    self._size.compare_with(pools, self.declarations)
                if not executor.is_quarantine and not self.stopping:
                    self._size.became_ready(executor, pools)
                self._became_ready(executor)
            case Unable(reasons) if not self.stopping:
                self.starts.unable(executor, reasons)
            case StartFailed(outdated=True):
                executor.end()
                self._executors.on_update()
            case StartFailed(reason):
                executor.end()
                self.starts.failed(dict.fromkeys(self.names, reason))

    def _finished(self, executor: ExecutorProcess, outcome: Done | Failed) -> None:
        queue = self._deliveries.queues[outcome.queue]
        executor.workload.memory = max(executor.workload.memory, outcome.memory)
        self._cycle.settle(queue, executor.workload.take(outcome.places), outcome)
        queue.timing.add(outcome.seconds, len(outcome.places))
        executor.workload.done[outcome.queue] += len(outcome.places)
        self._dispatcher.ran(queue, outcome.seconds)
        self._size.finished(queue, outcome)
        self._deliveries.adapt(queue)
        self._feed_elsewhere([queue])
        self._recycle_if_due(executor, queue)

    def _stopped_overdue(self, executor: ExecutorProcess, failed: Failed) -> None:
        """Treats an event that was stopped after its hard limit as if its executor had been killed for it,
        unless somebody has cancelled it."""
        if executor.workload.events[failed.places[0]].cancelled is not None:
            self._finished(executor, failed)
            return
        (event,) = executor.workload.take(failed.places)
        self._settlement.interrupted(event, ExitCause(ExitKind.TIME_LIMIT), failed.seconds)
        if event.state is not InFlightState.SETTLED:
            self._settlement.wait_again([event])
        self._feed_elsewhere([self._deliveries.queues[failed.queue]])

    def _became_ready(self, executor: ExecutorProcess) -> None:
        accepted_events = self._accepts_events
        executor.ready = True
        self._failures = 0
        self._start_failed = False
        self._log.executor_started(self.names)
        self._executors.forward_unlogged()
        if executor.is_quarantine:
            return
        self._retiring = dict.fromkeys(self._retiring, True)
        self._end_replaced()
        self.starts.succeeded()
        self._executors.housekeeping.start()
        was_subscribed = accepted_events and all(queue.subscription.executors for queue in self.served)
        if self.serving and not was_subscribed:
            self._subscribe()

    def leave_shared_threads(self, reasons: dict[str, str]) -> bool:
        """Gives each queue in ``reasons`` its own executors. If no other queue remains, the last one keeps this pool,
        with the size that it has declared. Returns False if there is nothing to change."""
        if len(self.declarations) == 1 and self._size.threads is None:
            return False
        leaving = dict(list(reasons.items())[: len(self.declarations) - 1])
        if leaving:
            self.give_away(leaving)
        if len(leaving) < len(reasons):
            self._size.stop()
            self._size = DeclaredSize(self.declarations[0].processes or 1, self._size.is_worker)
            for executor in self._members:
                executor.end()
            if self.serving:
                self.serve()
        return True

    def give_away(self, reasons: dict[str, str]) -> None:
        """Moves the queues named in ``reasons`` to other pools, and recalls their unstarted events."""
        given = [declaration for declaration in self.declarations if declaration.name in reasons]
        self.declarations = [declaration for declaration in self.declarations if declaration.name not in reasons]
        if self.serving:
            self._dispatcher = self._dispatcher_for(self.declarations)
        self._split(given, reasons)
        for executor in self._all_executors():
            for name in reasons:
                if executor.workload.load.get(name):
                    executor.send(Recall(name))

    def _move_to_main_thread(self, executor: ExecutorProcess, failed: Failed) -> None:
        """Isolates the failed event's queue, because its handler seems to need the main thread. If that need is
        certain, the event runs again and no attempt is counted. Otherwise it fails like any other."""
        self._separation.isolate(executor, failed.queue, self._size)
        if not failed.needs_main_thread:
            self._finished(executor, failed)
            return
        self._run_again(executor, failed, "it did not have the main thread")

    def replace_now(self, executor: ExecutorProcess) -> None:
        """Has the executor finish its running events and exit, and starts another one meanwhile."""
        executor.end()
        if executor not in self._retiring:
            self._retire(executor)

    def _run_again(self, executor: ExecutorProcess, failed: Failed, why: str) -> None:
        events = executor.workload.take(failed.places)
        for event in events:
            text = "%s runs again, and no attempt is counted, because %s: %s"
            log.warning(text, event_name(event.delivery), why, failed.error)
        self._settlement.cut_short(events, why, failed.seconds)
        for queue in self._settlement.wait_again(events):
            queue.feed()

    # Events for its executors

    def feed(self) -> None:
        """Sends waiting events to the executors that have room, and suspects to the quarantine, if the pool is
        serving."""
        if not self.serving:
            return
        if self._quarantine.is_in_use:  # Suspects are older than the other events, so they get a free slot first.
            self._quarantine.feed()
        self._dispatcher.feed()
        for executor in self._members:
            executor.flush()
        for queue in list(self._deliveries.yielded):
            if self.serves(queue) and not self._dispatcher.is_full_for(queue):
                self._deliveries.take_again(queue)
        if "check" not in self._timers and self._size.needs_checks:
            self._check_soon()

    def isolate(self, suspect: InFlightEvent) -> bool:
        self._quarantine.arrived(suspect)
        return True

    def running_suspects(self, queue: QueueState) -> list[InFlightEvent]:
        return self._quarantine.running(queue)

    def room_beside_suspects(self, queue: QueueState, most: int) -> int:
        if not self._quarantine.executors:
            return most
        return self._quarantine.slots().room_for_new_events(queue, most)

    def _feed_elsewhere(self, queues: Iterable[QueueState]) -> None:
        """Starts the waiting events of each of these queues that has moved to another pool. The events that have just
        ended here may have counted against that queue's limits or its concurrency."""
        for queue in queues:
            if queue.pool is not self:
                queue.feed()

    def run(self, executor: ExecutorProcess, queue: QueueState, events: list[InFlightEvent]) -> None:
        """Sends events to an executor that runs one at a time."""
        self._assign(executor, queue, events, 1)
        executor.flush()

    def _assign(self, executor: ExecutorProcess, queue: QueueState, events: list[InFlightEvent], slots: int) -> None:
        """Buffers events for the executor, which then runs ``slots`` of the queue's events at a time. Also
        schedules the checks of time limits, and recycles the executor if that is due."""
        is_lone = self._size.is_adaptive and not executor.workload.events
        work = executor.workload.assign(queue.name, events, slots)
        work.is_exclusive = self._size.is_exclusive(queue)
        work.on_main_thread = is_lone or work.is_exclusive
        if work.is_exclusive:
            executor.workload.exclusive.add(queue.name)
        self._cycle.dispatch(queue, events, executor, work, self._not_sent)
        self._check_soon()
        if queue.declaration.recycle_events is not None:
            self._recycle_if_due(executor, queue)

    def _not_sent(self, executor: ExecutorProcess, work: Work) -> None:
        self._received(executor, GaveBack([item.place for item in work.items]))
        self.feed()

    def _check_soon(self) -> None:
        if "check" not in self._timers:
            due = time.monotonic() + CHECK_INTERVAL
            self._timers.at("check", CHECK_INTERVAL, lambda: self._check_executors(lag=time.monotonic() - due))

    def _check_executors(self, lag: float) -> None:
        if self.serving:
            self._resize(lag)
            Rebalancer(self._size, self._dispatcher, self._members, self._deliveries).run()
        self._end_replaced()
        for executor in self._all_executors():
            if not executor.ready or not executor.workload.events:
                continue
            self._check_soon()
            self._separation.check_loop(executor, self._size)
            self._limits.enforce(executor)
            needs_no_successor = executor.killed or executor.is_quarantine or executor in self._retiring
            if executor.stopping and not needs_no_successor:
                self._retire(executor)  # The pool's other events need not wait for its end.

    def _resize(self, lag: float) -> None:
        """Lets the size adjust itself, and then follows it with the prefetch and the number of executors."""
        processes = self._size.processes
        for queue in self._size.adjust(lag, self._executors.load_outside(self._all_executors())):
            self._deliveries.adapt(queue)
        if self._size.processes > processes:
            self.start()
        serving = [
            executor for executor in self._members if executor.accepts_events and executor not in self._retiring
        ]
        idle = [executor for executor in reversed(serving) if not executor.workload.events]
        surplus = max(0, len(serving) - self._size.processes)
        for executor in idle[:surplus]:
            self._retiring[executor] = True  # It needs no successor.
            executor.end()
        self.feed()

    # Recycling and deaths

    def _recycle_if_due(self, executor: ExecutorProcess, queue: QueueState) -> None:
        """Replaces the executor if it has reached a ``recycle_events`` or ``recycle_memory`` limit. It works within
        its ``allowance`` until the new one is ready. A spent quarantine executor just ends when it is idle."""
        if self.stopping or executor in self._retiring:
            self._end_replaced()
            return
        spent = executor.workload.is_spent(queue.declaration)
        if executor.is_quarantine:
            if spent and not executor.workload.events:
                executor.end()
        elif spent or (executor.workload.memory and executor.workload.is_over_any_memory()):
            self._retire(executor)

    def _retire(self, executor: ExecutorProcess) -> None:
        self._retiring[executor] = False
        self.start()

    def _end_replaced(self) -> None:
        """Ends each retiring executor whose successor is ready, unless it has yet to start an event of a queue with
        ``recycle_events``."""
        for executor, has_successor in self._retiring.items():
            if has_successor and not executor.stopping and not executor.workload.has_unstarted_counted():
                executor.end()

    def _died(self, executor: ExecutorProcess, status: int) -> None:
        workload = executor.workload
        cause = ExitCause(ExitKind.TIME_LIMIT) if workload.overdue else ExitCause.from_status(status)
        was_unused = executor.accepts_events and not workload.done and not workload.running()
        held_queues = dict.fromkeys(
            self._deliveries.queues[event.delivery.queue] for event in workload.events.values()
        )
        self._size.died(executor)
        for event in workload.take_finished():
            self._settlement.consumed([event], None)
        if not executor.is_quarantine:
            self._members.remove(executor)
            self._separation.forget(executor)
            self._retiring.pop(executor, None)
            successor = self._successors.pop(executor, None)
            if successor is not None and not successor.stopping:
                self.serve_in(successor)
        for queue in self._deliveries.queues.values():
            if queue.former is executor:
                queue.former = None
        queues_to_feed = self._quarantine.died(executor, cause)
        if not self.stopping:
            self._replace(executor, cause, was_unused)
        for queue in dict.fromkeys(queues_to_feed):
            self._deliveries.adapt(queue)
            queue.feed()
        self._feed_elsewhere(held_queues)

    def _replace(self, executor: ExecutorProcess, cause: ExitCause, was_unused: bool) -> None:
        if not executor.ready:
            if not executor.stopping and executor.pid:  # If only the fork has failed, an import may succeed.
                self.starts.died(executor, f"{cause.describe()} while it started")
            self._failures += 1
            self._start_failed = True
            if not executor.is_quarantine:  # Otherwise an ordinary executor may still be starting.
                for queue in self.served:
                    if not self._can_run(queue):
                        self._deliveries.unsubscribe(queue)
        elif not _ended_as_asked(executor):
            self._log.executor_died(self.names, cause, executor.is_quarantine)
            if was_unused:  # No event has caused its death, so the next executor may die too. Back off.
                self._failures += 1
        delay = restart_delay(self._failures, random.random()) if self._failures else 0.0
        if executor.is_quarantine:
            self._quarantine.reopen(delay)
        elif self._lacks_executors:
            self._timers.at(f"start {len(self._members)}", delay, self.start)
        self.feed()


def _ended_as_asked(executor: ExecutorProcess) -> bool:
    """Returns whether the consumer has killed a stopping executor, or it has finished its events and exited."""
    if not executor.stopping:
        return False
    if executor.killed:
        return True
    return not executor.status and not executor.workload.running()
