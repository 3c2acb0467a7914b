"""Sends the events of a group of queues to their executors, and handles what those report."""

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from postroom.base.policy.blame import ExitCause, ExitKind
from postroom.base.policy.verdict import FailureKind
from postroom.core.consumer.cycle.cycle import Cycle
from postroom.core.consumer.cycle.holds import Holds
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.planning.plan import Move, MoveReason
from postroom.core.consumer.processes.blocked_loop import CHECK_INTERVAL
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.executors import Executors, Template
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.consumer.recording.log import describe_event as event_name
from postroom.core.consumer.session.subscriptions import Subscriptions
from postroom.core.consumer.sizing.size import PoolSize
from postroom.core.consumer.state.active_queues import ActiveQueues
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
    HandlersFailed,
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
    UsedDatabase,
    Work,
)

from .costs import CostMeter
from .dispatcher import Dispatcher
from .handler_starts import HandlerStarts
from .members import PoolMembers
from .quarantine import Quarantine
from .rebalancer import Rebalancer
from .separation import QueueSeparator
from .slot_offers import SlotOffers
from .time_limits import TimeLimits

log = logging.getLogger("postroom")

Split = Callable[[list[QueueDeclaration], dict[str, Move]], None]
"""Starts new pools for queues that leave a pool. The dictionary maps each queue's name to the reason."""
SizeForMainThread = Callable[[QueueDeclaration], PoolSize]
"""Returns the size of a pool that gives this queue the main thread."""
CreatePool = Callable[[PoolSize, Split, SizeForMainThread, Template], "ExecutorPool"]
"""Creates a pool that is connected to the other parts of its consumer."""


class ExecutorPool:
    """The executors for a group of queues, plus those of its quarantine while there are suspects.

    ``start`` starts the executors, and ``serve`` begins to take events. ``starts`` follows the starts of their
    handlers. The pool passes the queues that must leave it to ``split``, and continues with the rest. If its last
    queue needs the main thread, it gets a new size from ``size_for_main_thread``.
    """

    def __init__(
        self,
        size: PoolSize,
        split: Split,
        size_for_main_thread: SizeForMainThread,
        template: Template,
        *,
        executors: Executors,
        queues: Mapping[str, QueueState],
        active: ActiveQueues[QueueState],
        cycle: Cycle,
        settlement: Settlement,
        holds: Holds,
        subscriptions: Subscriptions,
        log: ConsumerLog,
    ) -> None:
        self.declarations = size.plan.declarations
        self.starts = HandlerStarts(self, queues)
        self.serving = False
        self.stopping = False
        self.size = size
        self._split = split
        self._size_for_main_thread = size_for_main_thread
        self._executors = executors
        self._queues = queues
        self._active_queues = active
        self._cycle = cycle
        self._settlement = settlement
        self._holds = holds
        self._subscriptions = subscriptions
        self._log = log
        self._costs = CostMeter(log.metrics.track_costs())
        self._time_limits = TimeLimits(executors.kill_after, log)
        self._members = PoolMembers(
            self, executors, template, on_message=self._handle_message, on_exit=self._handle_exit
        )
        self._quarantine = Quarantine(
            self,
            self._members,
            executors=executors,
            queues=queues,
            active=active,
            settlement=settlement,
            subscriptions=subscriptions,
            log=log,
        )
        self._separation = QueueSeparator(self, self._members, queues)
        self._slot_offers = SlotOffers(executors, active, subscriptions, settlement)
        self._dispatch_for([])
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

    def must_keep(self, name: str) -> bool:
        """Returns whether the queue's policy keeps it in this pool."""
        return any(queue.name == name and queue.policy.stays_in_pool for queue in self.declarations)

    # Starting and stopping

    def start(self, first_executor: ExecutorProcess | None = None) -> None:
        """Starts the missing executors, unless the pool is stopping. Adopts ``first_executor``, an executor that has
        already imported the application."""
        self._members.start(first_executor)

    def serve_in(self, executor: ExecutorProcess) -> None:
        """Tells the executor what to serve. If one thread is enough, its handlers get the main thread."""
        plan = self.size.plan
        needs_one_thread = len(self.declarations) == 1 and self.size.ceiling(self.declarations[0]).per_executor == 1
        if needs_one_thread or (executor.is_quarantine and plan.threads):
            executor.serve(self.declarations, threads=1)
        else:
            executor.serve(
                self.declarations,
                plan.threads,
                offers_main_thread=plan.offers_main_thread,
                reports_database_use=plan.reports_database_use,
            )

    def _dispatch_for(self, declarations: list[QueueDeclaration]) -> None:
        """Gives these queues their slots, and replaces the dispatcher and the rebalancer with ones for them."""

        def feed_later(queue: QueueState, seconds: float) -> None:
            self._timers.at(f"feed {queue.name}", seconds, self.feed)

        queues = [self._queues[declaration.name] for declaration in declarations]
        self.size.serve(queues, self._members.executors)
        self._dispatcher = Dispatcher(
            self.size,
            queues,
            self._active_queues,
            self._executors,
            self._assign,
            feed_later,
            self._room_beside_suspects,
        )
        self._rebalancer = Rebalancer(
            self.size, self._dispatcher, self._members.executors, self._active_queues, self._subscriptions
        )

    def serve(self) -> None:
        """Makes this pool run the events of its queues. Subscribes to them if an executor is ready, and otherwise
        unsubscribes until one is."""
        self.serving = True
        self._dispatch_for(self.declarations)
        for queue in self.served:
            queue.join(self)
            # A queue that has just moved here stays subscribed: on RabbitMQ, returned events would lose their order.
            if not self._members.accepts_events and queue.blocked_executor is None:
                self._subscriptions.unsubscribe(queue)
        if self._members.accepts_events:
            self._subscribe()
        self.feed()
        self._check_soon()

    def _subscribe(self) -> None:
        recovered_names = [queue.name for queue in self.served if queue.start_error]
        if recovered_names:
            log.warning("%s can start again, because the earlier error is gone", ", ".join(recovered_names))
        for queue in self.served:
            queue.note_started()
            self._subscriptions.subscribe(queue, self.size.ceiling(queue.declaration).executors)

    def stop(self) -> list[ExecutorProcess]:
        """Stops taking events and starting executors. Returns the remaining executors."""
        self.serving = False
        self.stopping = True
        self.size.stop()
        for executor in self._all_executors():
            self._costs.measure(executor)
        return self._all_executors()

    def _all_executors(self) -> list[ExecutorProcess]:
        return [*self._members.executors, *self._quarantine.executors]

    # Messages from its executors

    def _handle_message(self, executor: ExecutorProcess, message: Any) -> None:
        if isinstance(message, Failed):
            self._costs.note_failure(message.queue, message.seconds)
        match message:
            case Failed() if executor.lacked_main_thread(message) and not self.must_keep(message.queue):
                self._separation.isolate(executor, message.queue)
                self._run_again(executor, message, "it did not have the main thread")
            case Failed(is_excusable=True) if executor.workload.is_excused(message.places[0]):
                self._run_again(executor, message, "another queue may have blocked its event loop")
            case Failed(kind=FailureKind.CANCELLED) if _is_overdue(executor, message):
                self._handle_overdue_failure(executor, message)
            case Done() | Failed():
                self._handle_outcome(executor, message)
            case GaveBack(places):
                events = executor.workload.take(places)
                events = self._holds.without_recalled(self._queues, events)
                for queue in self._settlement.take_back(events, alone=executor.is_quarantine):
                    self._subscriptions.share(queue)
                    queue.feed()
            case Stacks(stacks):
                executor.stacks.store(stacks)
            case Progressed(events):
                executor.workload.store_progress(events)
            case Logged():
                self._log.logged(message)
            case NeedsOwnProcess(name):
                self._separation.isolate(executor, name)
                self._members.replace_now(executor)  # It accepts no more events.
            case NeedsReplacement() if executor.is_quarantine:
                executor.end()
            case NeedsReplacement():
                log.info("the worker's process %d is replaced, because a job was interrupted in it", executor.pid)
                self._members.replace_now(executor)
            case DebuggerStarted():
                executor.workload.note_debugger()
                executor.end()  # The next check starts its successor.
            case ThreadHazard(text):
                self._log.thread_hazard(text)
            case UsedDatabase(name):
                self.size.note_database_use(self._queues[name])
            case ConnectionCount():
                self.size.record_connection_count(message)
            case CleanedUp():
                self._executors.housekeeping.schedule_next_cleanup()
            case Declared():
                self._members.put_to_work(executor, message)
            case Starting(name):
                self.starts.note_starting(executor, name)
            case Ready(pools):
                if not self.starts.first_result.done():
                    self.size.check_connection_pools(pools, self.declarations)
                if not executor.is_quarantine and not self.stopping:
                    self.size.note_ready(executor, pools)
                self._handle_ready(executor)
            case HandlersFailed() if not self.stopping:
                self.starts.handle_handler_failures(executor, message)
            case StartFailed(outdated=True):
                executor.end()
                self._executors.on_update()
            case StartFailed(reason):
                executor.end()
                self.starts.record_failures(dict.fromkeys(self.names, reason))

    def _handle_outcome(self, executor: ExecutorProcess, outcome: Done | Failed) -> None:
        """Settles the events of an outcome, and updates everything that depends on their run time and memory."""
        queue = self._queues[outcome.queue]
        events = executor.workload.finish(outcome)
        self._cycle.settle(queue, events, outcome)
        if isinstance(outcome, Failed) and outcome.has_done_no_work:
            queue.timing.add_paused(outcome.seconds)
        else:
            queue.timing.add(outcome.seconds, events)
        self._dispatcher.add_run_time(queue, outcome.seconds)
        self.size.record_outcome(queue, outcome)
        self._subscriptions.update_prefetch(queue)
        self._feed_elsewhere([queue])
        self._members.recycle_if_due(executor, queue)
        if executor.stopping and not executor.workload.events:  # Its counters will be gone before the next check.
            self._costs.measure(executor)

    def _handle_overdue_failure(self, executor: ExecutorProcess, failure: Failed) -> None:
        """Treats an event that was stopped after its hard limit as if its executor had been killed for it,
        unless somebody has cancelled it."""
        if executor.workload.events[failure.places[0]].cancelled is not None:
            self._handle_outcome(executor, failure)
            return
        (event,) = executor.workload.take(failure.places)
        self._settlement.count_interruption(event, ExitCause(ExitKind.TIME_LIMIT), failure.seconds)
        if event.state is not InFlightState.SETTLED:
            self._settlement.wait_again([event])
        self._feed_elsewhere([self._queues[failure.queue]])

    def _handle_ready(self, executor: ExecutorProcess) -> None:
        was_accepting_events = self._members.accepts_events
        executor.note_ready()
        self._costs.note_ready(executor)
        self._members.note_successful_start()
        self._log.executor_started(self.names)
        self._executors.forward_unlogged()
        if executor.is_quarantine:
            return
        self._members.note_successor_ready()
        self.starts.record_success()
        self._executors.housekeeping.start()
        was_subscribed = was_accepting_events and all(queue.subscription.executors for queue in self.served)
        if self.serving and not was_subscribed:
            self._subscribe()

    def leave_shared_threads(self, names: list[str]) -> bool:
        """Gives each of these queues its own executors, because it needs the main thread. If no other queue remains,
        the last one keeps this pool, with a new size. Returns False if there is nothing to change."""
        if len(self.declarations) == 1 and self.size.plan.threads is None:
            return False
        leaving_names = names[: len(self.declarations) - 1]
        if leaving_names:
            self.move_queues(dict.fromkeys(leaving_names, Move(MoveReason.NEEDS_MAIN_THREAD)))
        if len(leaving_names) < len(names):
            self.size.stop()
            self.size = self._size_for_main_thread(self.declarations[0])
            self._members.end_all()
            if self.serving:
                self.serve()
        return True

    def move_queues(self, moves: dict[str, Move]) -> None:
        """Moves the queues named in ``moves`` to other pools, and recalls their unstarted events."""
        leaving_queues = [declaration for declaration in self.declarations if declaration.name in moves]
        self.declarations = [declaration for declaration in self.declarations if declaration.name not in moves]
        if self.serving:
            self._dispatch_for(self.declarations)
        self._split(leaving_queues, moves)
        for executor in self._all_executors():
            for name in moves:
                if executor.workload.load.get(name):
                    executor.send(Recall(name))

    def _run_again(self, executor: ExecutorProcess, failure: Failed, reason: str) -> None:
        events = executor.workload.take(failure.places)
        for event in events:
            text = "job %s runs again, and no attempt is counted, because %s: %s"
            log.warning(text, event_name(event.delivery), reason, failure.error)
        self._settlement.record_interruption(events, reason, failure.seconds)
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
        for executor in self._members.executors:
            executor.socket.flush()
        for queue in list(self._subscriptions.yielded):
            if self.serves(queue) and not self._dispatcher.is_full_for(queue):
                self._subscriptions.take_again(queue)
        if "check" not in self._timers and self.size.needs_checks:
            self._check_soon()

    def count_free_slots(self, queue: QueueState) -> int:
        if not self.serving:
            return 0
        return self._room_beside_suspects(queue, self._dispatcher.count_free_slots(queue))

    def isolate(self, suspect: InFlightEvent) -> bool:
        self._quarantine.add_suspect(suspect)
        return True

    def running_suspects(self, queue: QueueState) -> list[InFlightEvent]:
        return self._quarantine.running(queue)

    def _room_beside_suspects(self, queue: QueueState, max_events: int) -> int:
        """Returns how many of ``max_events`` further events of the queue may start without taking the slots of
        suspects."""
        if self._executors.reservation is not None:
            return 0
        if not self._quarantine.executors:
            return max_events
        return self._quarantine.count_slots().room_for_new_events(queue, max_events)

    def _feed_elsewhere(self, queues: Iterable[QueueState]) -> None:
        """Starts the waiting events of each of these queues that has moved to another pool. The events that have just
        ended here may have counted against that queue's limits or its concurrency."""
        for queue in queues:
            if queue.pool is not self:
                queue.feed()

    def run(self, executor: ExecutorProcess, queue: QueueState, events: list[InFlightEvent]) -> None:
        """Sends events to an executor that runs one at a time."""
        self._assign(executor, queue, events, slots=1)
        executor.socket.flush()

    def _assign(self, executor: ExecutorProcess, queue: QueueState, events: list[InFlightEvent], slots: int) -> None:
        """Buffers events for the executor, which then runs ``slots`` of the queue's events at a time. Also
        schedules the checks of time limits, and recycles the executor if that is due."""
        gets_main_thread = self.size.plan.offers_main_thread and not executor.workload.events
        is_exclusive = self.size.is_exclusive(queue)
        work = executor.workload.assign(
            queue.name, events, slots, on_main_thread=gets_main_thread or is_exclusive, is_exclusive=is_exclusive
        )
        self._costs.note_events_sent(executor, queue.name)
        self._cycle.dispatch(queue, events, executor, work, self._take_back_unsent)
        self._check_soon()
        if queue.declaration.recycle_events is not None:
            self._members.recycle_if_due(executor, queue)

    def _take_back_unsent(self, executor: ExecutorProcess, work: Work) -> None:
        self._handle_message(executor, GaveBack([item.place for item in work.items]))
        self.feed()

    def _check_soon(self) -> None:
        if "check" not in self._timers:
            due_at = time.monotonic() + CHECK_INTERVAL
            self._timers.at("check", CHECK_INTERVAL, lambda: self._check_executors(lag=time.monotonic() - due_at))

    def _check_executors(self, lag: float) -> None:
        """Measures and resizes the pool, and enforces the time limits. The timer for this check has fired ``lag``
        seconds late."""
        self._costs.measure_if_due()
        if self.serving:
            self._resize(lag)
            self._rebalancer.run()
            self._slot_offers.check(self.size, self._dispatcher, self._members.executors)
        self._members.end_replaced()
        for executor in self._all_executors():
            if not executor.ready or not executor.workload.events:
                continue
            self._check_soon()
            self._separation.check_loop(executor)
            self._time_limits.enforce(executor)
            self._members.replace_if_stopping(executor)
        if self._costs.active_queues:
            self._check_soon()

    def _resize(self, lag: float) -> None:
        """Lets the size adjust itself, and then follows it with the prefetch and the number of executors."""
        processes = self.size.processes
        for queue in self.size.adjust(lag, self._executors.load_outside(self._all_executors())):
            self._subscriptions.update_prefetch(queue)
        if self.size.processes > processes:
            self.start()
        self._members.end_surplus()
        self.feed()

    # Executors that have exited

    def _handle_exit(self, executor: ExecutorProcess, status: int) -> None:
        """Settles or requeues the events of an executor that has exited, and replaces it unless the pool is
        stopping."""
        workload = executor.workload
        cause = ExitCause(ExitKind.TIME_LIMIT) if workload.overdue else ExitCause.from_status(status)
        was_unused = executor.accepts_events and not workload.finished_counts and not workload.running()
        held_queues = dict.fromkeys(self._queues[event.delivery.queue] for event in workload.events.values())
        self.size.note_exit(executor)
        self._costs.note_exit(executor)
        for event in workload.take_finished():
            self._settlement.settle_successes([event], None)
        if not executor.is_quarantine:
            self._separation.forget(executor)
            self._members.remove(executor)
        queues_to_feed = self._quarantine.handle_exit(executor, cause)
        if not self.stopping:
            self._recover_from_exit(executor, cause, was_unused=was_unused)
        for queue in dict.fromkeys(queues_to_feed):
            self._subscriptions.update_prefetch(queue)
            queue.feed()
        self._feed_elsewhere(held_queues)

    def _recover_from_exit(self, executor: ExecutorProcess, cause: ExitCause, *, was_unused: bool) -> None:
        if not executor.ready:
            if not executor.stopping and executor.pid:  # If only the fork has failed, an import may succeed.
                self.starts.handle_exit(executor, f"{cause.describe()} while it started")
            self._members.note_failed_start()
            if not executor.is_quarantine:  # Otherwise an ordinary executor may still be starting.
                for queue in self.served:
                    if not self._members.can_run(queue):
                        self._subscriptions.unsubscribe(queue)
        elif not _ended_as_asked(executor):
            self._log.executor_died(self.names, cause, is_quarantine=executor.is_quarantine)
            if was_unused:
                self._members.note_unused_death()
        if executor.is_quarantine:
            self._quarantine.reopen(self._members.choose_backoff())
        else:
            self._members.start_missing_later()
        self.feed()


def _is_overdue(executor: ExecutorProcess, failure: Failed) -> bool:
    event = executor.workload.events[failure.places[0]]
    return event in executor.workload.overdue


def _ended_as_asked(executor: ExecutorProcess) -> bool:
    """Returns whether the consumer has killed a stopping executor, or it has finished its events and exited."""
    if not executor.stopping:
        return False
    if executor.killed:
        return True
    return not executor.status and not executor.workload.running()
