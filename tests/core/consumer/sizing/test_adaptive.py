"""``postroom worker`` chooses its own concurrency, also for slow jobs. The simulated machine has two cores."""

import re
import signal
import time
from collections import Counter
from itertools import accumulate
from random import Random

import pytest

from postroom import DeclarationError, assign_queue, job
from postroom.base.bottlenecks import describe_bottleneck
from postroom.base.databases.connections import ConnectionPool
from postroom.base.wire import headers as h
from testbed.simulator import programs
from testbed.simulator.database import SimulatedDatabase
from tests import long_runs
from tests.core.consumer.simulated import on_simulated_rabbitmq
from tests.scatter import scattered

APP = "tests.apps.sized"


MANY = "tests.apps.kinds"
KINDS = [f"kind{number}" for number in range(30)]


def start(stage, *flags, app=APP):
    return stage.fork("-m", "postroom", "worker", "--app", app, *flags)


def backlog(stage, queue, jobs):
    stage.publish(queue, *[{}] * jobs)


def most_at_once(stage, since=0.0):
    changes = [(effect["at"], step) for what, step in (("begin", 1), ("end", -1)) for effect in stage.effects(what)]
    changes.sort()
    running = accumulate(step for _, step in changes)
    return max(number for (at, _), number in zip(changes, running, strict=True) if at >= since)


def companies(stage, since=0.0):
    """Yields the queues of the jobs that ran in one process, whenever another began there."""
    running = {}
    changes = [(effect, step) for what, step in (("begin", 1), ("end", -1)) for effect in stage.effects(what)]
    for effect, step in sorted(changes, key=lambda change: (change[0]["at"], change[1])):
        queues = running.setdefault(effect["process"], Counter())
        queues[effect["n"]] += step
        if step > 0 and effect["at"] >= since:
            yield sorted(queues.elements())


def seconds_until_start(stage, queue, urgent=False):
    began, before = time.monotonic(), stage.ns("begin").count(queue)
    stage.publish(queue, {}, headers={h.URGENT: True} if urgent else None)
    stage.until(lambda: stage.ns("begin").count(queue) > before, 30)
    return time.monotonic() - began


def bottleneck(stage, queue):
    return describe_bottleneck(report for report in stage.broker.reports({queue: 1}, 1.0) if report.queue == queue)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("queue", "most", "executors", "reason"),
    [
        (
            "waits",
            64,
            1,
            "it runs 64 jobs at a time, which is its maximum: set max_concurrency= on the job, or raise --max-",
        ),
        ("awaits", 64, 1, "it runs 64 jobs at a time, which is its maximum"),
        ("wide", 100, 1, "it runs 100 jobs at a time, which is its maximum"),
        ("narrow", 3, 1, "it runs 3 jobs at a time, which is its maximum"),
        ("computes", 2, 2, "it runs 2 jobs at a time, which keeps all cores busy"),
        ("unsafe", 8, 8, "it runs 8 jobs at a time, "),
        ("declared", 3, 1, "it runs 3 jobs at a time, as declared: raise concurrency= or processes= on the job"),
        ("pooled", 20, 1, "it runs 20 jobs at a time, which is its maximum: raise max_concurrency= in assign_queue"),
        ("assigned", 1, 1, "it runs 1 job at a time, as declared: raise concurrency= or processes= in assign_queue"),
    ],
)
def test_a_backlog_gets_the_concurrency_that_helps_it(simulated, queue, most, executors, reason):
    backlog(simulated, queue, 70 if most < 5 else 10 * most + 30)
    worker = start(simulated)
    time.sleep(10 if most > 8 else 4)
    assert most_at_once(simulated) == most
    assert len(simulated.children(worker.pid)) == executors
    assert bottleneck(simulated, queue).startswith(reason)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("kind", ["log-normal", "half are slow"])
def test_a_backlog_with_scattered_durations_ends_about_as_soon_as_an_even_one(simulated, kind, seed):
    """About one seed in forty takes longer. The tests of the rule try many seeds, and bound that share."""
    simulated.publish("waits", *({"seconds": seconds} for seconds in scattered(kind, seed, 900)))
    start(simulated)
    simulated.until(lambda: len(simulated.effects("begin")) == 900, 120)
    starts = [effect["at"] for effect in simulated.effects("begin")]
    even_seconds = 16  # 56 jobs of a second start while the limit doubles, and the others in waves of 64.
    assert max(starts) - min(starts) <= 1.5 * even_seconds


@pytest.mark.medium
@pytest.mark.parametrize(
    ("flags", "queue", "most"),
    [
        (("--max-concurrency", "5"), "waits", 5),
        (("--max-concurrency", "2"), "narrow", 3),
        (("--threads", "8"), "narrow", 3),
        pytest.param(("--max-concurrency", "256"), "waits", 256, marks=pytest.mark.medium),
    ],
)
def test_the_ceiling_of_a_job_overrides_that_of_the_worker(simulated, flags, queue, most):
    backlog(simulated, queue, 6 * most)
    start(simulated, *flags)
    time.sleep(10)
    assert most_at_once(simulated) == most


@pytest.mark.medium
@pytest.mark.parametrize("flags", [(), ("--processes", "2", "--threads", "4")])
@pytest.mark.parametrize("seed", range(3))
def test_a_handler_with_a_ceiling_never_runs_in_two_processes_at_once(simulated, flags, seed):
    """Its events change between waiting and computing, while other queues occupy and free the executors."""
    dice = Random(seed)
    start(simulated, *flags)
    for _ in range(8):
        simulated.publish("pooled", *[{"cpu": dice.choice([0, 0.005, 0.1])}] * 20)
        backlog(simulated, dice.choice(["computes", "waits", "unsafe"]), 4)
        time.sleep(dice.uniform(0.5, 3))
    simulated.until(lambda: simulated.ns("end").count("pooled") == 160, 120)
    changes = [(effect, step) for what, step in (("begin", 1), ("end", -1)) for effect in simulated.effects(what)]
    running = Counter()
    most = 0
    for effect, step in sorted(changes, key=lambda change: (change[0]["at"], change[1])):
        if effect["n"] == "pooled":
            running[effect["process"]] += step
            assert len(+running) <= 1
            most = max(most, running.total())
    assert most > 1


@pytest.mark.parametrize(
    ("decorator", "error"),
    [
        (lambda: job("none", max_concurrency=0), "max_concurrency is 0"),
        (lambda: job("many", max_concurrency=1001), "give at most 1000"),
        (lambda: job("both", max_concurrency=4, processes=2), "give one or the other"),
        (
            lambda: assign_queue("plain", max_concurrency=4, thread_safe=False),
            "replace max_concurrency with processes",
        ),
    ],
)
def test_a_ceiling_that_cannot_apply_is_refused(own_registry, decorator, error):
    def work(payload: dict) -> None: ...

    with pytest.raises(DeclarationError, match=error):
        decorator()(work)


@pytest.mark.medium
def test_a_queue_stays_below_the_size_at_which_a_partner_refuses_it(simulated):
    simulated.publish("throttled", *[{"capacity": 10}] * 400)
    start(simulated)
    time.sleep(5)
    settled = time.monotonic()
    time.sleep(10)
    assert {effect["error"] for effect in simulated.effects("end") if effect["at"] > settled} == {""}
    assert (
        "throttled is held back: it runs 8 jobs at a time, because higher concurrency caused failures"
        in simulated.log()
    )


@pytest.mark.medium
def test_a_queue_does_not_grow_against_a_partner_that_refuses_even_its_first_size(simulated):
    backlog(simulated, "throttled", 400)
    start(simulated)
    # Refusals are usual from the start, so the worker needs up to 20 s to blame its first step for further ones.
    time.sleep(28)
    assert bottleneck(simulated, "throttled").startswith(
        "it runs 8 jobs at a time, because higher concurrency caused failures"
    )
    assert most_at_once(simulated) <= 16


@pytest.mark.medium
def test_a_declared_ceiling_holds_through_a_reload(simulated):
    backlog(simulated, "narrow", 15)
    worker = start(simulated)
    simulated.until(lambda: len(simulated.ns("begin")) == 6)
    worker.send_signal(signal.SIGHUP)
    simulated.until(lambda: len(simulated.ns()) == 15)
    assert most_at_once(simulated) == 3


@pytest.mark.medium
def test_short_jobs_are_not_charged_for_the_model_of_a_neighbour(simulated):
    simulated.publish(KINDS[1], *[{"waits": 0.5}] * 200)
    start(simulated, "--memory", "700MB", "--max-concurrency", "8", "--connections", "100", app=MANY)
    time.sleep(5)
    simulated.publish(KINDS[0], {"waits": 1, "model": 400_000_000})
    time.sleep(2)
    assert bottleneck(simulated, KINDS[1]).startswith("it runs 8 jobs at a time, which is its maximum")


def test_the_log_names_what_holds_a_backlog_back_once_a_minute(simulated):
    backlog(simulated, "narrow", 300)
    simulated.publish("waits", {"seconds": 100})  # It uses its only slot, but no job waits.
    start(simulated, "--max-concurrency", "1")
    time.sleep(80)
    line = "narrow is held back: it runs 3 jobs at a time, which is its maximum: raise max_concurrency= on the job"
    assert simulated.log().count(line) == simulated.log().count("held back") == 2


@on_simulated_rabbitmq
def test_a_backlog_is_explained_although_some_slots_always_wait_for_their_next_job(simulated):
    simulated.publish("waits", *({"seconds": seconds} for seconds in scattered("log-normal", 0, 1500)))
    start(simulated)
    time.sleep(20)
    reason = "it runs 64 jobs at a time, which is its maximum"
    assert f"waits is held back: {reason}" in simulated.log()
    assert bottleneck(simulated, "waits").startswith(reason)


@pytest.mark.medium
def test_a_queue_does_not_crowd_a_small_service(simulated):
    backlog(simulated, "crowds", 700)
    start(simulated)
    time.sleep(10)
    settled = time.monotonic()
    time.sleep(20)
    assert 8 <= most_at_once(simulated, settled) <= 16
    assert "because higher concurrency slowed its jobs down" in bottleneck(simulated, "crowds")


@pytest.mark.slow
def test_unrelated_failures_do_not_hold_a_queue_back(simulated):
    backlog(simulated, "unreliable", 900)
    start(simulated, "--max-concurrency", "256")
    time.sleep(10)
    assert most_at_once(simulated) >= 64


@pytest.mark.slow
def test_a_hanging_queue_leaves_room_for_another(simulated):
    simulated.publish("waits", *[{}] * 300, *[{"seconds": 100}] * 400)
    start(simulated)
    time.sleep(14)
    assert len(simulated.ns("begin")) - len(simulated.ns()) == 64
    backlog(simulated, "crowds", 8)
    time.sleep(1.5)
    assert simulated.ns().count("crowds") == 8


@pytest.mark.medium
def test_many_hanging_queues_do_not_fill_a_small_container_with_what_they_might_need(simulated):
    for kind in KINDS[1:13]:
        simulated.publish(kind, {"waits": 200})
    start(simulated, "--memory", "512MB", "--connections", "100", app=MANY)
    time.sleep(63)  # Their first jobs are charged for a minute.
    assert seconds_until_start(simulated, KINDS[0]) < 0.5


def test_queues_take_turns_within_one_budget(simulated):
    for kind in [*KINDS, "dedicated_kind"]:
        simulated.publish(kind, *[{"waits": 0.5}] * 20)
    start(simulated, "--connections", "10", app=MANY)
    time.sleep(8)
    assert 8 <= most_at_once(simulated) <= 10
    assert set(simulated.ns()) == {*KINDS, "dedicated_kind"}


@pytest.mark.medium
def test_a_quiet_queue_does_not_wait_for_the_turns_of_all_busy_ones(simulated):
    for kind in KINDS[1:]:
        simulated.publish(kind, *[{"waits": 0.5}] * 5)
    start(simulated, "--connections", "4", app=MANY)
    time.sleep(7)
    assert all(seconds_until_start(simulated, KINDS[0]) < 0.6 for _ in range(5))


@pytest.mark.medium
def test_a_large_job_gets_its_turn_among_many_small_ones(simulated):
    start(simulated, "--memory", "1GB", app=MANY)
    large = {"waits": 0.5, "memory": 500_000_000}
    simulated.publish(KINDS[0], large)
    simulated.until(simulated.ns)
    time.sleep(1)
    for number, kind in enumerate(KINDS[1:15]):
        simulated.publish(kind, *[{"waits": 0.5 + number / 30, "memory": 80_000_000}] * 20)
    time.sleep(4)
    simulated.publish(KINDS[0], large)
    time.sleep(4)
    assert simulated.ns().count(KINDS[0]) == 2


@pytest.mark.medium
def test_a_job_keeps_the_room_that_it_has_waited_for_until_a_process_is_ready(simulated):
    start(simulated, "--memory", "1GB", app=MANY)
    large = {"computes": 0.5, "memory": 500_000_000}
    simulated.publish(KINDS[0], large, large)
    simulated.until(lambda: len(simulated.ns()) == 2)
    time.sleep(1)
    for number, kind in enumerate(KINDS[1:15]):
        simulated.publish(kind, *[{"waits": 0.5 + number / 30, "memory": 80_000_000}] * 40)
    time.sleep(20)
    began = time.monotonic()
    simulated.publish(KINDS[0], large)
    simulated.until(lambda: simulated.ns("begin").count(KINDS[0]) == 3, 60)
    assert time.monotonic() - began < 3


def test_the_reserve_goes_to_short_jobs_and_its_last_slot_to_an_urgent_one(simulated):
    start(simulated, "--connections", "20", app=MANY)
    for kind in KINDS[2:]:
        simulated.publish(kind, {"waits": 6})
    simulated.until(lambda: len(simulated.ns()) == len(KINDS) - 2)
    known = time.monotonic()
    for kind in KINDS[2:]:
        simulated.publish(kind, *[{"waits": 200}] * 3)
    time.sleep(2)
    assert most_at_once(simulated, known) == 18
    assert seconds_until_start(simulated, KINDS[0]) < 0.5
    simulated.publish(KINDS[0], {"waits": 200})
    time.sleep(1)
    assert seconds_until_start(simulated, KINDS[1], urgent=True) < 0.5
    assert seconds_until_start(simulated, KINDS[2], urgent=True) < 0.5, "its own queue has a backlog"
    assert most_at_once(simulated) == 20


@pytest.mark.medium
def test_jobs_that_compute_run_alone_on_the_main_thread(simulated):
    for kind in KINDS[:4]:
        simulated.publish(kind, *[{"computes": 0.3}] * 40)
    start(simulated, app=MANY)
    time.sleep(4)
    settled = time.monotonic()
    simulated.publish(KINDS[4], *[{"waits": 0.5}] * 30)
    time.sleep(4)
    assert simulated.ns().count(KINDS[4]) == 30
    assert all(len(queues) == 1 or set(queues) == {KINDS[4]} for queues in companies(simulated, settled))
    computing = [each for each in simulated.effects("begin") if each["at"] > settled and each["n"] != KINDS[4]]
    assert {each["n"] for each in computing} == set(KINDS[:4])
    assert all(each["is_main"] for each in computing)


@pytest.mark.medium
def test_long_computations_leave_a_process_to_a_short_one(simulated):
    start(simulated, app=MANY)
    simulated.publish(KINDS[0], {"computes": 0.5})
    simulated.until(simulated.ns)
    simulated.publish(KINDS[1], *[{"computes": 100}] * 5)
    time.sleep(6)
    assert most_at_once(simulated) == 2
    assert seconds_until_start(simulated, KINDS[0]) < 1
    assert all(len(queues) == 1 for queues in companies(simulated))


@pytest.mark.medium
def test_a_lone_job_gets_the_main_thread(simulated):
    start(simulated)
    for queue in ("waits", "declared", "waits"):
        seconds_until_start(simulated, queue)
        time.sleep(2)
    assert [each["is_main"] for each in simulated.effects("begin")] == [True] * 3


@pytest.mark.parametrize("flags", [("worker",), ("worker", "--threads", "4"), ("process_queue", "--all")])
def test_a_job_that_is_not_thread_safe_never_shares_its_process(simulated, flags):
    for queue in ("unsafe", "waits", "declared"):
        backlog(simulated, queue, 6)
    simulated.fork("-m", "postroom", *flags, "--app", APP)
    simulated.until(lambda: len(simulated.ns()) == 18)
    assert all(queues == ["unsafe"] for queues in companies(simulated) if "unsafe" in queues)
    assert all(each["is_main"] for each in simulated.effects("begin") if each["n"] == "unsafe")


@pytest.mark.medium
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, long_runs.size(2, 12)))]
)
def test_any_mix_of_jobs_ends_within_the_budgets(simulated, seed):
    chance = Random(seed)
    kernel = simulated.machine.kernel
    kernel.memory = chance.choice([600_000_000, 2_000_000_000, 16_000_000_000])
    connections = chance.choice([1, 3, 10, 100])
    start(simulated, "--connections", str(connections), app=MANY)
    jobs = 0
    for kind in [*chance.sample(KINDS, 10), "unsafe_kind"]:
        call = {
            "waits": chance.choice([0, 0.01, 0.5, 6]),
            "computes": chance.choice([0, 0, 0.005, 0.2]),
            "memory": chance.choice([0, 0, 40_000_000]),
        }
        number = chance.choice([1, 5, 20])
        simulated.publish(kind, *[call] * number)
        jobs += number
        time.sleep(chance.choice([0, 0.3, 2]))
    deadline = time.monotonic() + 900
    while len(simulated.ns()) < jobs:
        assert time.monotonic() < deadline
        for _ in range(10):
            time.sleep(0.1)
            assert kernel.available_memory() > 0
    assert len(simulated.ns("begin")) == jobs
    assert most_at_once(simulated) <= connections
    assert all(queues == ["unsafe_kind"] for queues in companies(simulated) if "unsafe_kind" in queues)


@pytest.mark.parametrize("memory", ["700MB", "8GB"])
def test_a_job_returns_to_the_process_that_has_its_model(simulated, memory):
    start(simulated, "--memory", memory, app=MANY)
    for run in range(1, 5):
        simulated.publish(KINDS[0], {"computes": 0.5, "model": 300_000_000})
        simulated.until(lambda run=run: len(simulated.ns()) == run)
        time.sleep(1)
        simulated.publish(KINDS[1], {"waits": 100})
        time.sleep(1)
    assert len({effect["process"] for effect in simulated.effects("end")}) == 1


@pytest.mark.medium
@pytest.mark.parametrize("queue", [KINDS[0], "unsafe_kind"])
@pytest.mark.parametrize(("memory", "has_copies"), [("700MB", False), ("8GB", True)])
def test_a_backlog_loads_its_model_again_only_if_that_fits(simulated, queue, memory, has_copies):
    start(simulated, "--memory", memory, app=MANY)
    call = {"computes": 0.5, "model": 300_000_000}
    simulated.publish(queue, call)
    simulated.until(simulated.ns)
    time.sleep(1)
    simulated.publish(KINDS[1], *[{"waits": 5 + number / 7} for number in range(30)])
    time.sleep(1)
    simulated.publish(queue, *[call] * 50)
    simulated.until(lambda: len(simulated.ns()) == 81, 100)
    processes = {effect["process"] for effect in simulated.effects("end") if effect["n"] == queue}
    assert (len(processes) > 1) is has_copies


@pytest.mark.parametrize(("min_size", "processes"), [(1, 8), (10, 3)])
def test_a_process_is_charged_the_connections_that_its_pool_keeps(simulated, min_size, processes):
    pool = ConnectionPool(10, "", for_plain=True, for_async=True, min_size=min_size, max_idle=10)
    SimulatedDatabase.connection_pools = lambda self: [pool]  # The simulation runs in a fork.
    simulated.publish("unsafe_kind", *[{"waits": 1}] * 100)
    worker = start(simulated, "unsafe_kind", "--connections", "30", app=MANY)
    time.sleep(6)
    assert len(simulated.children(worker.pid)) == processes


def test_declared_processes_start_without_pauses_even_if_the_import_is_slow(simulated, monkeypatch):
    monkeypatch.setattr(programs, "IMPORT_SECONDS", (5, 5))
    start(simulated, "--no-fork")
    backlog(simulated, "unsafe", 2)  # The second process shows the worker how long an import takes.
    time.sleep(30)
    backlog(simulated, "spread", 200)
    time.sleep(4 * 5 + 1)  # The four further processes import one after the other.
    assert len({effect["process"] for effect in simulated.effects("begin") if effect["n"] == "spread"}) == 6


def test_jobs_stay_within_the_limit_of_open_files(simulated):
    simulated.machine.kernel.open_files = 512
    backlog(simulated, "waits", 200)
    backlog(simulated, "awaits", 200)
    start(simulated)
    time.sleep(8)
    assert 20 < most_at_once(simulated) <= 32
    assert "limit of open files" in simulated.log()


def test_a_worker_logs_its_resources_at_the_start(simulated):
    start(simulated, "--memory", "1GB", "--connections", "12")
    simulated.until(lambda: "this worker has" in simulated.log())
    assert re.search(r"has 2 cores, 8\d\d MB free and database connections for 12 jobs", simulated.log())


def test_process_queue_starts_the_same_worker(simulated):
    backlog(simulated, "waits", 100)
    simulated.consumer("--all", "--max-concurrency", "5", app=APP)
    time.sleep(4)
    assert most_at_once(simulated) == 5


def test_flags_give_a_worker_a_fixed_size(simulated):
    backlog(simulated, "waits", 100)
    start(simulated, "--processes", "1", "--threads", "5")
    time.sleep(4)
    assert most_at_once(simulated) == 5
    assert "raise --processes or --threads" in bottleneck(simulated, "waits")


@pytest.mark.medium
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


def test_a_reload_does_not_make_a_backlog_look_slower(simulated):
    simulated.publish("waits", *[{"seconds": 200}] * 8)
    worker = start(simulated)
    simulated.until(lambda: len(simulated.ns("begin")) == 8)
    worker.send_signal(signal.SIGHUP)
    simulated.until(lambda: "loaded the new code" in simulated.log())
    (report,) = simulated.broker.reports({"waits": 1}, 2)
    assert report.slots >= 8


@pytest.mark.medium
@pytest.mark.parametrize("quick_jobs", [0, 20])
def test_large_jobs_stay_within_the_memory(simulated, quick_jobs):
    kernel = simulated.machine.kernel
    kernel.memory = 1_500_000_000
    simulated.publish("large", *[{"size": 0, "seconds": 0}] * quick_jobs)
    backlog(simulated, "large", 100)
    start(simulated)
    for _ in range(200):
        time.sleep(0.1)
        assert kernel.available_memory() > 0
    assert most_at_once(simulated) == 3
    assert "memory is short" in bottleneck(simulated, "large")


@pytest.mark.slow
def test_a_queue_backs_off_from_a_partner_that_refuses_concurrent_calls(simulated):
    backlog(simulated, "throttled", 600)
    start(simulated)
    simulated.until(lambda: simulated.empty("throttled"), 200)
    errors = [effect["error"] for effect in simulated.effects("end")]
    assert errors.count("") == 600
    assert errors.count("ConnectionError") < 750, "without a backoff, each slot is refused 20 times a second"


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


@pytest.mark.medium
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


@pytest.mark.medium
def test_a_shutdown_names_a_job_that_could_not_clean_up(simulated):
    simulated.publish("waits", {"seconds": 5})  # it takes the main thread, on which even a sleep is interrupted
    worker = start(simulated)
    simulated.until(lambda: simulated.ns("begin"))
    (event,) = simulated.publish("blocked", {})
    simulated.until(lambda: "blocked" in simulated.ns("begin"))
    assert simulated.stop(worker) == 0
    assert f"did not stop for the shutdown: blocked {event}" in simulated.log()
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
