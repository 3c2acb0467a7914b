"""Divides a pool's declared concurrency between the suspects of a crash and new events.

Suspects run outside the pool's own executors, but they count against the ceiling of their queue, and against the
threads of a pool with a fixed size. Up to half of each is reserved for them, and new events keep the rest.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence

from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.sizing.size import PoolSize


class SuspectSlots:
    """A snapshot of how a pool's slots are divided between suspects and new events. A batch counts as one suspect.

    Attributes:
        running_counts: The number of running suspects of each queue.
        waiting_counts: The number of waiting suspects of each queue.
        max_running: How many suspects may run at a time.
    """

    def __init__(
        self,
        size: PoolSize,
        members: Sequence[ExecutorProcess],
        queues: Mapping[str, QueueState],
        *,
        running_counts: Counter[str],
        waiting_counts: Counter[str],
        max_running: int,
    ) -> None:
        self.running_counts = running_counts
        self.waiting_counts = waiting_counts
        self.max_running = max_running
        self._size = size
        self._queues = queues
        # An event that was sent ahead counts too, because the pool could give it a slot at any time.
        self._member_loads: Counter[str] = Counter()
        for executor in members:
            for name, slots in executor.workload.slots.items():
                if queues[name].is_batch:
                    self._member_loads[name] += slots
                else:
                    self._member_loads[name] += executor.workload.load[name]

    def has_room_for_suspect(self, queue: QueueState) -> bool:
        for limit, names in self._iterate_limits(queue):
            running_suspects = _sum_counts(self.running_counts, names)
            if running_suspects >= max(1, limit // 2):
                return False
            if running_suspects + _sum_counts(self._member_loads, names) >= limit:
                return False
        return self.running_counts.total() < self.max_running

    def room_for_new_events(self, queue: QueueState, event_count: int) -> int:
        """Returns how many of ``event_count`` further events of the queue the pool may send to its own executors."""
        for limit, names in self._iterate_limits(queue):
            running_suspects = _sum_counts(self.running_counts, names)
            suspects = running_suspects + _sum_counts(self.waiting_counts, names)
            if suspects:
                reserved_slots = max(running_suspects, min(suspects, limit // 2, self.max_running))
                event_count = min(event_count, limit - reserved_slots - _sum_counts(self._member_loads, names))
        return max(0, event_count)

    def _iterate_limits(self, queue: QueueState) -> Iterator[tuple[int, Collection[str]]]:
        """Yields each limit that applies to the queue, with the names of the busy queues that share it."""
        size = self._size
        yield size.ceiling(queue.declaration).total, [queue.name]
        if size.plan.shared_slots is not None and not queue.declaration.kind.is_async:
            busy_names = {*self.running_counts, *self.waiting_counts, *self._member_loads}
            synchronous_names = [name for name in busy_names if not self._queues[name].declaration.kind.is_async]
            yield size.plan.shared_slots, synchronous_names


def _sum_counts(counts: Counter[str], names: Collection[str]) -> int:
    return sum(counts[name] for name in names)
