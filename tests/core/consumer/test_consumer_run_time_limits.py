"""Workers follow totals, and the limits and pauses that are set while they run."""

import time
from itertools import accumulate, pairwise

import pytest

from postroom.base.policy.controls import Control, Setting, new_controls
from postroom.brokers.lines.closures import stored_rules
from tests.core.consumer.simulated import under_worker

pytestmark = under_worker


def start(stage, queue, workers=1):
    for _ in range(workers):
        stage.consumer(f"--queue={queue}", app="tests.apps.tenants")
    stage.until(lambda: stage.broker.figures(queue).consumers == workers)
    stage.until(lambda: stored_rules(stage.broker.controls, queue))


def enqueue(stage, queue, tenants, seconds):
    stage.publish(queue, *({"tenant": tenant, "seconds": seconds} for tenant in tenants))


def change(stage, queue, key=None, **values):
    controls = stage.broker.controls
    settings = {Setting(name): value for name, value in values.items()}
    controls.change(new_controls(queue, stored_rules(controls, queue), key, settings, time.time()))


def running(stage, tenant):
    return stage.ns("begin").count(tenant) - stage.ns("end").count(tenant)


def most_at_once(stage):
    steps = [(effect["at"], step) for word, step in (("begin", 1), ("end", -1)) for effect in stage.effects(word)]
    return max(accumulate(step for _, step in sorted(steps)))


def gaps(stage):
    return [later["at"] - earlier["at"] for earlier, later in pairwise(stage.effects("begin"))]


def test_a_total_rate_counts_all_tenants_on_all_workers(simulated):
    start(simulated, "rated", workers=2)
    enqueue(simulated, "rated", range(8), seconds=0.1)
    simulated.until(lambda: len(simulated.ns()) == 8)
    assert gaps(simulated) == pytest.approx([1.0] * 7, abs=0.1)


def test_a_tenant_gets_a_higher_limit_and_loses_it_without_an_interruption(simulated):
    start(simulated, "limited")
    enqueue(simulated, "limited", [7] * 20 + [8] * 6, seconds=5)
    time.sleep(1)
    change(simulated, "limited", "7", limit=10)
    time.sleep(1)
    assert (running(simulated, 7), running(simulated, 8)) == (10, 2)
    change(simulated, "limited", "7", limit=None)
    time.sleep(6)
    assert simulated.ns().count(7) == 10
    assert (running(simulated, 7), running(simulated, 8)) == (2, 2)


@pytest.mark.medium
@pytest.mark.parametrize(("changes", "limit"), [({"key": "7", "limit": 1}, 1), ({"total_limit": 2}, 2)])
def test_short_jobs_stay_within_a_changed_limit(simulated, changes, limit):
    start(simulated, "limited")
    change(simulated, "limited", **changes)
    enqueue(simulated, "limited", [7, 8][:limit] * 40, seconds=0.002)
    simulated.until(lambda: len(simulated.ns()) == 40 * limit)
    assert most_at_once(simulated) == limit


@pytest.mark.parametrize("queue", ["limited", "fair", "ordered"])
def test_a_pause_also_stops_the_jobs_that_a_worker_has_prefetched(simulated, queue):
    start(simulated, queue)
    enqueue(simulated, queue, [7] * 40, seconds=0.001)
    simulated.until(lambda: len(simulated.ns()) == 40)
    enqueue(simulated, queue, [7] * 6, seconds=0.5)
    time.sleep(0.05)
    started = len(simulated.ns("begin"))
    assert simulated.broker.figures(queue).in_hand > started - 40
    change(simulated, queue, "7", paused=True)
    enqueue(simulated, queue, [8], seconds=0)
    time.sleep(3)
    assert simulated.ns("begin")[started:] == [8]
    change(simulated, queue, "7", paused=False)
    simulated.until(lambda: simulated.empty(queue))
    assert simulated.ns("begin").count(7) == 46


@pytest.mark.parametrize("queue", ["rated", "fair"])
def test_a_rate_is_lowered_and_raised_at_once(simulated, queue):
    start(simulated, queue)
    change(simulated, queue, total_rate="1/h")
    enqueue(simulated, queue, range(6), seconds=0)
    time.sleep(3)
    assert len(simulated.ns()) == 1
    change(simulated, queue, total_rate="10/s")
    time.sleep(1)
    assert gaps(simulated)[1:] == pytest.approx([0.1] * 4, abs=0.03)


def test_a_job_with_a_tenant_can_hold_its_whole_queue(simulated):
    start(simulated, "rated")
    (simulated.folder / "quota-is-used").touch()
    enqueue(simulated, "rated", [7, 8], seconds=0)
    time.sleep(33)
    assert gaps(simulated)[0] == pytest.approx(30, abs=0.5)
    assert sorted(simulated.ns()) == [7, 8]


def test_until_empty_runs_the_other_tenants_and_reports_the_pause(simulated):
    simulated.broker.controls.change([Control("rated", "7", Setting.PAUSED, 1.0, "tenant", time.time())])
    enqueue(simulated, "rated", [7, 8, 9], seconds=0)
    worker = simulated.consumer("--queue=rated", "--until-empty", app="tests.apps.tenants")
    simulated.until(lambda: worker.poll() is not None)
    assert simulated.ns() == [8, 9]
    assert "rated has ready jobs of paused keys" in simulated.log()


def test_the_prefetch_recovers_after_a_rate_is_removed(simulated):
    start(simulated, "fair")
    change(simulated, "fair", total_rate="10/s")
    enqueue(simulated, "fair", [7, 8], seconds=0)
    simulated.until(lambda: simulated.empty("fair"))
    change(simulated, "fair", total_rate=None)
    time.sleep(11)
    enqueue(simulated, "fair", [7] * 60, seconds=0.001)
    simulated.until(lambda: simulated.empty("fair"))
    enqueue(simulated, "fair", range(200), seconds=0.5)
    time.sleep(0.2)
    assert simulated.broker.figures("fair").in_hand == 200
