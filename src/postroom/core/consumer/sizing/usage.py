"""Measures the CPU time and the memory that the running events of each queue use in one executor."""

import time
from collections import defaultdict
from typing import Final

from msgspec import Struct

from postroom.base.system import process_usage
from postroom.base.system.process_usage import ThreadTimes
from postroom.core.consumer.processes.blocked_loop import MAX_LATE
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.workload import BusySlot

MAX_SAMPLES: Final = 8
"""How many threads of a queue are measured at a time. They stand for the others."""
OBSERVATION: Final = 2.0
"""The run time after which a job has been measured several times, and its executor has reported its database use."""
ASSUMED_CPU: Final = 0.1
"""The share of a core that a plain job is assumed to use until it is measured, or if it cannot be."""
SATURATED: Final = 0.8
"""If the threads of a process together want this share of a core, they wait for the GIL."""
SATURATED_FACTOR: Final = 1.5
"""The factor by which a job in such a process is assumed to want more CPU time than it gets."""
SWITCH_INTERVAL: Final = 0.005
"""The seconds after which a thread that waits for the GIL wakes up to ask for it again."""
RESTLESS: Final = 0.6
"""A thread is not asleep if it has run, waited for a core or asked for the GIL for this share of the time."""
MIN_INTERVAL: Final = 0.001
"""The least seconds that count as having passed between two measurements, which avoids a division by zero."""


class Usage(Struct):
    """What the running events of a queue have used since the previous measurement."""

    running_count: int = 0
    observed_count: int = 0
    """How many of them have run for ``OBSERVATION``."""
    longest_run_time: float = 0.0
    """The run time of the oldest one, in seconds."""
    elapsed: float = 0.0
    """How long the measured events have run in all."""
    seconds: float = 0.0
    """The same without their waits for a core or the GIL."""
    cpu_seconds: float = 0.0
    """How much of that time they have computed."""
    child_cpu_seconds: float = 0.0
    """The CPU time that their child processes have wanted meanwhile."""
    memory: float = 0.0
    """The bytes of one event, if all events in its executor need the same."""
    most_memory: float = 0.0
    """The bytes of one event, if those of other queues need none."""
    growth: float = 0.0
    """The bytes of one event, if no other event in its executor needs any yet."""
    freed_memory: float | None = None
    """The bytes that an event has given back at its end, or None if no observed one has ended."""


class _ThreadUsage(Struct):
    """The ``times`` of a thread since the previous measurement. It runs so many ``events`` of a queue, whose children
    want ``child_cores``, and it stands for ``weight`` threads."""

    queue: str
    events: int
    times: ThreadTimes
    child_cores: float
    weight: float = 1.0


class _ObservedRun(Struct, frozen=True):
    """Identifies the run of an event that has lasted for ``OBSERVATION``."""

    queue: str
    slot: int
    started_at: float


class UsageMeter:
    """Measures what the running events of one executor use. Create it when the executor is ready.

    Attributes:
        size: The executor's resident bytes at the latest measurement.
        used_memory: The bytes that its running events and their child processes had added by then.
    """

    def __init__(self, executor: ExecutorProcess) -> None:
        self.size = process_usage.resident(executor.pid) or 0
        self.used_memory = 0.0
        self._executor = executor
        self._children = process_usage.ChildrenMeter(executor.pid)
        self._ready_at = time.monotonic()
        self._measured_at = self._ready_at
        self._times: dict[tuple[int, str], ThreadTimes | None] = {}  # by thread and queue
        self._load = 0.0  # the share of a core that the threads have wanted recently
        self._peak = process_usage.peak_resident(executor.pid) or 0
        # For each running queue, this has the executor's smallest size since before the queue began to run.
        self._baselines: dict[str, int] = {}
        # For each queue, this has the sizes between which the executor has grown during its finished events.
        self._retained_ranges: dict[str, range] = {}
        self._observed_runs: set[_ObservedRun] = set()

    def kept_by(self, queue: str) -> int:
        """Returns the bytes that the queue's events have left in the executor, such as a model."""
        return len(self._retained_ranges.get(queue, ()))

    @property
    def baseline(self) -> int:
        """The executor's size without its running events."""
        return min(self._baselines.values(), default=self.size)

    @property
    def resting_size(self) -> int:
        """The executor's size without its running events, and without the most that one queue has left there."""
        return self.baseline - max(map(len, self._retained_ranges.values()), default=0)

    def measure(self, usages: defaultdict[str, Usage], small_queues: set[str]) -> None:
        """Adds what this executor's events have used to the ``usages`` of their queues. The finished events of the
        ``small_queues`` have needed little memory."""
        now = time.monotonic()
        interval = max(now - self._measured_at, MIN_INTERVAL)
        self._measured_at = now
        slots_by_queue: defaultdict[str, list[BusySlot]] = defaultdict(list)
        for busy_slot in self._executor.workload.busy():
            slots_by_queue[busy_slot.queue.name].append(busy_slot)
        for name, events in slots_by_queue.items():
            usage = usages[name]
            usage.running_count += len(events)
            for busy_slot in events:
                usage.longest_run_time = max(usage.longest_run_time, busy_slot.seconds)
                if busy_slot.seconds >= OBSERVATION:
                    usage.observed_count += 1
        samples, child_memory = self._sample_threads(slots_by_queue, interval)
        self._add_cpu(samples, interval, usages)
        # Short and small events are not charged for the growth beside a queue that is new in this executor.
        if any(
            name not in small_queues and not self._executor.workload.finished_counts[name] for name in slots_by_queue
        ):
            for name in sorted(small_queues.intersection(slots_by_queue)):
                if not usages[name].observed_count and not child_memory[name]:
                    del slots_by_queue[name]
                    self._baselines.pop(name, None)
        previous_size = self.size
        self._add_memory(slots_by_queue, child_memory, usages)
        self._add_freed_memory(slots_by_queue, max(0, previous_size - self.size), usages)

    def _sample_threads(
        self, slots_by_queue: dict[str, list[BusySlot]], interval: float
    ) -> tuple[list[_ThreadUsage], dict[str, float]]:
        """Returns a sample of each measured thread that ran the same queue at the previous measurement, and the most
        bytes that the children of one event of each queue use."""
        workload = self._executor.workload
        async_event_count = sum(len(events) for events in slots_by_queue.values() if events[0].queue.kind.is_async)
        previous_times = self._times
        self._times = {}
        children: dict[int, tuple[float, int]] = {}
        samples = []
        child_memory: dict[str, float] = defaultdict(float)
        for name, events in slots_by_queue.items():
            is_async = events[0].queue.kind.is_async
            if is_async:  # All async events share one thread.
                sampled_slots = events[:1]
                events_per_thread = async_event_count
            else:
                sampled_slots = events[:MAX_SAMPLES]
                events_per_thread = 1
            for busy_slot in sampled_slots:
                thread = workload.scoreboard.thread(busy_slot.slot)
                if thread not in children:
                    children[thread] = self._children.measure(thread, interval)
                child_cores, child_bytes = children[thread]
                child_memory[name] = max(child_memory[name], child_bytes / events_per_thread)
                times = process_usage.thread_times(self._executor.pid, thread)
                self._times[thread, name] = times
                if (thread, name) not in previous_times:
                    continue
                time_spent = self._subtract_times(previous_times[thread, name], times, interval, is_loop=is_async)
                if is_async:
                    share = len(events) / events_per_thread
                    samples.append(
                        _ThreadUsage(name, len(events), ThreadTimes(time_spent.ran * share), child_cores * share)
                    )
                else:
                    samples.append(
                        _ThreadUsage(name, 1, time_spent, child_cores, weight=len(events) / len(sampled_slots))
                    )
        return samples, child_memory

    def _subtract_times(
        self, before: ThreadTimes | None, after: ThreadTimes | None, interval: float, *, is_loop: bool
    ) -> ThreadTimes:
        """Returns the difference between two measurements of a thread, or an estimate if there are none."""
        if is_loop and self._executor.workload.loop_lag > MAX_LATE:
            return ThreadTimes(interval)  # a blocked loop is as unavailable as a busy one
        if before is None or after is None:
            return ThreadTimes(0.0 if is_loop else ASSUMED_CPU * interval)
        return ThreadTimes(after.ran - before.ran, after.waited - before.waited, after.turns - before.turns)

    def _add_cpu(self, samples: list[_ThreadUsage], interval: float, usages: defaultdict[str, Usage]) -> None:
        """Adds the samples to the usages, without the time for which the threads have waited for a core or the GIL.

        The system counts a wait for the GIL as sleep. But such a thread keeps waking up. So in a saturated process,
        a thread that is never quiet counts as having computed whenever it could."""
        load = sum((sample.times.ran + sample.times.waited) * sample.weight for sample in samples) / interval
        self._load = max(load, (self._load + load) / 2)  # the system records a wait only when it is over
        # An executor's first events share the GIL with the imports of its housekeeping, which is not sampled.
        is_starting = not self._executor.workload.finished_counts and self._measured_at - self._ready_at < OBSERVATION
        is_saturated = self._load >= SATURATED or is_starting
        for sample in samples:
            cpu_seconds, wait_seconds, turns = sample.times
            seconds = max(cpu_seconds, interval * sample.events - wait_seconds)
            is_restless = cpu_seconds + wait_seconds + turns * SWITCH_INTERVAL >= RESTLESS * interval * sample.events
            if is_saturated and is_restless:
                seconds = cpu_seconds
            elif is_saturated:
                cpu_seconds = min(seconds, cpu_seconds * SATURATED_FACTOR)
            usage = usages[sample.queue]
            usage.elapsed += interval * sample.events
            usage.seconds += seconds
            usage.cpu_seconds += cpu_seconds
            usage.child_cpu_seconds += sample.child_cores / sample.events * seconds

    def _add_memory(
        self,
        slots_by_queue: dict[str, list[BusySlot]],
        child_memory: dict[str, float],
        usages: defaultdict[str, Usage],
    ) -> None:
        """Charges each queue with what the executor has grown by while that queue has been running."""
        previous_size = self.size
        previous_peak = self._peak
        self.size = process_usage.resident(self._executor.pid) or 0
        self._peak = process_usage.peak_resident(self._executor.pid) or 0
        largest_size = self._peak if self._peak > previous_peak else self.size
        for name in self._baselines.keys() - slots_by_queue.keys():
            if self.size - self._baselines[name] > self.kept_by(name):
                self._retained_ranges[name] = range(self._baselines[name], self.size)
        if self.size < previous_size:
            self._retained_ranges = {
                name: range(sizes.start, min(sizes.stop, self.size)) for name, sizes in self._retained_ranges.items()
            }
        self._baselines = {name: min(self._baselines.get(name, previous_size), self.size) for name in slots_by_queue}
        self.used_memory = self.size - self.baseline
        event_count = sum(map(len, slots_by_queue.values()))
        for name, events in slots_by_queue.items():
            usage = usages[name]
            growth = max(0, largest_size - self._baselines[name])
            usage.memory = max(usage.memory, growth / event_count + child_memory[name])
            usage.most_memory = max(usage.most_memory, growth / len(events) + child_memory[name])
            usage.growth = max(usage.growth, growth + child_memory[name])
            self.used_memory += child_memory[name] * len(events)

    def _add_freed_memory(
        self, slots_by_queue: dict[str, list[BusySlot]], freed_memory: int, usages: defaultdict[str, Usage]
    ) -> None:
        """Divides what the executor has shrunk by among the observed events that have ended. Unlike an average over
        the running events, this is not lowered by those that have yet to allocate their memory."""
        observed_runs = set()
        for name, events in slots_by_queue.items():
            for busy_slot in events:
                if busy_slot.seconds >= OBSERVATION:
                    observed_runs.add(_ObservedRun(name, busy_slot.slot, busy_slot.since))
        ended_runs = self._observed_runs - observed_runs
        self._observed_runs = observed_runs
        for run in ended_runs:
            usage = usages[run.queue]
            usage.freed_memory = max(usage.freed_memory or 0.0, freed_memory / len(ended_runs))
