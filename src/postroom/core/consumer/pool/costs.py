"""Divides the CPU time and the memory that the kernel counts for each executor among the queues that have run in it.

``sizing/`` reads the same counters, but only in adaptive pools, and it estimates what jobs would like to use. This
module counts what they have used. What may belong to any of several queues raises only their upper bounds.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Collection
from typing import Final

from postroom.base.system import process_usage
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.recording.metrics_records import Cost
from postroom.core.executor.scoreboard import EVENT_LOOP, HOUSEKEEPING

MEASURING_SHARE: Final = 0.002
"""The share of a core that measuring a pool may take. The measurements pause to stay within it."""
MAX_PAUSE: Final = 1.0
"""The longest such pause, in seconds."""
IDLE_AFTER: Final = 2.0
"""Seconds without events, after which the CPU time of an executor's other threads is charged to no queue."""


class CostMeter:
    """Adds what the events in a pool's executors use to ``costs``. It reads the counters at intervals, not for each
    event."""

    def __init__(self, costs: defaultdict[str, Cost]) -> None:
        self.active_queues: defaultdict[ExecutorProcess, set[str]] = defaultdict(set)
        """The queues whose events each executor has held since it was last measured."""
        self._costs = costs
        self._meters: dict[ExecutorProcess, _ExecutorMeter] = {}
        self._due_at = 0.0

    def note_ready(self, executor: ExecutorProcess) -> None:
        self._meters[executor] = _ExecutorMeter(executor, self._costs)

    def note_events_sent(self, executor: ExecutorProcess, queue: str) -> None:
        self.active_queues[executor].add(queue)

    def note_failure(self, queue: str, seconds: float) -> None:
        self._costs[queue].failed_seconds += seconds

    def note_exit(self, executor: ExecutorProcess) -> None:
        """Counts the run time of the events that have died with an executor. Its counters are gone."""
        self._meters.pop(executor, None)
        for busy_slot in executor.workload.busy():
            self.note_failure(busy_slot.queue.name, busy_slot.seconds)
        for queue in self.active_queues.pop(executor, ()):
            self._costs[queue].has_gaps = True

    def measure_if_due(self) -> None:
        if time.monotonic() < self._due_at:
            return
        start_cpu_time = time.thread_time()
        for executor in list(self.active_queues):
            self.measure(executor)
        pause = (time.thread_time() - start_cpu_time) / MEASURING_SHARE
        self._due_at = time.monotonic() + min(pause, MAX_PAUSE)

    def measure(self, executor: ExecutorProcess) -> None:
        if executor not in self.active_queues or executor not in self._meters:
            return
        self._meters[executor].measure(self.active_queues.pop(executor))
        if executor.workload.slots:
            self.active_queues[executor].update(executor.workload.slots)


class _ExecutorMeter:
    """Keeps an executor's counters from one measurement to the next."""

    def __init__(self, executor: ExecutorProcess, costs: defaultdict[str, Cost]) -> None:
        self._pid = executor.pid
        self._workload = executor.workload
        self._costs = costs
        self._children = process_usage.ChildrenMeter(self._pid)
        self._measured_at = time.monotonic()
        self._times = process_usage.process_times(self._pid)
        self._account_times: defaultdict[str, float] = defaultdict(float)
        self._remainder = 0.0  # It may be negative, because a process's CPU time is coarser than that of a thread.
        self._parent_queues: set[str] = set()  # the queues that may own the child processes seen last
        self._size = process_usage.resident(self._pid) or 0
        self._peak = process_usage.peak_resident(self._pid) or 0
        # For each queue that still has events here, these are the least and the most bytes that they hold.
        self._held_memory: dict[str, tuple[int, int]] = {}

    def measure(self, queues: set[str]) -> None:
        """Charges these queues with what the executor has used since the previous measurement."""
        times = process_usage.process_times(self._pid)
        if times is None or self._times is None:
            for queue in queues:
                self._costs[queue].has_gaps = True
            return
        queues_by_account: defaultdict[str, list[str]] = defaultdict(list, {HOUSEKEEPING: []})
        for queue in queues:
            is_async = self._workload.queues[queue].kind.is_async
            queues_by_account[EVENT_LOOP if is_async else queue].append(queue)
        thread_seconds, child_memory = self._measure_threads(queues_by_account)

        now = time.monotonic()
        was_idle = not self._held_memory and now - self._measured_at > IDLE_AFTER
        if not was_idle:
            self._remainder += times.own - self._times.own - thread_seconds
        if self._remainder > 0:  # Other threads have used it, such as those that a job has started.
            self._charge_cpu(queues, self._remainder)
            self._remainder = 0.0
        self._charge_cpu(self._parent_queues & queues or queues, times.children - self._times.children)
        self._parent_queues = {queue for account in +child_memory for queue in queues_by_account[account]}
        self._times = times
        self._measured_at = now
        self._charge_memory(queues_by_account, child_memory, is_alone=len(queues) == 1)

    def _measure_threads(self, queues_by_account: dict[str, list[str]]) -> tuple[float, Counter[str]]:
        """Charges the queues with the CPU time of their threads. Returns its sum, and the bytes of each account's
        child processes."""
        total_seconds = 0.0
        child_memory: Counter[str] = Counter()
        for name, account in self._workload.scoreboard.read_accounts(queues_by_account).items():
            seconds = account.settled_seconds
            for thread, joined_at in account.threads.items():
                times = process_usage.thread_times(self._pid, thread)
                if times is not None:
                    seconds += times.ran - joined_at
                    _, child_bytes = self._children.measure(thread, interval=0.0)
                    child_memory[name] += child_bytes
            new_seconds = max(0.0, seconds - self._account_times[name])
            self._account_times[name] += new_seconds
            self._charge_cpu(queues_by_account[name], new_seconds)
            total_seconds += new_seconds
        return total_seconds, child_memory

    def _charge_cpu(self, queues: Collection[str], seconds: float) -> None:
        for queue in queues:
            cost = self._costs[queue]
            cost.most_cpu_seconds += seconds
            if len(queues) == 1:
                cost.cpu_seconds += seconds

    def _charge_memory(
        self, queues_by_account: dict[str, list[str]], child_memory: Counter[str], *, is_alone: bool
    ) -> None:
        """Charges each queue with what the executor has grown by for as long as it has had the queue's events."""
        size = process_usage.resident(self._pid) or 0
        peak = process_usage.peak_resident(self._pid) or 0
        growth = size - self._size
        peak_growth = peak - self._size if peak > self._peak else growth
        self._size = size
        self._peak = peak
        own_growth = growth if is_alone else min(0, growth)
        own_peak_growth = peak_growth if is_alone else own_growth
        previous_memory = self._held_memory
        self._held_memory = {}
        for account, queues in queues_by_account.items():
            own_child_memory = child_memory[account] if len(queues) == 1 else 0
            for queue in queues:
                least, most = previous_memory.get(queue, (0, 0))
                cost = self._costs[queue]
                cost.memory = max(cost.memory, max(0, least + own_peak_growth) + own_child_memory)
                cost.most_memory = max(cost.most_memory, max(0, most + peak_growth) + child_memory[account])
                cost.has_gaps |= not size  # The executor has just exited.
                if queue in self._workload.slots:
                    self._held_memory[queue] = max(0, least + own_growth), max(0, most + growth)
