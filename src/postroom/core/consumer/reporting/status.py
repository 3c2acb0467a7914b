"""The consumer's status reports and its health check."""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Collection, Mapping
from itertools import islice
from typing import Final

from msgspec import structs

from postroom.base.formatting import describe_duration
from postroom.base.policy.failures import seconds_since
from postroom.base.policy.releases import ROLLOUT_SECONDS
from postroom.base.policy.report import (
    MAX_RUNNING,
    ConsumerReport,
    ExecutorReport,
    KeyShare,
    Occupant,
    RunningEventReport,
    count_busy_keys,
    most_frequent_key,
)
from postroom.base.system import disks
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.headers import name_of
from postroom.brokers.session import Session
from postroom.core.consumer.cycle.holds import Holds
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.processes.memory import ExecutorMemory
from postroom.core.consumer.processes.slot_report import report_slot, runs_long
from postroom.core.consumer.processes.workload import BusySlot
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.consumer.state.reload_state import ReloadState
from postroom.core.executor.protocol import GetStacks

from .watchdog import Watchdog

MAX_STACKS: Final = 5  # in a report; the longest-running events get one
MAX_OCCUPANTS: Final = 3
MAX_FORMER_RELEASES: Final = 10
MAX_PAYLOAD: Final = 160  # bytes of a running event's payload in a report
MAX_REASON_LENGTH: Final = 300  # characters of a startup error; the log has the full text
CHECK_INTERVAL: Final = 1.0  # seconds between checks whether a queue is empty
DISK_INTERVAL: Final = 10.0
FULL_SHARE: Final = 0.88  # of a full queue's slots; the others wait for the broker to send their next event
START_TIMEOUT: Final = 60.0  # seconds that an executor may take to start, before that is a problem


class StatusReporter:
    """Reports the state of the consumer ``name``. For ``project``, see ``queues.project``."""

    def __init__(
        self,
        *,
        session: Session,
        queues: Mapping[str, QueueState],
        active: ActiveQueues[QueueState],
        holds: Holds,
        log: ConsumerLog,
        executors: Executors,
        watchdog: Watchdog,
        reload_state: ReloadState,
        name: str,
        project: list[str],
    ) -> None:
        self._session = session
        self._active = active
        self._is_stopping = False
        self.release = ""  # the setting ``release`` of the code that takes new events
        self._replaced_releases: deque[tuple[str, float]] = deque(maxlen=MAX_FORMER_RELEASES)  # with their ends
        self._project = project
        self._disks: list[disks.Disk] = []
        self._memory = ExecutorMemory(executors)
        self._queues = queues
        self._holds = holds
        self._executors = executors
        self._watchdog = watchdog
        self._reload_state = reload_state
        self._log = log
        self._name = name
        self._queues_with_room: set[str] = set()
        # The queues that were empty at each check since they left the active ones.
        self._idle_queues: set[str] = set()
        self._emptied_at: dict[str, float] = {}  # the monotonic time at which each queue was last found empty
        self._checked_at = 0.0
        # This holds during one call of ``reports``.
        self._occupants_cache: dict[tuple[frozenset[int], bool], list[Occupant]] = {}

    def adopt_release(self, release: str) -> None:
        """Remembers the previous release for a while, so that a check can tell a rolling deploy from a missed one."""
        if self.release and self.release != release:
            self._replaced_releases.append((self.release, time.monotonic()))
        self.release = release

    def note_stopping(self) -> None:
        self._is_stopping = True

    async def run(self) -> None:
        """Monitors the queues, the disks and the executors' memory for the reports, until it is cancelled."""
        await asyncio.gather(self._watch_queues(), self._watch_disks(), self._memory.run())

    async def _watch_disks(self) -> None:
        await asyncio.sleep(CHECK_INTERVAL)  # the consumer's start comes first
        while True:
            self._disks = await asyncio.to_thread(disks.find_nearly_full_local_disks)
            await asyncio.sleep(DISK_INTERVAL)

    async def _watch_queues(self) -> None:
        """Periodically records which queues are empty, and requests the stacks of long-running handlers. A queue
        counts as empty if its prefetch was at most half used, and not stalled, at two checks in a row."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            self._find_empty_queues()
            for queue in self._active.all():
                self._measure_busy_keys(queue)
            for executor in self._executors.all:
                if executor.accepts_events and any(self._runs_long(slot) for slot in executor.workload.busy()):
                    executor.send(GetStacks())

    def _find_empty_queues(self) -> None:
        """Records which of the active queues are empty. One that also holds no event stops being active, and counts
        as empty from then on."""
        for name in (*self._watchdog.stalled_queues, *self._session.queues_with_key_backlog()):
            self._active.add(self._queues[name])
        now = time.monotonic()
        queues_with_room = set()
        for queue in self._active.all():
            if queue.name in self._idle_queues:
                self._idle_queues.remove(queue.name)
                self._queues_with_room.add(queue.name)
                self._emptied_at[queue.name] = self._checked_at
            if not self._has_room(queue):
                continue
            queues_with_room.add(queue.name)
            if queue.name in self._queues_with_room:
                self._emptied_at[queue.name] = now
                if not self._count_held_events(queue):
                    self._active.remove(queue)
                    self._idle_queues.add(queue.name)
        self._queues_with_room = queues_with_room
        self._checked_at = now

    def _measure_busy_keys(self, queue: QueueState) -> None:
        """Has the queue time the keys with the largest backlogs, whose events may take far longer than the rest."""
        rules = queue.declaration.keys
        if rules is None or rules.key_level is None:
            return
        backlog = self._session.key_backlog(queue.name)
        busy_keys = count_busy_keys(backlog, queue.gate.find_busiest_key(backlog))
        queue.timing.measure_keys(rules.key_headers[rules.key_level], busy_keys)

    def is_healthy(self) -> bool:
        """Returns whether the watchdog is active and no queue is starved, so False only if a restart could help. An
        idle consumer is healthy, even during a broker outage."""
        return self._watchdog.is_active and not any(map(self._watchdog.is_starved, self._watchdog.stalled_queues))

    def serves_all_queues(self) -> bool:
        """Returns whether every queue has an executor whose lifespans and handlers have started."""
        subscriptions = [queue.subscription for queue in self._queues.values()]
        return all(subscription.executors or subscription.is_dropped for subscription in subscriptions)

    def reports(self, queues: Collection[str]) -> list[ConsumerReport]:
        """Returns a report for each of these queues that the consumer serves."""
        now = time.monotonic()
        running = self._find_running_events()
        processes = self._memory.reports()
        self._occupants_cache.clear()
        known_queues = [self._queues[name] for name in queues if name in self._queues]
        served_queues = [
            queue for queue in known_queues if not queue.subscription.is_dropped or self._count_held_events(queue)
        ]
        return [self._build_report(queue, now, running, processes) for queue in served_queues]

    def full_queues(self) -> list[QueueState]:
        """Returns the queues that would run more events if they had more slots."""
        queues = [queue for queue in self._active.all() if queue.is_subscribed and not queue.subscription.paused]
        return [queue for queue in queues if self._bottleneck(queue, self._count_busy_slots(queue))]

    def _count_busy_slots(self, queue: QueueState) -> int:
        return sum(executor.workload.slots.get(queue.name, 0) for executor in self._executors.all)

    def _find_running_events(self) -> dict[str, list[RunningEventReport]]:
        """Returns the running events by queue, including those in the quarantine and in executors with old code."""
        running_by_queue: dict[str, list[RunningEventReport]] = {}
        for executor in self._executors.all:
            if not executor.ready:
                continue
            for slot in executor.workload.busy():
                event = report_slot(executor, slot, self._queues[slot.queue.name].timing.tally.mean)
                running_by_queue.setdefault(slot.queue.name, []).append(event)
        return running_by_queue

    def _runs_long(self, slot: BusySlot) -> bool:
        return runs_long(slot, self._queues[slot.queue.name].timing.tally.mean)

    def _has_room(self, queue: QueueState) -> bool:
        """Returns whether the consumer could take more events of the queue than it gets, so the queue seems empty."""
        if self._holds.seconds_left(queue):  # Its events are not due, like delayed ones.
            return True
        # A consumer that receives nothing also has room, so ask the watchdog whether events are waiting.
        if not queue.is_subscribed:
            return False
        prefetch = queue.subscription.prefetch
        backlog = self._session.key_backlog(queue.name)
        if backlog is not None:
            is_nothing_due = backlog.waiting <= backlog.delayed + backlog.blocked
            return is_nothing_due and self._count_held_events(queue) <= max(prefetch // 2, queue.capacity.slots - 1)
        if self._count_held_events(queue) > prefetch // 2 or queue.name in self._watchdog.stalled_queues:
            return False
        return not queue.gate.has_postponed() and not self._is_stalled(queue)

    def _is_stalled(self, queue: QueueState) -> bool:
        """Returns whether prefetched events wait and none has ended since the last check, as in an occupied pool.
        Events that may be waiting for their batch or at the gate do not count."""
        if queue.is_batch or queue.gate.delays_starts or self._count_held_events(queue) <= queue.capacity.slots:
            return False
        last_activity = queue.timing.tally.latest or queue.timing.tally.began
        return time.monotonic() - last_activity > CHECK_INTERVAL

    def _build_report(
        self,
        queue: QueueState,
        now: float,
        running_by_queue: Mapping[str, list[RunningEventReport]],
        processes: Mapping[ExecutorProcess, ExecutorReport],
    ) -> ConsumerReport:
        pool = [report for executor, report in processes.items() if queue.name in executor.workload.queues]
        emptied_at = self._checked_at if queue.name in self._idle_queues else self._emptied_at.get(queue.name)
        tally = queue.timing.tally
        slots = self._count_slots(queue)
        running = sorted(running_by_queue.get(queue.name, []), key=lambda event: -event.seconds)[:MAX_RUNNING]
        running[MAX_STACKS:] = [structs.replace(event, stack="") for event in running[MAX_STACKS:]]
        backlog = self._session.key_backlog(queue.name)
        limits = queue.gate.report_limits(backlog)
        if limits is not None and limits.at_once and limits.most is None:
            slots = min(slots, limits.at_once)
        elif backlog is not None and backlog.total is not None and backlog.total.at_once:
            slots = min(slots, backlog.total.at_once)
        bottleneck = self._bottleneck(queue, len(running_by_queue.get(queue.name, ())))
        return ConsumerReport(
            consumer=self._name,
            queue=queue.name,
            up=now - tally.began,
            slots=slots,
            mean=tally.mean,
            rate=tally.rate(now),
            done=tally.done,
            in_hand=self._count_held_events(queue),
            quiet=seconds_since(tally.latest, now),
            emptied=seconds_since(emptied_at, now),
            problem=self._describe_problem(queue, now),
            running=running,
            stopping=self._is_stopping,
            executors=queue.subscription.executors,
            limited=limits,
            failures=queue.failures.report(now, self.release),
            project=self._project,
            release=self.release,
            processes=pool,
            grace=self._executors.grace,
            busiest=queue.gate.find_busiest_key(backlog),
            disks=self._disks,
            payloads=self._preview_payloads(queue, {event.event for event in running}),
            history=self._log.history_progress(),
            batched=self._count_batched_events(queue) if running and queue.is_batch else 0,
            occupants=[] if running else self._occupants(queue, pool, running_by_queue),
            orphans=len(queue.recovery.undecided),
            commonest_name=self._commonest_name(queue, running),
            bottleneck=bottleneck,
            traits=queue.declaration.traits if bottleneck else None,
            keys=backlog,
            key_means=queue.timing.key_means,
            lines=queue.gate.report_held(),
            held_for=self._holds.seconds_left(queue),
            old_code=self._reload_state.report(now),
            former_releases=[name for name, ended_at in self._replaced_releases if now - ended_at < ROLLOUT_SECONDS],
            reloading=self._reload_state.is_loading,
            draining=queue.subscription.is_draining,
            paused=not queue.is_subscribed or (queue.subscription.paused and not self._holds.seconds_left(queue)),
        )

    def _count_slots(self, queue: QueueState) -> int:
        """Returns how many events of the queue can run at a time. Just after a reload, the queue has few slots again,
        and the events of the old code show better what it will reach."""
        old_executors = (executor for executor in self._executors.all if executor.stopping)
        old_slots = sum(executor.workload.slots.get(queue.name, 0) for executor in old_executors)
        return max(queue.capacity.slots, old_slots)

    def _bottleneck(self, queue: QueueState, running_count: int) -> str:
        """Returns why no more events run at a time, or "" if slots are free or the queue's own limits decide."""
        if queue.gate.delays_starts or queue.is_batch:
            load = running_count
        else:
            load = self._count_held_events(queue)
        if load < FULL_SHARE * queue.capacity.slots:
            return ""
        return queue.capacity.bottleneck

    def _occupants(
        self, queue: QueueState, pool: list[ExecutorReport], running: Mapping[str, list[RunningEventReport]]
    ) -> list[Occupant]:
        """Returns the queues whose running events share threads, or an event loop, with this queue."""
        pids = frozenset(executor.pid for executor in pool)
        is_async = queue.declaration.kind.is_async
        key = (pids, is_async)
        if key not in self._occupants_cache:
            self._occupants_cache[key] = self._find_occupants(pids, running, is_async=is_async)
        return self._occupants_cache[key]

    def _find_occupants(
        self, pids: frozenset[int], running: Mapping[str, list[RunningEventReport]], *, is_async: bool
    ) -> list[Occupant]:
        occupants = []
        for name, events in running.items():
            if self._queues[name].declaration.kind.is_async != is_async:
                continue
            pool_events = [event for event in events if event.executor in pids]
            if pool_events:
                longest_event = max(pool_events, key=lambda event: event.seconds)
                summary = structs.replace(longest_event, stack="", progress=None)
                occupants.append(Occupant(name, len(pool_events), summary))
        occupants.sort(key=lambda occupant: (-occupant.events, -occupant.longest.seconds))
        return occupants[:MAX_OCCUPANTS]

    def _commonest_name(self, queue: QueueState, running: list[RunningEventReport]) -> KeyShare | None:
        names = [name_of(event.delivery.message.headers) for event in islice(queue.waiting, MAX_RUNNING)]
        names += [event.name for event in running]
        return most_frequent_key(Counter(names))

    def _count_batched_events(self, queue: QueueState) -> int:
        """Returns how many of the queue's events run in batches, apart from the first event of each batch."""
        count = 0
        for executor in self._executors.all:
            if not executor.ready:
                continue
            for batch in executor.workload.running():
                if batch and batch[0].delivery.queue == queue.name:
                    count += len(batch) - 1
        return count

    def _preview_payloads(self, queue: QueueState, ids: set[str]) -> dict[str, str]:
        """Returns the beginning of the masked payload of each of these running events, by id."""
        if not ids:
            return {}
        previews = {}
        for event in self._executors.events(queue.name):
            message = event.delivery.message
            if message.id in ids:
                previews[message.id] = masked_json(message.body)[:MAX_PAYLOAD].decode(errors="replace")
        return previews

    def _describe_problem(self, queue: QueueState, now: float) -> str:
        """Returns why the queue is not being consumed, or "" if it is, or if its executor may still be starting."""
        if self._is_stopping or queue.subscription.is_dropped:
            return ""
        if self._watchdog.is_starved(queue.name):
            return "jobs are waiting, but the worker has received none for a minute"
        if queue.subscription.executors:
            return ""
        error_rows = queue.start_error.strip().splitlines()
        if error_rows:
            exception_line = error_rows[-1]
            return f"its executor does not start: {exception_line[:MAX_REASON_LENGTH]}"
        seconds = now - queue.subscription.unserved_since
        if seconds > START_TIMEOUT:
            return f"its executor has not started for {describe_duration(seconds)}"
        return ""

    def _count_held_events(self, queue: QueueState) -> int:
        return len(queue.waiting) + queue.suspects.count + self._executors.load(queue.name)
