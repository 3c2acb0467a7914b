"""A crash costs the other jobs of its executor one more run, and little time."""

import os
import signal
import time
from collections import Counter
from itertools import accumulate

import pytest

JOB_SECONDS = 10


def start_worker(stage, *flags):
    return stage.fork("-m", "postroom", "worker", "--app", "tests.apps.crashing", *flags)


def publish(stage, queue, numbers, **arguments):
    stage.publish(queue, *({"n": number, **arguments} for number in numbers))


def running(stage):
    return set(stage.ns("begin")) - set(stage.ns())


def wait_until(condition, seconds):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"it took more than {seconds} simulated seconds"
        time.sleep(0.5)


def kill_executor(stage, *, jobs):
    """Kills the executor when it runs so many jobs, and returns their numbers."""
    wait_until(lambda: len(running(stage)) >= jobs, 120)
    bystanders = running(stage)
    (pid,) = {effect["pid"] for effect in stage.effects("begin")}
    os.kill(pid, signal.SIGKILL)
    return bystanders


def most_at_once(stage, since):
    changes = [(effect["at"], step) for what, step in (("begin", 1), ("end", -1)) for effect in stage.effects(what)]
    return max(accumulate(step for at, step in sorted(changes) if at >= since))


@pytest.mark.parametrize("queue", ["declared", pytest.param("awaits", marks=pytest.mark.medium)])
def test_bystanders_run_side_by_side_if_the_crash_never_repeats(simulated, queue):
    publish(simulated, queue, range(16))
    worker = start_worker(simulated)
    bystanders = kill_executor(simulated, jobs=8)
    wait_until(lambda: bystanders <= set(simulated.ns()), 2.5 * JOB_SECONDS)
    starts = Counter(simulated.ns("begin"))
    assert {starts[number] for number in bystanders} == {2}
    wait_until(lambda: len(simulated.children(worker.pid)) <= 2, 2)


def test_new_jobs_start_while_suspects_run(simulated):
    publish(simulated, "declared", range(40))
    start_worker(simulated)
    bystanders = kill_executor(simulated, jobs=16)
    wait_until(lambda: len(running(simulated) - bystanders) == 8, 3)


@pytest.mark.medium
def test_a_queue_that_has_grown_goes_on_after_a_crash(simulated):
    publish(simulated, "elastic", range(1000), seconds=2)
    start_worker(simulated)
    bystanders = kill_executor(simulated, jobs=64)
    earlier = set(simulated.ns("begin"))
    wait_until(lambda: len(set(simulated.ns()) - earlier) >= 8, 8)
    wait_until(lambda: bystanders <= set(simulated.ns()), 20)


@pytest.mark.medium
def test_suspects_count_against_the_declared_concurrency(simulated):
    publish(simulated, "declared", range(48), seconds=3)
    start_worker(simulated)
    kill_executor(simulated, jobs=16)
    killed_at = time.monotonic()
    wait_until(lambda: len(simulated.ns()) == 48, 30)
    assert most_at_once(simulated, since=killed_at) == 16


def test_suspects_count_against_the_threads_of_a_fixed_pool(simulated):
    publish(simulated, "elastic", range(12), seconds=2)
    publish(simulated, "rare", range(12, 24), seconds=2)
    start_worker(simulated, "--processes", "1", "--threads", "8")
    kill_executor(simulated, jobs=8)
    killed_at = time.monotonic()
    wait_until(lambda: len(simulated.ns()) == 24, 30)
    assert most_at_once(simulated, since=killed_at) == 8


def test_other_queues_return_to_the_pool_when_the_culprit_is_found(simulated):
    publish(simulated, "declared", range(16))
    start_worker(simulated, "--processes", "1", "--threads", "20")
    wait_until(lambda: len(running(simulated)) == 16, 5)
    publish(simulated, "rare", ["culprit"], seconds=0, crashes=True)
    wait_until(lambda: len(simulated.ns()) == 16, 1.5 * JOB_SECONDS)
    assert set(Counter(simulated.ns("begin")).values()) == {2}
    assert len(simulated.dead("rare")) == 1


def test_several_culprits_of_a_queue_interrupt_no_bystander_twice(simulated):
    publish(simulated, "declared", ["first"], seconds=1, crashes=True)
    publish(simulated, "declared", range(14), seconds=3)
    publish(simulated, "declared", ["last"], seconds=2, crashes=True)
    start_worker(simulated)
    wait_until(lambda: len(simulated.dead("declared")) == 2 and len(simulated.ns()) == 14, 120)
    starts = Counter(simulated.ns("begin"))
    assert {starts[number] for number in range(14)} == {2}


def test_suspects_get_only_the_executors_that_fit_into_the_memory(simulated):
    publish(simulated, "declared", range(16), seconds=2, memory=200_000_000)
    start_worker(simulated, "--memory", "1200MB")
    kill_executor(simulated, jobs=16)
    killed_at = time.monotonic()
    wait_until(lambda: len(simulated.ns()) == 16, 40)
    assert 2 <= most_at_once(simulated, since=killed_at) <= 5
