"""Moves events that wait too long in a pool to another executor, or leaves them to another consumer."""

import math
import time
from collections.abc import Sequence
from functools import partial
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

RunTimes = dict[ExecutorProcess, list[float]]
"""The seconds for which each of a queue's running events has run, by executor."""


class Rebalancer:
    """One pass over the queues of a serving pool."""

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
        self._active = active
        self._subscriptions = subscriptions

    def run(self) -> None:
        """Moves the events that wait too long."""
        active = [queue for queue in self._active.all() if self._dispatcher.serves(queue)]
        busy = [queue for queue in active if queue.waiting or self._size.held(queue)]
        running: dict[str, RunTimes] = {}
        for executor in self._members:
            if not executor.ready:
                continue
            for slot in executor.workload.busy():
                running.setdefault(slot.queue.name, {}).setdefault(executor, []).append(slot.seconds)
        for queue in busy:
            if not queue.is_batch:
                self._recall_if_slow(queue, running.get(queue.name, {}))
                self._share_if_stalled(queue, running.get(queue.name, {}))
        for queue in active:
            self._yield_if_full(queue)

    def _recall_if_slow(self, queue: QueueState, running: RunTimes) -> None:
        """Recalls the events that were sent ahead to an executor if they would wait there for over
        ``MAX_WAIT_AHEAD``, so that they can run elsewhere or make way for another queue."""
        total = self._size.bounds(queue).total
        for executor, run_times in running.items():
            slots = executor.workload.slots[queue.name]
            sent_ahead = executor.workload.load[queue.name] - slots
            if not sent_ahead or len(run_times) < slots:
                continue
            if not self._size.plan.threads and slots >= total:
                continue  # The events could run nowhere else, and no other queue needs their threads.
            expected_run_time = queue.timing.mean or 0.0
            shortest_run_time = min(run_times)
            if shortest_run_time > MAX_WAIT_AHEAD:
                expected_run_time = max(expected_run_time, shortest_run_time)
            rounds = math.ceil(sent_ahead / slots)
            if expected_run_time * rounds > MAX_WAIT_AHEAD:
                queue.timing.mean = expected_run_time  # This keeps the events from being sent ahead again.
                executor.send(Recall(queue.name))

    def _share_if_stalled(self, queue: QueueState, running: RunTimes) -> None:
        """Offers waiting events to other consumers, once a second, while all of the queue's slots stay busy."""
        all_run_times = [seconds for run_times in running.values() for seconds in run_times]
        stalled_for = min(all_run_times) if len(all_run_times) >= queue.capacity.slots else 0.0
        if stalled_for < prefetch.HELD_SECONDS:
            queue.timing.stall = prefetch.HELD_SECONDS
        elif stalled_for > queue.timing.stall:
            queue.timing.stall = stalled_for + prefetch.HELD_SECONDS
            queue.timing.mean = max(queue.timing.mean or 0.0, stalled_for)
            self._subscriptions.update_prefetch(queue)
            self._subscriptions.share(queue, partial(self._recall, queue))

    def _yield_if_full(self, queue: QueueState) -> None:
        """Leaves the queue to other consumers if its events keep waiting for a thread that other queues occupy. A
        queue whose gate owns its keys stays while one of its events runs, because no other consumer could take over
        that key."""
        is_waiting = bool(queue.waiting) and self._dispatcher.is_full_for(queue)
        if is_waiting and queue.gate.owns_keys:
            is_waiting = not self._size.held(queue)
        now = time.monotonic()
        has_yielded = queue in self._subscriptions.yielded
        interval = prefetch.HELD_SECONDS if has_yielded else self._size.yields_after
        if not is_waiting and not has_yielded:
            queue.timing.served_at = now
        elif now - max(queue.timing.served_at, queue.active_since) > interval:
            queue.timing.served_at = now  # The broker is asked only once in each interval.
            self._subscriptions.yield_if_shared(queue, partial(self._dispatcher.is_full_for, queue))

    def _recall(self, queue: QueueState) -> None:
        for executor in self._members:
            workload = executor.workload
            if executor.ready and workload.load.get(queue.name, 0) > workload.slots.get(queue.name, 0):
                executor.send(Recall(queue.name))
