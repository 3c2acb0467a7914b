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
    """A snapshot of a pool with these ``members``. ``running`` and ``waiting`` count its suspects by their queues,
    with a batch as one, and at most ``at_once`` of them run at a time."""

    def __init__(
        self,
        size: PoolSize,
        members: Sequence[ExecutorProcess],
        queues: Mapping[str, QueueState],
        *,
        running: Counter[str],
        waiting: Counter[str],
        at_once: int,
    ) -> None:
        self.running = running
        self.waiting = waiting
        self.at_once = at_once
        self._size = size
        self._queues = queues
        # An event that was sent ahead counts too, because the pool could give it a slot at any time.
        self._in_pool: Counter[str] = Counter()
        for executor in members:
            for name, slots in executor.workload.slots.items():
                self._in_pool[name] += slots if queues[name].is_batch else executor.workload.load[name]

    def has_room_for_suspect(self, queue: QueueState) -> bool:
        for limit, names in self._limits(queue):
            running = _total(self.running, names)
            if running >= max(1, limit // 2):
                return False
            if running + _total(self._in_pool, names) >= limit:
                return False
        return self.running.total() < self.at_once

    def room_for_new_events(self, queue: QueueState, most: int) -> int:
        """Returns how many of ``most`` further events of the queue the pool may send to its own executors."""
        for limit, names in self._limits(queue):
            running = _total(self.running, names)
            suspects = running + _total(self.waiting, names)
            if suspects:
                reserved = max(running, min(suspects, limit // 2, self.at_once))
                most = min(most, limit - reserved - _total(self._in_pool, names))
        return max(0, most)

    def _limits(self, queue: QueueState) -> Iterator[tuple[int, Collection[str]]]:
        """Yields each limit that applies to the queue, with the names of the busy queues that share it."""
        size = self._size
        yield size.ceiling(queue.declaration).total, [queue.name]
        if size.plan.shared_slots is not None and not queue.declaration.kind.is_async:
            busy = {*self.running, *self.waiting, *self._in_pool}
            on_threads = [name for name in busy if not self._queues[name].declaration.kind.is_async]
            yield size.plan.shared_slots, on_threads


def _total(counts: Counter[str], names: Collection[str]) -> int:
    return sum(counts[name] for name in names)
