"""Moves events that wait too long in a pool to another executor, or leaves them to another consumer.

The pool calls ``Rebalancer.run`` ten times a second, which looks for four things:

1. Events wait in an executor behind slow ones. They are recalled from that executor.
2. All running events of a queue are slow. Its prefetched events are offered to other consumers.
3. Other queues occupy all slots. The consumer leaves the queue to other consumers for a while.
4. The queue runs, but lacks slots, and no other consumer may run its keys. Keys are transferred to one with room.
"""

import math
import time
from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import Final

from postroom.base.policy import prefetch
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.session.subscriptions import Subscriptions
from postroom.core.consumer.sizing.size import PoolSize
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.executor.protocol import Recall

from .dispatcher import Dispatcher

MAX_WAIT_AHEAD: Final = 0.2  # seconds for which the events that were sent ahead may wait in an executor
TRANSFER_AFTER: Final = 30  # calls of run that find no free slot; moving keys to another consumer takes as long

RunTimes = dict[ExecutorProcess, list[float]]
"""The seconds for which each of a queue's running events has run, by executor."""


class Rebalancer:
    """Watches the queues that ``dispatcher`` serves in the executors ``members``. All times are monotonic."""

    def __init__(
        self,
        size: PoolSize,
        dispatcher: Dispatcher,
        members: Sequence[ExecutorProcess],
        active: ActiveQueues[QueueState],
        subscriptions: Subscriptions,
    ) -> None:
        self._size = size
        self._dispatcher = dispatcher
        self._members = members
        self._active_queues = active
        self._subscriptions = subscriptions
        # For how many seconds a queue had been stalled when its events were last offered to other consumers.
        self._shared_after: dict[QueueState, float] = {}
        # When a queue last had no event that waited for a slot, or was last offered to other consumers.
        self._relieved_at: dict[QueueState, float] = {}
        # The recent calls of run that found a queue short of slots, minus those that did not.
        self._full_counts: dict[QueueState, int] = {}

    def run(self) -> None:
        active_queues = [queue for queue in self._active_queues.all() if self._dispatcher.serves(queue)]
        busy_queues = [queue for queue in active_queues if queue.waiting or self._size.count_held_slots(queue)]
        run_times_by_queue: dict[str, RunTimes] = {}
        for executor in self._members:
            if not executor.ready:
                continue
            for slot in executor.workload.busy():
                run_times = run_times_by_queue.setdefault(slot.queue.name, {})
                run_times.setdefault(executor, []).append(slot.seconds)
        for queue in busy_queues:
            if not queue.is_batch:
                self._recall_if_slow(queue, run_times_by_queue.get(queue.name, {}))
                self._share_if_stalled(queue, run_times_by_queue.get(queue.name, {}))
        for queue in active_queues:
            self._yield_if_full(queue)
            if queue.gate.owns_keys:
                self._transfer_if_full(queue)

    def _recall_if_slow(self, queue: QueueState, run_times_by_executor: RunTimes) -> None:
        """Recalls the events that were sent ahead to an executor if they would wait there for over
        ``MAX_WAIT_AHEAD``, so that they can run elsewhere or make way for another queue."""
        max_slots = self._size.bounds(queue).total
        for executor, run_times in run_times_by_executor.items():
            slots = executor.workload.slots[queue.name]
            unstarted_count = executor.workload.load[queue.name] - slots
            if not unstarted_count or len(run_times) < slots:
                continue
            if not self._size.plan.threads and slots >= max_slots:
                continue  # The events could run nowhere else, and no other queue needs their threads.
            expected_run_time = queue.timing.mean or 0.0
            shortest_run_time = min(run_times)
            if shortest_run_time > MAX_WAIT_AHEAD:
                expected_run_time = max(expected_run_time, shortest_run_time)
            rounds = math.ceil(unstarted_count / slots)
            if expected_run_time * rounds > MAX_WAIT_AHEAD:
                queue.timing.note_slow_run(expected_run_time)  # This keeps the events from being sent ahead again.
                executor.send(Recall(queue.name))

    def _share_if_stalled(self, queue: QueueState, run_times_by_executor: RunTimes) -> None:
        """Offers waiting events to other consumers, once a second, while all of the queue's slots stay busy."""
        all_run_times = list(chain.from_iterable(run_times_by_executor.values()))
        stall_seconds = 0.0
        if len(all_run_times) >= queue.capacity.slots:
            stall_seconds = min(all_run_times)
        if stall_seconds < prefetch.HELD_SECONDS:
            self._shared_after.pop(queue, None)
        elif stall_seconds > self._shared_after.get(queue, 0.0) + prefetch.HELD_SECONDS:
            self._shared_after[queue] = stall_seconds
            queue.timing.note_slow_run(stall_seconds)
            self._subscriptions.update_prefetch(queue)
            self._subscriptions.share(queue, partial(self._recall, queue))

    def _yield_if_full(self, queue: QueueState) -> None:
        """Leaves the queue to other consumers if its events keep waiting for a thread that other queues occupy. For
        a queue whose gate owns its keys, and of which an event runs, see ``_transfer_if_full``."""
        is_waiting = bool(queue.waiting) and self._dispatcher.is_full_for(queue)
        if is_waiting and queue.gate.owns_keys:
            is_waiting = not self._size.count_held_slots(queue)
        now = time.monotonic()
        has_yielded = queue in self._subscriptions.yielded
        interval = prefetch.HELD_SECONDS if has_yielded else self._size.yields_after
        if not is_waiting and not has_yielded:
            self._relieved_at[queue] = now
        elif now - self._find_start_of_wait(queue) > interval:
            self._relieved_at[queue] = now  # The broker is asked only once in each interval.
            self._subscriptions.yield_if_shared(queue, partial(self._dispatcher.is_full_for, queue))

    def _find_start_of_wait(self, queue: QueueState) -> float:
        return max(
            self._relieved_at.get(queue, 0.0), self._dispatcher.last_sent_at(queue), self._active_queues.since(queue)
        )

    def _transfer_if_full(self, queue: QueueState) -> None:
        """Offers the queue's keys to a consumer with more room, if it gets fewer slots than its limits allow for
        most of the time."""
        is_full = (
            bool(queue.waiting) and self._size.count_held_slots(queue) > 0 and self._dispatcher.is_full_for(queue)
        )
        full_count = self._full_counts.pop(queue, 0) + (1 if is_full else -1)
        if full_count > TRANSFER_AFTER:
            busy_slots = sum(sum(executor.workload.slots.values()) for executor in self._members)
            self._subscriptions.transfer_keys(queue, busy_slots)
        elif full_count > 0:
            self._full_counts[queue] = full_count

    def _recall(self, queue: QueueState) -> None:
        for executor in self._members:
            workload = executor.workload
            if executor.ready and workload.load.get(queue.name, 0) > workload.slots.get(queue.name, 0):
                executor.send(Recall(queue.name))
