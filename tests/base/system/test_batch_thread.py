"""Which requests share a batch, and that each caller is woken."""

import asyncio
import threading

import pytest

from postroom.base.system.batch_thread import BatchThread
from postroom.base.system.threads import on_new_loop
from testbed.waiting import TIMEOUT


class BusyThread:
    """A batch thread that is in its first batch until ``go_on`` is set. Words with the same initial share a batch."""

    def __init__(self):
        self.batches = []
        self.go_on = threading.Event()
        self._is_busy = threading.Event()
        self.thread = BatchThread("test", self._run, lambda: None, idle=60, key=lambda word: word[0], max_size=2)
        self.thread.submit("first")
        assert self._is_busy.wait(TIMEOUT)

    def _run(self, batch):
        self._is_busy.set()
        self.go_on.wait(TIMEOUT)
        self.batches.append(batch)


@pytest.fixture
def busy():
    busy = BusyThread()
    yield busy
    busy.go_on.set()
    busy.thread.close(TIMEOUT)


def test_waiting_requests_are_batched_by_key_and_size_in_their_order(busy):
    gates = [busy.thread.submit(word) for word in ("a1", "b1", "a2", "a3")]
    assert not gates[0].wait(0)
    busy.go_on.set()
    assert all(gate.wait(TIMEOUT) for gate in gates)
    assert busy.batches == [["first"], ["a1", "a2"], ["a3"], ["b1"]]


def test_a_task_is_woken_although_another_of_its_batch_was_cancelled(busy):
    async def submit_both():
        cancelled, waiting = map(busy.thread.submit_on_loop, ["a1", "a2"])
        cancelled.cancel()
        busy.go_on.set()
        await asyncio.wait_for(waiting, TIMEOUT)

    on_new_loop(submit_both, "callers")
    assert busy.batches == [["first"], ["a1", "a2"]]


def test_a_closed_loop_does_not_stop_the_thread(busy):
    async def submit_and_leave():
        busy.thread.submit_on_loop("a1")

    on_new_loop(submit_and_leave, "caller")
    later = busy.thread.submit("b1")
    busy.go_on.set()
    assert later.wait(TIMEOUT)
