"""Generated workloads for the dispatcher of a shared pool, on simulated executors and a simulated clock."""

import asyncio
import heapq
import itertools
from collections import Counter, deque
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from postroom.base.text.advice import DeclaredBy
from postroom.base.wire.message import Message
from postroom.brokers.session import Delivery
from postroom.core.consumer.planning.bounds import plan_fixed_pool
from postroom.core.consumer.planning.plan import PoolReason
from postroom.core.consumer.pool.dispatcher import Dispatcher
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.sizing.fixed import FixedSize
from postroom.core.consumer.state.active_queues import ActiveQueues
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.options import HandlerKind
from tests.core.consumer.queue_states import queue_state


class Pool:
    """Runs as many events of a queue in each executor as the dispatcher's latest message allows."""

    def __init__(self, size, workers):
        self.now, self.loop = 0.0, asyncio.new_event_loop()
        self.queues, self.seconds = [], {}
        active = ActiveQueues()
        for number, (seconds, options) in enumerate(workers):
            common = {"kind": HandlerKind.FUNCTION, "max_attempts": 1, "backoff": 1, "max_crashes": 1, "max_bytes": 9}
            common["declared_by"] = DeclaredBy.JOB
            self.queues.append(queue_state(QueueDeclaration(name=f"q{number}", **common | options), active))
            self.seconds[f"q{number}"] = seconds
        group = [(queue.declaration, PoolReason.DEFAULT) for queue in self.queues]
        size = self.size = FixedSize(plan_fixed_pool(group, processes=size.processes, threads=size.threads))
        self.members = [self.executor() for _ in range(size.processes)]
        size.serve(self.queues, self.members)
        self.dispatcher = Dispatcher(
            size, self.queues, active, SimpleNamespace(), self.run, None, lambda _, room: room
        )
        self.unstarted, self.allowed, self.running, self.ends = {}, {}, Counter(), []
        self.used, self.numbers = Counter(), itertools.count()

    def executor(self):
        executor = ExecutorProcess(1.0, self.loop)
        executor.send = lambda work: self.received(executor, work) if hasattr(work, "items") else None
        executor.serve([queue.declaration for queue in self.queues], self.size.plan.threads)
        executor.ready = True
        return executor

    def run(self, executor, queue, events, slots):
        executor.send(executor.workload.assign(queue.name, events, slots))

    def received(self, executor, work):
        self.allowed[executor, work.queue] = work.slots
        self.unstarted.setdefault((executor, work.queue), deque()).extend(item.place for item in work.items)
        self.start((executor, work.queue))

    def start(self, slot_key):
        while self.unstarted[slot_key] and self.running[slot_key] < self.allowed[slot_key]:
            self.running[slot_key] += 1
            end = self.now + self.seconds[slot_key[1]]
            heapq.heappush(self.ends, (end, next(self.numbers), slot_key, self.unstarted[slot_key].popleft()))

    def publish(self, queue, number):
        for _ in range(number):
            queue.add(InFlightEvent(Delivery(queue.name, Message("id", b"", {}, 0.0), 0, None)))
        self.dispatcher.feed()

    def finish_one(self):
        self.now, _, slot_key, place = heapq.heappop(self.ends)
        executor, name = slot_key
        queue, seconds = self.queues[int(name[1:])], self.seconds[name]
        self.running[slot_key] -= 1
        self.used[name] += seconds
        self.start(slot_key)
        queue.timing.add(seconds, executor.workload.take([place]))
        self.dispatcher.add_run_time(queue, seconds)
        self.dispatcher.feed()

    def threads(self, executor):
        queues = [queue.name for queue in self.queues if queue.declaration.kind != HandlerKind.ASYNC]
        return sum(self.running[executor, name] for name in queues)

    def close(self):
        for executor in self.members:
            executor.handle_exit(0)
        self.loop.close()


sizes = st.builds(SimpleNamespace, processes=st.integers(1, 3), threads=st.integers(1, 4))
durations = st.sampled_from([0.001, 0.004, 0.05, 1.0])
options = st.fixed_dictionaries(
    {
        "kind": st.sampled_from([HandlerKind.FUNCTION, HandlerKind.CLASS, HandlerKind.ASYNC]),
        "concurrency": st.none() | st.integers(1, 5),
        "processes": st.none() | st.integers(1, 3),
    }
)
steps = st.lists(st.tuples(st.integers(0, 4), st.integers(1, 40), st.integers(0, 30)), min_size=1, max_size=8)


def check(pool):
    assert all(pool.threads(executor) <= pool.size.plan.threads for executor in pool.members)
    for queue in pool.queues:
        declared, running = queue.declaration, [pool.running[executor, queue.name] for executor in pool.members]
        if declared.concurrency or declared.processes:
            each = declared.concurrency or 1
            most = each * (declared.processes or 1)
        elif declared.kind == HandlerKind.CLASS:
            each, most = 1, pool.size.processes
        else:
            each = most = pool.size.processes * pool.size.plan.threads
        assert max(running) <= each
        assert sum(running) <= most
        if queue.waiting and sum(running) < most and declared.kind != HandlerKind.ASYNC:
            for executor, its in zip(pool.members, running, strict=True):
                assert its == each or pool.threads(executor) == pool.size.plan.threads, "a thread is idle"


@pytest.mark.slow
@settings(max_examples=150, derandomize=True, deadline=None)
@given(sizes, st.lists(st.tuples(durations, options), min_size=1, max_size=5), steps)
def test_no_bound_is_exceeded_and_no_thread_is_idle_while_an_event_waits(size, workers, steps):
    pool = Pool(size, workers)
    try:
        for queue, published, finished in steps:
            pool.publish(pool.queues[queue % len(workers)], published)
            check(pool)
            for _ in range(finished):
                if pool.ends:
                    pool.finish_one()
                    check(pool)
        while pool.ends:
            pool.finish_one()
            check(pool)
        assert not any(queue.waiting for queue in pool.queues)
    finally:
        pool.close()


@pytest.mark.medium
@settings(max_examples=25, derandomize=True, deadline=None)
@given(sizes, st.lists(st.sampled_from([0.004, 0.02, 0.1]), min_size=2, max_size=5))
def test_queues_with_a_backlog_get_equal_time_however_long_their_events_are(size, durations):
    pool = Pool(size, [(seconds, {}) for seconds in durations])
    try:
        for queue in pool.queues:
            pool.publish(queue, 100)
        while pool.used.total() < 3 * len(durations):
            pool.finish_one()
            for queue in pool.queues:
                if len(queue.waiting) < 50:
                    pool.publish(queue, 50)
        assert min(pool.used[queue.name] for queue in pool.queues) > 0.6 * 3
    finally:
        pool.close()
