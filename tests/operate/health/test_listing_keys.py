"""What an operator is told about a backlog that keys or limits hold back."""

import importlib
import time

import pytest

from postroom.core.runtime.runtime import broker
from postroom.operate.health.delayed import DelayedCounter, DelayedCounts
from postroom.operate.health.listing import list_queues
from postroom.operate.health.problems import ProblemFinder

APP = "tests.apps.keyed_backlogs"


def listing(simulated, name, keys):
    getattr(importlib.import_module(APP), name).enqueue_many([(key,) for key in keys])
    simulated.consumer("--queue", name, app=APP)
    time.sleep(15)
    return list_queues(broker(), [name], [])


@pytest.mark.medium
@pytest.mark.parametrize(("name", "is_limit"), [("limited", True), ("understaffed", False)])
def test_another_worker_is_advised_only_if_it_can_help(simulated, name, is_limit):
    problems = ProblemFinder(broker()).find_in_queues(listing(simulated, name, range(1000)))
    (problem,) = [problem for problem in problems if problem.queue == name]
    assert ("may run 2 jobs at a time" in problem.what) is is_limit
    assert problem.remedy == ("postroom help backlog-burst" if is_limit else f"postroom worker {name}")


def test_one_ordered_key_clears_one_event_at_a_time(simulated):
    (state,) = listing(simulated, "ordered", [7] * 300).queues
    assert state.time_to_clear == pytest.approx(585, rel=0.05)


@pytest.mark.parametrize(("name", "at_once"), [("uneven_limited", 2), ("uneven_ordered", 1), ("uneven_fair", 4)])
def test_the_time_to_clear_follows_the_jobs_of_the_key_with_the_backlog(simulated, name, at_once):
    job = getattr(importlib.import_module(APP), name)
    job.enqueue_many([(0, 2.0)] * 200)
    simulated.consumer("--queue", name, app=APP)
    for key in range(1, 60):
        job.enqueue(key, 0.05)
        time.sleep(0.125)
    (state,) = list_queues(broker(), [name], []).queues
    assert state.time_to_clear == pytest.approx(190 * 2.0 / at_once, rel=0.1)


def test_the_time_to_clear_is_unknown_behind_a_retry(simulated):
    queues = listing(simulated, "ordered", [429] * 30).queues
    assert queues[0].time_to_clear is None
    assert DelayedCounter(broker()).count(queues) == {"ordered": DelayedCounts(retrying=1)}


def test_debounced_events_are_scheduled(simulated):
    queues = listing(simulated, "debounced", range(50)).queues
    assert DelayedCounter(broker()).count(queues) == {"debounced": DelayedCounts(scheduled=50)}
