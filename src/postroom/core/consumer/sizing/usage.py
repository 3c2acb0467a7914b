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


class Usage(Struct):
    """What the ``running`` events of a queue have used since the previous measurement."""

    running: int = 0
    observed: int = 0
    """How many of them have run for ``OBSERVATION``."""
    longest: float = 0.0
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
    freed: float | None = None
    """The bytes that an event has given back at its end, or None if no observed one has ended."""


class _ThreadUsage(Struct):
    """The ``times`` of a thread since the previous measurement. It runs so many ``events`` of a queue, whose children
    want ``child_cores``, and it stands for ``weight`` threads."""

    queue: str
    events: int
    times: ThreadTimes
    child_cores: float
    weight: float = 1.0


class UsageMeter:
    """Create it when the executor is ready. At the latest measurement, it had a ``size``, and its running events and
    their children had added ``used_memory``. Both are in bytes."""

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
        self._baselines: dict[str, int] = {}  # the executor's smallest size since before each queue began to run
        self._kept: dict[str, range] = {}  # the sizes between which it has grown during a queue's finished events
        self._observed: set[tuple[str, int, float]] = set()  # the queue, slot and start of each observed event

    def kept_by(self, queue: str) -> int:
        """Returns the bytes that the queue's events have left in the executor, such as a model."""
        return len(self._kept.get(queue, ()))

    @property
    def baseline(self) -> int:
        """The executor's size without its running events."""
        return min(self._baselines.values(), default=self.size)

    @property
    def resting_size(self) -> int:
        """The executor's size without its running events, and without the most that one queue has left there."""
        return self.baseline - max(map(len, self._kept.values()), default=0)

    def measure(self, usages: defaultdict[str, Usage], small: set[str]) -> None:
        """Adds what this executor's events have used to the ``usages`` of their queues. The finished events of the
        ``small`` queues have needed little memory."""
        now = time.monotonic()
        interval = max(now - self._measured_at, 1e-3)
        self._measured_at = now
        running: defaultdict[str, list[BusySlot]] = defaultdict(list)
        for busy in self._executor.workload.busy():
            running[busy.queue.name].append(busy)
        for name, events in running.items():
            usages[name].running += len(events)
            usages[name].observed += sum(busy.seconds >= OBSERVATION for busy in events)
            usages[name].longest = max(usages[name].longest, *(busy.seconds for busy in events))
        samples, child_memory = self._sample(running, interval)
        self._add_cpu(samples, interval, usages)
        # Short and small events are not charged for the growth beside a queue that is new in this executor.
        if any(name not in small and not self._executor.workload.done[name] for name in running):
            for name in sorted(small.intersection(running)):
                if not usages[name].observed and not child_memory[name]:
                    del running[name]
                    self._baselines.pop(name, None)
        previous_size = self.size
        self._add_memory(running, child_memory, usages)
        self._add_freed(running, max(0, previous_size - self.size), usages)

    def _sample(
        self, running: dict[str, list[BusySlot]], interval: float
    ) -> tuple[list[_ThreadUsage], dict[str, float]]:
        """Returns a sample of each measured thread that ran the same queue at the previous measurement, and the most
        bytes that the children of one event of each queue use."""
        workload = self._executor.workload
        on_loop = sum(len(events) for events in running.values() if events[0].queue.kind.is_async)
        previous = self._times
        self._times = {}
        children: dict[int, tuple[float, int]] = {}
        samples = []
        child_memory: dict[str, float] = defaultdict(float)
        for name, events in running.items():
            is_async = events[0].queue.kind.is_async
            measured = events[:1] if is_async else events[:MAX_SAMPLES]
            sharing = on_loop if is_async else 1  # all async events have one thread
            for busy in measured:
                thread = workload.scoreboard.thread(busy.slot)
                if thread not in children:
                    children[thread] = self._children.measure(thread, interval)
                child_cores, child_bytes = children[thread]
                child_memory[name] = max(child_memory[name], child_bytes / sharing)
                times = self._times[thread, name] = process_usage.thread_times(self._executor.pid, thread)
                if (thread, name) not in previous:
                    continue
                since = self._since(previous[thread, name], times, is_async, interval)
                if is_async:
                    part = len(events) / sharing
                    samples.append(_ThreadUsage(name, len(events), ThreadTimes(since.ran * part), child_cores * part))
                else:
                    samples.append(_ThreadUsage(name, 1, since, child_cores, weight=len(events) / len(measured)))
        return samples, child_memory

    def _since(
        self, before: ThreadTimes | None, after: ThreadTimes | None, is_loop: bool, interval: float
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
        is_starting = not self._executor.workload.done and self._measured_at - self._ready_at < OBSERVATION
        is_saturated = self._load >= SATURATED or is_starting
        for sample in samples:
            ran, waited, turns = sample.times
            seconds = max(ran, interval * sample.events - waited)
            is_restless = ran + waited + turns * SWITCH_INTERVAL >= RESTLESS * interval * sample.events
            if is_saturated and is_restless:
                seconds = ran
            elif is_saturated:
                ran = min(seconds, ran * SATURATED_FACTOR)
            usage = usages[sample.queue]
            usage.elapsed += interval * sample.events
            usage.seconds += seconds
            usage.cpu_seconds += ran
            usage.child_cpu_seconds += sample.child_cores / sample.events * seconds

    def _add_memory(
        self, running: dict[str, list[BusySlot]], child_memory: dict[str, float], usages: defaultdict[str, Usage]
    ) -> None:
        """Charges each queue with what the executor has grown by while that queue has been running."""
        previous_size = self.size
        previous_peak = self._peak
        self.size = process_usage.resident(self._executor.pid) or 0
        self._peak = process_usage.peak_resident(self._executor.pid) or 0
        largest = self._peak if self._peak > previous_peak else self.size
        for name in self._baselines.keys() - running.keys():
            if self.size - self._baselines[name] > self.kept_by(name):
                self._kept[name] = range(self._baselines[name], self.size)
        if self.size < previous_size:
            self._kept = {name: range(kept.start, min(kept.stop, self.size)) for name, kept in self._kept.items()}
        self._baselines = {name: min(self._baselines.get(name, previous_size), self.size) for name in running}
        self.used_memory = self.size - self.baseline
        total = sum(map(len, running.values()))
        for name, events in running.items():
            usage = usages[name]
            growth = max(0, largest - self._baselines[name])
            usage.memory = max(usage.memory, growth / total + child_memory[name])
            usage.most_memory = max(usage.most_memory, growth / len(events) + child_memory[name])
            usage.growth = max(usage.growth, growth + child_memory[name])
            self.used_memory += child_memory[name] * len(events)

    def _add_freed(self, running: dict[str, list[BusySlot]], freed: int, usages: defaultdict[str, Usage]) -> None:
        """Divides what the executor has shrunk by among the observed events that have ended. Unlike an average over
        the running events, this is not lowered by those that have yet to allocate their memory."""
        observed = set()
        for name, events in running.items():
            observed |= {(name, busy.slot, busy.since) for busy in events if busy.seconds >= OBSERVATION}
        ended = self._observed - observed
        self._observed = observed
        for name, _, _ in ended:
            usages[name].freed = max(usages[name].freed or 0.0, freed / len(ended))
