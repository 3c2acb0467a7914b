"""Fault mode injects faults, repeats them for the same seed, and exposes workers that cannot tolerate them."""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom import (
    BatchWorker,
    Queue,
    Retry,
    Worker,
    aqueue_json_publish,
    assign_queue,
    current_event,
    current_events,
    queue_json_publish,
    queue_json_publish_many,
    queue_json_request,
)
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker
from postroom.errors import PostroomError
from postroom.testing import faults
from postroom.testing.drained import Drained
from postroom.testing.fault_mode import FaultCounts
from postroom.testing.room import Room
from tests import forked

NUMBERS = list(range(40))


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


def listed(**options: int) -> tuple[Queue[int], list[int]]:
    """A queue, and what its worker got, in order."""
    queue = Queue("numbers", int, **options)  # type: ignore[call-overload]
    received: list[int] = []

    @assign_queue(queue)
    def take(number: int) -> None:
        received.append(number)

    return queue, received


def batches(size: int) -> tuple[Queue[int], list[list[int]]]:
    queue = Queue("numbers", int)
    received: list[list[int]] = []

    @assign_queue(queue, batch_size=size)
    class Take(BatchWorker[int]):
        def consume_batch(self, events: list[int]) -> None:
            received.append(list(events))

    return queue, received


@pytest.mark.parametrize("seed", [7, 8, *range(100, 130)])
def test_a_worker_that_is_not_idempotent_is_caught_and_one_that_is_passes(postroom: Room, seed: int) -> None:
    queue = Queue("payments", int)
    balance, paid = [0], {}

    @assign_queue(queue)
    def pay(amount: int) -> None:
        balance[0] += amount
        paid[current_event().id] = amount

    queue_json_publish_many(queue, [1] * 40)
    with faults(twice=0.2, out_of_order=0.2, late=0.2, crash_after_effect=0.1, seed=seed) as dealt:
        drained = postroom.drain()
    assert sum(paid.values()) == 40
    assert balance[0] == 40 + dealt.twice + dealt.crashed > 40, dealt
    assert drained == Drained(done=40)


def test_a_seed_repeats_the_same_faults(postroom: Room) -> None:
    queue, received = listed()

    def deal(seed: int | None) -> tuple[FaultCounts, list[int]]:
        received.clear()
        queue_json_publish_many(queue, NUMBERS)
        with faults(twice=0.3, out_of_order=0.3, late=0.3, crash_after_effect=0.3, seed=seed) as dealt:
            postroom.drain()
        return dealt, list(received)

    first = deal(7)
    assert deal(7) == first
    assert deal(8)[1] != first[1]
    by_chance = deal(None)
    assert deal(by_chance[0].seed) == by_chance
    assert {*received} == {*NUMBERS}


def test_twice_delivers_every_event_again(postroom: Room) -> None:
    queue, received = listed()
    queue_json_publish_many(queue, NUMBERS)
    with faults(twice=1) as dealt:
        assert postroom.drain() == Drained(done=40)
    assert sorted(received) == sorted(NUMBERS * 2)
    assert dealt.twice == 40
    assert broker().figures("numbers").ready == broker().figures("numbers").in_hand == 0


@pytest.mark.parametrize("max_crashes", [1, 3])
def test_a_crash_after_the_effect_restarts_the_handler_and_repeats_the_event(
    postroom: Room, max_crashes: int
) -> None:
    queue = Queue("numbers", int, max_crashes=max_crashes)
    life: list[str] = []
    attempts: list[int] = []

    @assign_queue(queue)
    class Take(Worker[int]):
        def start(self) -> None:
            life.append("start")

        def consume(self, event: int) -> None:
            life.append("consume")
            attempts.append(current_event().attempt)

        def stop(self) -> None:
            life.append("stop")

    queue_json_publish(queue, 1)
    with faults(crash_after_effect=1) as dealt:
        assert postroom.drain() == Drained(done=1)
    assert dealt.crashed == 2
    assert life == ["start", "consume"] * 3 + ["stop"]
    # Where a crash would bury it, the fault is the death of a whole host, which counts as nothing.
    assert attempts == ([1, 1, 1] if max_crashes == 1 else [1, 2, 3])
    assert broker().figures("numbers").dead == 0


def test_out_of_order_shuffles_events_and_loses_none(postroom: Room) -> None:
    queue, received = listed()
    queue_json_publish_many(queue, NUMBERS)
    with faults(out_of_order=0.5, seed=1) as dealt:
        postroom.drain()
    assert received != NUMBERS
    assert sorted(received) == NUMBERS
    assert dealt.out_of_order > 5
    received.clear()
    queue_json_publish_many(queue, NUMBERS)
    with faults(out_of_order=1):  # and it ends
        postroom.drain()
    assert sorted(received) == NUMBERS


def test_late_events_come_after_the_others(postroom: Room) -> None:
    queue, received = listed()
    queue_json_publish_many(queue, NUMBERS)
    before = broker().figures("numbers")
    with faults(late=0.2, seed=1) as dealt:
        postroom.drain()
    on_time = 40 - dealt.late
    assert before.ready == 40
    assert 0 < dealt.late < 40
    assert received[:on_time] == sorted(received[:on_time])
    assert received[on_time:] != sorted(received[on_time:])  # each as late as it is
    assert sorted(received) == NUMBERS


def test_order_by_keeps_the_order_of_a_key(postroom: Room) -> None:
    queue = Queue("steps", dict[str, int], order_by="key")
    received: dict[int, list[int]] = {0: [], 1: [], 2: []}

    @assign_queue(queue)
    def take(step: dict[str, int]) -> None:
        received[step["key"]].append(step["number"])

    queue_json_publish_many(queue, [{"key": number % 3, "number": number} for number in range(60)])
    with faults(twice=0.3, out_of_order=0.3, late=0.3, crash_after_effect=0.3, seed=3) as dealt:
        assert postroom.drain() == Drained(done=60)
    assert min(dealt.twice, dealt.late, dealt.crashed) > 0, dealt
    for key, numbers in received.items():
        assert numbers == sorted(numbers)
        assert {*numbers} == {*range(key, 60, 3)}
    assert sum(map(len, received.values())) == 60 + dealt.twice + dealt.crashed


def test_duplicates_arrive_within_and_after_a_batch(postroom: Room) -> None:
    queue, received = batches(size=15)
    queue_json_publish_many(queue, NUMBERS)
    with faults(twice=1, seed=4) as dealt:
        assert postroom.drain() == Drained(done=40)
    assert dealt.twice == 40
    assert sorted(number for batch in received for number in batch) == sorted(NUMBERS * 2)
    assert max(map(len, received)) == 15
    assert any(len({*batch}) < len(batch) for batch in received)
    assert any(len({*batch}) == len(batch) for batch in received)


def test_a_batch_crashes_as_one_and_comes_in_halves(postroom: Room) -> None:
    queue, received = batches(size=4)
    queue_json_publish_many(queue, [1, 2, 3, 4])
    with faults(crash_after_effect=1) as dealt:
        assert postroom.drain() == Drained(done=4)
    assert received == [[1, 2, 3, 4], [1, 2], [1], [2], [3, 4], [3], [4]]
    assert dealt.crashed == 3


def test_a_duplicate_that_fails_in_its_batch_is_retried_as_any_event(postroom: Room) -> None:
    queue = Queue("numbers", int, max_attempts=2)
    seen: set[str] = set()

    @assign_queue(queue)
    class Insert(BatchWorker[int]):
        def consume_batch(self, events: list[int]) -> None:
            ids = [event.id for event in current_events()]
            if seen.intersection(ids) or len({*ids}) < len(ids):
                raise KeyError("a unique constraint")
            seen.update(ids)

    queue_json_publish_many(queue, [1, 2])
    with faults(twice=1, seed=1):
        assert postroom.drain(raises=False) == Drained(done=2, failed=4, buried=2)


def test_failures_and_retries_go_on_as_without(postroom: Room) -> None:
    queue = Queue("numbers", int, max_attempts=2)
    put_off: set[int] = set()

    @assign_queue(queue)
    def take(number: int) -> None:
        if number < 5:
            raise ValueError(number)
        if number not in put_off:
            put_off.add(number)
            raise Retry(after=60)

    queue_json_publish_many(queue, NUMBERS)
    with faults(twice=0.3, out_of_order=0.3, late=0.3, crash_after_effect=0.3, seed=2):
        assert postroom.drain(raises=False) == Drained(done=35, retried=35, failed=10, buried=5)


def test_faults_apply_to_async_handlers_and_tests(postroom: Room) -> None:
    queue = Queue("numbers", int)
    received: list[int] = []

    @assign_queue(queue)
    async def take(number: int) -> None:
        received.append(number)

    async def test() -> None:
        await aqueue_json_publish(queue, 1)
        with faults(twice=1, crash_after_effect=1):
            assert await postroom.adrain() == Drained(done=1)

    asyncio.run(test())
    assert received == [1] * 4


def test_a_request_is_answered_all_the_same(postroom: Room) -> None:
    queue = Queue("squares", int)
    received: list[int] = []

    @assign_queue(queue)
    def square(number: int) -> int:
        received.append(number)
        return number * number

    with faults(twice=1, late=1, crash_after_effect=1):
        assert queue_json_request(queue, 7) == 49
    assert received == [7] * 4


@faults(twice=1, seed=5)
def test_faults_works_as_a_decorator(postroom: Room) -> None:
    queue, received = listed()
    queue_json_publish(queue, 1)
    postroom.drain()
    assert received == [1, 1]


def test_fault_mode_ends_with_its_block(postroom: Room) -> None:
    queue, received = listed()
    with faults(twice=1):
        pass
    queue_json_publish(queue, 1)
    postroom.drain()
    assert received == [1]


def test_fault_mode_can_be_shown_before_it_begins() -> None:
    assert str(faults(twice=1))


def test_mistakes_are_reported() -> None:
    with pytest.raises(ValueError, match=r"crash_after_effect is 1\.5; give 0 to 1"):
        faults(crash_after_effect=1.5)
    with pytest.raises(ValueError, match="simulates nothing"):
        faults(seed=7)
    with faults(twice=1), pytest.raises(PostroomError, match="already"), faults(late=1):
        pass

    async def test() -> None: ...

    with pytest.raises(TypeError, match="use `with"):
        faults(twice=1)(test)


FAILING = """
import unittest
from postroom import assign_queue, queue_json_publish
from postroom.testing import PostroomMixin, faults

got = []

@assign_queue("numbers")
def take(number: int) -> None:
    got.append(number)

class Tests(PostroomMixin, unittest.TestCase):
    def test_inside(self):
        got.clear()
        queue_json_publish("numbers", 1)
        with faults(twice=1, seed=123) as dealt:
            self.drain()
            assert got == [1], dealt

    def test_after(self):
        got.clear()
        queue_json_publish("numbers", 1)
        with faults(twice=1, seed=456) as dealt:
            self.drain()
        assert got == [1], "twice?"
"""


@pytest.mark.medium
def test_the_seed_of_a_test_that_fails_is_reported(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(FAILING)
    words = ["-m", "pytest", "-p", "no:cacheprovider", "test_it.py"]
    # Under CI, or with -vv, pytest repeats what failed, whole, at the end.
    env = {name: value for name, value in os.environ.items() if name not in ("CI", "BUILD_NUMBER", "PYTEST_ADDOPTS")}
    result = forked.run(words, tmp_path, env)
    assert "2 failed" in result.stdout, result.stdout + result.stderr
    expected_text = (
        "by postroom.testing.faults: FaultCounts(seed={0}, twice=1, out_of_order=0, late=0, crashed=0); with seed={0}"
    )
    assert result.stdout.count(expected_text.format(123)) == 1
    assert result.stdout.count(expected_text.format(456)) == 1
    assert "AssertionError: FaultCounts(seed=123, twice=1" in result.stdout


@pytest.mark.medium
def test_the_seed_is_reported_by_unittest_too(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(FAILING)
    words = ["-m", "unittest", "test_it.Tests.test_inside"]
    result = forked.run(words, tmp_path, os.environ)
    assert "with seed=123 you get the same again" in result.stderr
