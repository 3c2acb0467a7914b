"""Moves events that wait too long in a pool to another executor, or leaves them to another consumer."""

import math
import time
from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import Final

from msgspec import Struct

from postroom.base.policy import prefetch
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.session.subscriptions import Subscriptions
from postroom.core.consumer.sizing.size import PoolSize
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.executor.protocol import Recall

from .dispatcher import Dispatcher

MAX_WAIT_AHEAD: Final = 0.2  # seconds for which the events that were sent ahead may wait in an executor
TRANSFER_AFTER: Final = 3.0  # seconds without a free slot; moving keys to another consumer takes about as long

RunTimes = dict[ExecutorProcess, list[float]]
"""The seconds for which each of a queue's running events has run, by executor."""


class Rebalancer(Struct, frozen=True):
    """Makes one pass over the queues of a serving pool, and moves the events that wait too long."""

    size: PoolSize
    dispatcher: Dispatcher
    members: Sequence[ExecutorProcess]
    active_queues: ActiveQueues[QueueState]
    subscriptions: Subscriptions

    def run(self) -> None:
        active_queues = [queue for queue in self.active_queues.all() if self.dispatcher.serves(queue)]
        busy_queues = [queue for queue in active_queues if queue.waiting or self.size.count_held_slots(queue)]
        run_times_by_queue: dict[str, RunTimes] = {}
        for executor in self.members:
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
        max_slots = self.size.bounds(queue).total
        for executor, run_times in run_times_by_executor.items():
            slots = executor.workload.slots[queue.name]
            unstarted_count = executor.workload.load[queue.name] - slots
            if not unstarted_count or len(run_times) < slots:
                continue
            if not self.size.plan.threads and slots >= max_slots:
                continue  # The events could run nowhere else, and no other queue needs their threads.
            expected_run_time = queue.timing.mean or 0.0
            shortest_run_time = min(run_times)
            if shortest_run_time > MAX_WAIT_AHEAD:
                expected_run_time = max(expected_run_time, shortest_run_time)
            rounds = math.ceil(unstarted_count / slots)
            if expected_run_time * rounds > MAX_WAIT_AHEAD:
                queue.timing.mean = expected_run_time  # This keeps the events from being sent ahead again.
                executor.send(Recall(queue.name))

    def _share_if_stalled(self, queue: QueueState, run_times_by_executor: RunTimes) -> None:
        """Offers waiting events to other consumers, once a second, while all of the queue's slots stay busy."""
        all_run_times = list(chain.from_iterable(run_times_by_executor.values()))
        stall_seconds = 0.0
        if len(all_run_times) >= queue.capacity.slots:
            stall_seconds = min(all_run_times)
        if stall_seconds < prefetch.HELD_SECONDS:
            queue.timing.stall_timeout = prefetch.HELD_SECONDS
        elif stall_seconds > queue.timing.stall_timeout:
            queue.timing.stall_timeout = stall_seconds + prefetch.HELD_SECONDS
            queue.timing.mean = max(queue.timing.mean or 0.0, stall_seconds)
            self.subscriptions.update_prefetch(queue)
            self.subscriptions.share(queue, partial(self._recall, queue))

    def _yield_if_full(self, queue: QueueState) -> None:
        """Leaves the queue to other consumers if its events keep waiting for a thread that other queues occupy. For
        a queue whose gate owns its keys, and of which an event runs, see ``_transfer_if_full``."""
        is_waiting = bool(queue.waiting) and self.dispatcher.is_full_for(queue)
        if is_waiting and queue.gate.owns_keys:
            is_waiting = not self.size.count_held_slots(queue)
        now = time.monotonic()
        has_yielded = queue in self.subscriptions.yielded
        interval = prefetch.HELD_SECONDS if has_yielded else self.size.yields_after
        if not is_waiting and not has_yielded:
            queue.timing.served_at = now
        elif now - max(queue.timing.served_at, queue.active_since) > interval:
            queue.timing.served_at = now  # The broker is asked only once in each interval.
            self.subscriptions.yield_if_shared(queue, partial(self.dispatcher.is_full_for, queue))

    def _transfer_if_full(self, queue: QueueState) -> None:
        """Offers the queue's keys to a consumer with more room, if it keeps getting fewer slots than its limits
        allow."""
        now = time.monotonic()
        if not (queue.waiting and self.size.count_held_slots(queue) and self.dispatcher.is_full_for(queue)):
            queue.timing.full_since = None
        elif queue.timing.full_since is None:
            queue.timing.full_since = now
        elif now - queue.timing.full_since > TRANSFER_AFTER:
            queue.timing.full_since = now
            busy_slots = sum(sum(executor.workload.slots.values()) for executor in self.members)
            self.subscriptions.transfer_keys(queue, busy_slots)

    def _recall(self, queue: QueueState) -> None:
        for executor in self.members:
            workload = executor.workload
            if executor.ready and workload.load.get(queue.name, 0) > workload.slots.get(queue.name, 0):
                executor.send(Recall(queue.name))
