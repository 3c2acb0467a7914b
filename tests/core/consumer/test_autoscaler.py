"""``postroom worker`` sizes itself, and is good to slow jobs. The simulated machine has two cores."""

import signal
import time
from itertools import accumulate

import pytest

from postroom.operate.health.bottlenecks import held_back

APP = "tests.apps.sized"


def start(stage, *flags):
    return stage.fork("-m", "postroom", "worker", "--app", APP, *flags)


def backlog(stage, queue, jobs):
    stage.publish(queue, *[{}] * jobs)


def most_at_once(stage):
    changes = [(effect["at"], step) for what, step in (("begin", 1), ("end", -1)) for effect in stage.effects(what)]
    return max(accumulate(step for _, step in sorted(changes)))


def bottleneck(stage, queue):
    return held_back(report for report in stage.broker.reports({queue: 1}, 1.0) if report.queue == queue)


@pytest.mark.parametrize(
    ("queue", "most", "executors", "reason"),
    [
        ("waits", 64, 1, "it has 64 slots, the most that postroom worker chooses: set concurrency="),
        ("awaits", 256, 1, "it has 256 slots, the most"),
        ("computes", 2, 2, "it has 2 slots, which keeps all cores busy"),
        ("declared", 3, 1, "it has 3 slots, as its worker declares"),
        ("assigned", 1, 1, "it has 1 slot, as its worker declares"),
    ],
)
def test_a_backlog_gets_the_concurrency_that_helps_it(simulated, queue, most, executors, reason):
    backlog(simulated, queue, 30 * most)
    worker = start(simulated)
    time.sleep(4)
    assert most_at_once(simulated) == most
    assert len(simulated.children(worker.pid)) == executors
    assert bottleneck(simulated, queue).startswith(reason)


def test_process_queue_still_runs_one_job_at_a_time(simulated):
    backlog(simulated, "waits", 20)
    simulated.consumer("--all", app=APP)
    time.sleep(4)
    assert most_at_once(simulated) == 1
    assert "start postroom worker instead" in bottleneck(simulated, "waits")


def test_flags_give_it_a_fixed_size(simulated):
    backlog(simulated, "waits", 100)
    start(simulated, "--processes", "1", "--threads", "5")
    time.sleep(4)
    assert most_at_once(simulated) == 5
    assert "raise --processes or --threads" in bottleneck(simulated, "waits")


def test_an_idle_process_is_released(simulated):
    backlog(simulated, "computes", 30)
    worker = start(simulated)
    simulated.until(lambda: len(simulated.ns()) == 30)
    assert len(simulated.children(worker.pid)) == 2
    time.sleep(75)
    assert len(simulated.children(worker.pid)) == 1
    assert bottleneck(simulated, "computes") == ""


def test_after_a_reload_new_jobs_do_not_wait_for_those_of_the_old_code(simulated):
    simulated.publish("waits", *[{"seconds": 200}] * 8)
    worker = start(simulated)
    simulated.until(lambda: len(simulated.ns("begin")) == 8)
    worker.send_signal(signal.SIGHUP)
    time.sleep(3)
    backlog(simulated, "waits", 40)
    time.sleep(6)
    assert len(simulated.ns()) == 40


def test_large_jobs_stay_within_the_memory(simulated):
    kernel = simulated.machine.kernel
    kernel.memory = 1_500_000_000
    backlog(simulated, "large", 100)
    start(simulated)
    for _ in range(200):
        time.sleep(0.1)
        assert kernel.available_memory() > 0
    assert most_at_once(simulated) == 3
    assert "memory is short" in bottleneck(simulated, "large")


def test_it_backs_off_from_a_partner_that_refuses_concurrent_calls(simulated):
    backlog(simulated, "throttled", 600)
    start(simulated)
    simulated.until(lambda: simulated.empty("throttled"), 200)
    errors = [effect["error"] for effect in simulated.effects("end")]
    assert errors.count("") == 600
    assert errors.count("ConnectionError") < 400


def test_a_job_that_hangs_does_not_restart_its_neighbour(simulated):
    simulated.publish("waits", {"seconds": 60})
    (hanging,) = simulated.publish("hangs", {})
    start(simulated)
    time.sleep(15)
    simulated.publish("declared", {})
    time.sleep(3)
    assert simulated.ns() == ["declared"], "other jobs go on in a new executor"
    time.sleep(50)
    assert simulated.ns("begin").count("waits") == 1
    assert simulated.effects("end")[-1]["error"] == ""
    assert simulated.reasons("hangs").keys() == {hanging}


def test_two_jobs_that_hang_do_not_wait_for_each_other(simulated):
    backlog(simulated, "hangs", 2)
    start(simulated)
    time.sleep(15)
    assert len(simulated.dead("hangs")) == 2


@pytest.mark.parametrize(("queue", "error"), [("waits", "ShuttingDown"), ("awaits", "CancelledError")])
def test_a_deploy_interrupts_a_job_after_25_seconds_and_counts_no_attempt(simulated, queue, error):
    simulated.publish(queue, {"seconds": 100})
    worker = start(simulated)
    simulated.until(lambda: simulated.ns("begin"))
    stopped = time.monotonic()
    assert simulated.stop(worker) == 0
    (ending,) = simulated.effects("end")
    assert (ending["error"], round(ending["at"] - stopped)) == (error, 25)
    start(simulated)
    time.sleep(3)
    assert [effect["attempt"] for effect in simulated.effects("begin")] == [1, 1]


def test_a_shutdown_names_a_job_that_could_not_clean_up(simulated):
    (event,) = simulated.publish("blocked", {})
    worker = start(simulated)
    simulated.until(lambda: simulated.ns("begin"))
    assert simulated.stop(worker) == 0
    assert f"blocked in a call: blocked {event}" in simulated.log()
    assert simulated.broker.figures("blocked").ready == 1


def test_a_full_pool_leaves_other_queues_to_another_consumer(simulated):
    simulated.publish("waits", {"seconds": 100})
    start(simulated, "--processes", "1", "--threads", "1")
    simulated.until(lambda: simulated.ns("begin"))
    backlog(simulated, "declared", 6)
    time.sleep(2)
    start(simulated)
    time.sleep(8)
    assert simulated.ns() == ["declared"] * 6
