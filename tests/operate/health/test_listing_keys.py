"""What an operator is told about a backlog that keys or limits hold back."""

import importlib
import time

import pytest

from postroom.brokers.interface.administration import IncompletePurge
from postroom.core.runtime.runtime import broker
from postroom.operate.events.cancel import purge_queue
from postroom.operate.health.delayed import DelayedCounter, DelayedCounts
from postroom.operate.health.listing import list_queues
from postroom.operate.health.problems import ProblemFinder
from postroom.operate.health.queue_summary import summarize_queue
from tests.core.consumer.simulated import on_simulated_rabbitmq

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
    for key in range(1, 120):
        job.enqueue(key, 0.05)
        time.sleep(0.125)
    (state,) = list_queues(broker(), [name], []).queues
    assert state.time_to_clear == pytest.approx(200 * 2.0 / at_once - 15, rel=0.1)


def test_one_slow_job_does_not_make_its_whole_key_look_slow(simulated):
    job = importlib.import_module(APP).uneven_ordered
    job.enqueue_many([(0, 10.0), (0, 3.0)] + [(0, 0.05)] * 20)
    simulated.consumer("--queue", "uneven_ordered", app=APP)
    for key in range(1, 24):
        job.enqueue(key, 0.05)
        time.sleep(0.5)
    (state,) = list_queues(broker(), ["uneven_ordered"], []).queues
    assert state.figures.ready == 20
    assert state.time_to_clear < 30


def test_the_time_to_clear_is_unknown_behind_a_retry(simulated):
    queues = listing(simulated, "ordered", [429] * 30).queues
    assert queues[0].time_to_clear is None
    assert DelayedCounter(broker()).count(queues) == {"ordered": DelayedCounts(retrying=1)}


@on_simulated_rabbitmq
def test_jobs_that_a_worker_holds_behind_a_retry_are_ready(simulated):
    queues = listing(simulated, "only_ordered", [429] * 30)
    summary = summarize_queue(queues.queues[0])
    assert (summary.ready, summary.retrying, summary.prefetched, summary.time_to_clear) == (29, 1, 0, None)
    assert queues.delayed == 1
    with pytest.raises(IncompletePurge, match="workers hold 30 waiting jobs"):
        purge_queue(broker(), "only_ordered")


@on_simulated_rabbitmq
def test_jobs_that_a_worker_holds_behind_a_running_one_count_in_the_time_to_clear(simulated):
    (state,) = listing(simulated, "only_ordered", [7] * 100).queues
    assert state.time_to_clear == pytest.approx(185, rel=0.1)


@on_simulated_rabbitmq
def test_jobs_that_a_worker_holds_for_their_limit_are_ready(simulated):
    (state,) = listing(simulated, "limited", range(60)).queues
    summary = summarize_queue(state)
    assert (summary.running, summary.prefetched) == (2, 0)
    assert summary.ready == 60 - state.reports[0].done - 2 > 0
    assert summary.time_to_clear == pytest.approx(summary.ready * state.reports[0].mean / 2)


def test_debounced_events_are_scheduled(simulated):
    queues = listing(simulated, "debounced", range(50)).queues
    assert DelayedCounter(broker()).count(queues) == {"debounced": DelayedCounts(scheduled=50)}
