"""Runs events that may have killed an executor or a consumer in isolation, so that only the culprit is blamed.

An event becomes such a *suspect* in two ways:

- Several events were running when an executor died. Each of them, or each half of a batch, runs again alone: see
  ``Suspects.groups``.
- The event's consumer died after its start was noted, or it has killed an executor before. Then a header *marks* it.

The suspects of a dead executor run side by side, each in its own process, so an innocent one is not interrupted
again. Meanwhile the pool goes on with new events. When a suspect repeats the crash, those of other queues return to
the pool. Those of its own queue stay, because bad input often comes in series.

Just before a marked event starts, the broker records the start. If the event is then redelivered, and was the only
one in the consumer, that counts as a crash: see ``reservations``. A redelivery alone proves nothing: lost connections
and cancelled subscriptions also return unstarted events.

A consumer runs only one marked event at a time. The others wait in it, in ``Suspects.marked``.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Final

from postroom.base.policy.blame import Crash, ExitCause, ExitKind, blame
from postroom.base.system import container, process_usage
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.consumer.session.subscriptions import Subscriptions
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightState
from postroom.core.consumer.timers import Timers
from postroom.core.history.attempt import CUT_OFF

from .members import Pool, PoolMembers
from .reservations import Reservations
from .suspect_slots import SuspectSlots

IDLE_TIMEOUT: Final = 30.0  # seconds that the last quarantine executor waits for another suspect
LIMITS_INTERVAL: Final = 0.1  # seconds between checks whether the limits and the memory let a suspect run


class Quarantine:
    """Runs a pool's suspects in separate ``executors``, which run one at a time and exist only while there are
    suspects. ``members`` has the pool's other executors."""

    def __init__(
        self,
        pool: Pool,
        members: PoolMembers,
        *,
        executors: Executors,
        queues: Mapping[str, QueueState],
        active: ActiveQueues[QueueState],
        settlement: Settlement,
        subscriptions: Subscriptions,
        log: ConsumerLog,
    ) -> None:
        self.executors: list[ExecutorProcess] = []
        self._members = members
        self._pool = pool
        self._executors = executors
        self._queues = queues
        self._active_queues = active
        self._settlement = settlement
        self._subscriptions = subscriptions
        self._log = log
        self._timers = Timers()
        self._reservations = Reservations(executors, queues, active, settlement, log)
        self._unrecorded_event: InFlightEvent | None = None  # a marked event whose start the broker has yet to record
        self._is_recording = False

    # Which events are suspects

    def handle_exit(self, executor: ExecutorProcess, cause: ExitCause) -> list[QueueState]:
        """Handles the events of a dead executor: counts a crash for the culprit, quarantines possible culprits, and
        requeues the rest locally. Returns the queues to feed."""
        if executor.is_quarantine:
            self.executors.remove(executor)
        workload = executor.workload
        running_batches = workload.running()  # A single event counts as a batch of one.
        run_times = {slot.event: slot.seconds for slot in workload.busy()}
        is_cut_off = executor.was_cut_off

        # Where starts are recorded, the handler decides itself whether an event that has started runs again.
        recorded_events = [batch[0] for batch in running_batches if not self._isolates_suspects(batch[0])]
        for event in recorded_events:
            own_cause = _get_cause_for_event(event, executor, cause)
            self._settlement.count_interruption(event, own_cause, run_times.get(event), is_cut_off=is_cut_off)
        other_batches = [batch for batch in running_batches if batch[0] not in recorded_events]
        if other_batches:
            self.open()  # The events that were running will run again, alone.

        # The recorded events take part in the blame, because any of them may be the culprit.
        candidates = [] if is_cut_off else running_batches
        culprits, groups = _assign_blame(executor, candidates)
        culprits = [event for event in culprits if event not in recorded_events]
        groups = [group for group in groups if group[0] not in recorded_events]
        for event in culprits:
            self._settlement.settle_crash(event, cause, run_times.get(event))
        reason = CUT_OFF if is_cut_off else cause.describe()
        for batch in other_batches:
            unblamed_events = [event for event in batch if event not in culprits]
            self._settlement.record_interruption(unblamed_events, reason, run_times.get(batch[0]))

        queues_to_feed: list[QueueState] = []
        repeated_crash = None
        if executor.is_quarantine and (culprits or groups):
            culprit = running_batches[0][0]
            repeated_crash = culprit.crash
            queues_to_feed += self._release_bystanders(culprit)
        crash = repeated_crash or Crash(cause, suspects=len(groups))
        queues_to_feed += self._enqueue_suspects(groups, crash)
        handled_events = {*culprits, *chain.from_iterable(groups)}
        return queues_to_feed + self._requeue_others(executor, handled_events)

    def _enqueue_suspects(self, groups: list[list[InFlightEvent]], crash: Crash) -> list[QueueState]:
        """Has each group of the crash's suspects wait for a run in isolation. Returns the queues to feed."""
        queues_to_feed: list[QueueState] = []
        for group in reversed(groups):
            for event in group:
                event.suspect_of(crash)
            queues_to_feed += self._settlement.wait_again(group, alone=True)
        return queues_to_feed

    def _requeue_others(self, executor: ExecutorProcess, handled_events: set[InFlightEvent]) -> list[QueueState]:
        """Has the remaining unsettled events of a dead executor wait again. Returns the queues to feed."""
        events = []
        for event in executor.workload.events.values():
            if event not in handled_events and event.state is not InFlightState.SETTLED:
                events.append(event)
        return self._settlement.wait_again(events, alone=executor.is_quarantine)

    def _release_bystanders(self, culprit: InFlightEvent) -> list[QueueState]:
        """Returns the waiting suspects of the culprit's crash to the pool, except those of its own queue. Returns the
        queues to feed."""
        if culprit.crash is None:
            return []
        bystanders = []
        for queue in self._find_queues_with_suspects():
            if queue.name == culprit.delivery.queue:
                continue
            for event in queue.suspects.withdraw(lambda suspect: suspect.crash is culprit.crash):
                queue.suspects.forget(event)
                event.forget_crash()
                bystanders.append(event)
        return self._settlement.wait_again(bystanders)

    def _isolates_suspects(self, event: InFlightEvent) -> bool:
        return self._queues[event.delivery.queue].recovery.isolates_suspects

    def add_suspect(self, event: InFlightEvent) -> None:
        """Queues a marked event to run in isolation."""
        queue = self._queues[event.delivery.queue]
        event.forget_crash()
        queue.add_marked(event)
        self._subscriptions.update_prefetch(queue)
        self._timers.at("marked", 0.0, self.feed)

    def _is_free(self) -> bool:
        """Returns whether an executor is ready, and no suspect of any queue runs or is about to."""
        if not self._idle_executors():
            return False
        if any(queue.suspects.groups for queue in self._active_queues.with_suspects()):
            return False
        return not any(executor.is_quarantine and executor.workload.events for executor in self._executors.all)

    def _admit_marked_event(self) -> None:
        """Puts the next marked event in line, if the quarantine is free. The broker must record its start before it
        runs. A queue with few of them goes first."""
        queues = [queue for queue in self._find_queues_with_suspects() if queue.suspects.marked]
        if not queues or not self._is_free():
            return
        queue = min(queues, key=lambda queue: len(queue.suspects.marked))
        event = queue.suspects.take_marked()
        if event.state is InFlightState.WAITING and self._settlement.wait_again([event], alone=True):
            self._unrecorded_event = event

    # Running them

    @property
    def is_in_use(self) -> bool:
        return bool(self.executors or self._active_queues.with_suspects())

    def running(self, queue: QueueState) -> list[InFlightEvent]:
        """Returns the queue's events that the quarantine's executors hold."""
        events: list[InFlightEvent] = []
        for executor in self.executors:
            if queue.name in executor.workload.slots:
                events += executor.workload.events.values()
        return events

    def count_slots(self) -> SuspectSlots:
        """Counts the suspects of crashes. A marked event takes no slot."""
        running_groups = [list(executor.workload.events.values()) for executor in self.executors]
        waiting_groups: list[list[InFlightEvent]] = []
        for queue in self._find_queues_with_suspects():
            waiting_groups += queue.suspects.groups
        max_running = 1
        for group in running_groups + waiting_groups:
            if group and group[0].crash is not None:
                max_running = max(max_running, group[0].crash.at_once)
        return SuspectSlots(
            self._pool.size,
            self._members.executors,
            self._queues,
            running_counts=_count_crash_suspects(running_groups),
            waiting_counts=_count_crash_suspects(waiting_groups),
            max_running=max_running,
        )

    def feed(self) -> None:
        """Starts the suspects that the limits allow in idle executors. Starts executors on demand, and ends those
        that are no longer needed."""
        self._admit_marked_event()
        while not self._is_recording:
            queue = self._choose_next_queue()
            if queue is None:
                break
            idle_executors = self._idle_executors()
            if not idle_executors:
                self._grow()
                break
            self._start_next(queue, idle_executors[0])
        if self._find_queues_with_suspects():
            self.open()
            self._timers.at("limits", LIMITS_INTERVAL, self.feed)
            return
        idle_executors = self._idle_executors()
        if idle_executors:
            for executor in idle_executors[1:]:
                executor.end()
            self._timers.at("dismiss", IDLE_TIMEOUT, self._end_idle_executors)

    def _choose_next_queue(self) -> QueueState | None:
        """Returns the queue whose next suspect should start now. Queues take turns, and one with few suspects goes
        first: a rare job is a likelier culprit than one of many."""
        queues = [queue for queue in self._find_queues_with_suspects() if queue.suspects.groups]
        if not queues:
            return None
        slots = self.count_slots()
        queues.sort(key=lambda queue: (slots.running_counts[queue.name], slots.waiting_counts[queue.name]))
        return next((queue for queue in queues if self._has_room(queue, slots)), None)

    def _start_next(self, queue: QueueState, executor: ExecutorProcess) -> None:
        suspect = queue.suspects.groups[0][0]
        if suspect is self._unrecorded_event:
            self._reservations.reserve_if_needed(suspect)
            if self._reservations.may_start(suspect):
                self._is_recording = True
                self._settlement.tasks.start(self._record_start(suspect))
            return
        events = queue.suspects.take_group()
        queue.suspects.forget(suspect)
        queue.gate.started_alone(suspect)
        self._log.runs_alone([event.delivery for event in events], suspect.crash)
        self._pool.run(executor, queue, events)

    def _find_queues_with_suspects(self) -> list[QueueState]:
        return [queue for queue in self._active_queues.with_suspects() if self._pool.serves(queue)]

    async def _record_start(self, event: InFlightEvent) -> None:
        await self._reservations.record_start(event)
        self._is_recording = False
        if self._unrecorded_event is event:
            self._unrecorded_event = None
        self.feed()

    def _has_room(self, queue: QueueState, slots: SuspectSlots) -> bool:
        """Returns whether the queue's concurrency and limits, and a reservation, let its next suspect run."""
        group = queue.suspects.groups[0]
        if not self._reservations.may_start(group[0]):
            return False
        if group[0].crash is not None and not slots.has_room_for_suspect(queue):
            return False
        return queue.gate.has_room_for(group, self._executors.events(queue.name))

    # Their executors

    def _idle_executors(self) -> list[ExecutorProcess]:
        return [executor for executor in self.executors if executor.accepts_events and not executor.workload.events]

    def open(self) -> None:
        """Starts the first executor, unless it exists or awaits a restart, or the pool is stopping."""
        if not self.executors and "open" not in self._timers and not self._pool.stopping:
            self.executors.append(self._members.start_executor(is_quarantine=True, others=self.executors))

    def _grow(self) -> None:
        """Starts one more executor if all are still busy after a moment, in which their suspects allocate memory."""
        if self._are_all_busy():
            self._timers.at("grow", LIMITS_INTERVAL, self._add_executor)

    def _are_all_busy(self) -> bool:
        return bool(self.executors) and all(executor.workload.events for executor in self.executors)

    def _add_executor(self) -> None:
        """Starts another executor if a suspect still waits for one, and twice the largest one fits into the
        memory."""
        if "open" in self._timers or not self._are_all_busy() or self._choose_next_queue() is None:
            return
        largest_size = max(process_usage.resident(executor.pid) or 0 for executor in self.executors)
        available_memory = container.available_memory(limit=self._executors.memory_limit)
        if available_memory is None or available_memory >= 2 * largest_size:
            self.executors.append(self._members.start_executor(is_quarantine=True, others=self.executors))

    def reopen(self, delay: float) -> None:
        """Replaces a dead executor after ``delay`` seconds, if suspects are waiting."""
        if self._find_queues_with_suspects():
            self._timers.at("open", delay, self.feed)

    def _end_idle_executors(self) -> None:
        if not self._find_queues_with_suspects():
            for executor in self._idle_executors():
                executor.end()


def _count_crash_suspects(groups: list[list[InFlightEvent]]) -> Counter[str]:
    """Counts, by queue, the groups that are suspected of a crash in this consumer."""
    counts: Counter[str] = Counter()
    for group in groups:
        if group and group[0].crash is not None:
            counts[group[0].delivery.queue] += 1
    return counts


def _get_cause_for_event(event: InFlightEvent, executor: ExecutorProcess, cause: ExitCause) -> ExitCause:
    """Returns the cause as it concerns this event, which is innocent if the consumer had another reason to kill."""
    overdue_events = executor.workload.overdue
    if event in overdue_events:
        return cause
    if executor.killed or overdue_events:
        return ExitCause(ExitKind.STOPPED_BY_CONSUMER)
    return cause


def _assign_blame(
    executor: ExecutorProcess, slots: Sequence[Sequence[InFlightEvent]]
) -> tuple[list[InFlightEvent], list[list[InFlightEvent]]]:
    """Returns the events that are guilty of an executor's death, and the groups of suspects that must run again in
    isolation. The likeliest culprits come first. An overdue batch is guilty as a whole if its queue
    ``buries_failed_batches``."""
    workload = executor.workload
    async_events = {event: event.delivery.queue for event in chain.from_iterable(slots) if workload.is_async(event)}
    overdue_events = workload.overdue - executor.stacks.find_blocked_events()
    culprits, groups = blame(slots, list(overdue_events), async_events)
    late_events = workload.overdue if len(slots) == 1 else overdue_events  # Nothing can have blocked a lone batch.
    for batch in slots:
        policy = workload.queues[batch[0].delivery.queue].policy
        if policy.buries_failed_batches and late_events.intersection(batch):
            culprits += [event for event in batch if event not in culprits]
            groups = [group for group in groups if group[0] not in batch]
    groups.sort(key=workload.overdue.isdisjoint)
    return culprits, groups
