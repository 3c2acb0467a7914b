"""``--processes`` and ``--threads``: one pool for all queues."""

import signal
import sqlite3
from collections import Counter
from itertools import accumulate
from pathlib import Path

import pytest

from tests.core.consumer.stage import children, templates

APP = "tests.apps.pooled"
ASYNC = [f"async_{number}" for number in range(12)]


def start(stage, queues, *flags):
    return stage.consumer(*(f"--queue={queue}" for queue in queues), *flags, app=APP)


def gated(prefix, number):
    return [{"do": "gate", "n": f"{prefix}{n}"} for n in range(number)]


def most_at_once(stage, prefix=""):
    changes = [
        (effect["at"], change)
        for what, change in (("begin", 1), ("end", -1))
        for effect in stage.effects(what)
        if str(effect["n"]).startswith(prefix)
    ]
    return max(accumulate(change for _, change in sorted(changes)))


@pytest.mark.medium
def test_a_job_that_declares_no_size_uses_the_whole_pool(stage):
    stage.publish("first", *gated("a", 20))
    consumer = start(stage, ["first", "second", "videos"], "--processes", "2", "--threads", "3")
    stage.until(lambda: len(stage.ns("begin")) == 6)
    assert Counter(effect["pid"] for effect in stage.effects("begin")) == dict.fromkeys(children(consumer.pid), 3)
    stage.open_gate()
    stage.until(lambda: len(stage.ns()) == 20)
    assert most_at_once(stage) == 6
    assert len(stage.effects("import")) == 1
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_the_bounds_hold_while_all_kinds_of_workers_share_the_pool(stage):
    queues = ["first", "pairs", "bound", "videos", "batches"]
    for queue in queues:
        stage.publish(queue, *({"do": "wait", "seconds": n % 3 / 1000, "n": f"{queue}{n}"} for n in range(200)))
    consumer = start(stage, queues, "--processes", "2", "--threads", "3")
    stage.until(lambda: len(stage.ns()) == 1000)
    assert len(set(stage.ns("begin"))) == len(stage.ns("begin")) == 1000
    assert most_at_once(stage) <= 6
    assert max(most_at_once(stage, queue) for queue in ("pairs", "bound", "batches")) <= 2
    assert len(children(consumer.pid)) == 2


@pytest.mark.medium
def test_a_backlog_does_not_delay_another_queue(simulated):
    simulated.publish("first", *({"do": "wait", "seconds": 0.001, "n": n} for n in range(20_000)))
    start(simulated, ["first", "second"], "--processes", "1")
    simulated.until(lambda: len(simulated.ns()) > 100)
    simulated.publish("second", {"n": "other"})
    simulated.until(lambda: "other" in simulated.ns())
    assert simulated.ns().index("other") < 10_000
    assert {effect["thread"] for effect in simulated.effects("begin")} == {"MainThread"}


@pytest.mark.medium
@pytest.mark.parametrize(("queue", "headers"), [("videos", {}), ("second", {"postroom-timeout": 3600})])
def test_long_events_leave_a_thread_to_the_other_queues(simulated, queue, headers):
    simulated.publish(queue, *gated("video", 9), headers=headers)
    consumer = start(simulated, [queue, "first"], "--processes", "1", "--threads", "3")
    simulated.until(lambda: len(simulated.ns("begin")) == 2)
    simulated.publish("first", {"n": "mail"})
    simulated.until(lambda: simulated.ns() == ["mail"])
    assert len(simulated.ns("begin")) == 3
    assert len(simulated.children(consumer.pid)) == 1


@pytest.mark.medium
def test_events_do_not_wait_behind_a_slow_one_while_a_process_is_idle(simulated):
    start(simulated, ["first"], "--processes", "2")
    simulated.publish("first", *({"n": n} for n in range(300)))
    simulated.until(lambda: len(simulated.ns()) == 300)
    simulated.publish("first", {"do": "gate", "n": "slow"}, *({"n": n} for n in range(300, 400)))
    simulated.until(lambda: len(simulated.ns()) == 400)


@pytest.mark.medium
def test_a_queue_whose_events_become_slow_gives_up_its_thread(simulated):
    start(simulated, ["first", "second"], "--processes", "1")
    simulated.publish("first", *({"n": n} for n in range(2000)), *[{"do": "wait", "seconds": 0.3, "n": "slow"}] * 400)
    simulated.until(lambda: "slow" in simulated.ns("begin"))
    simulated.publish("second", {"n": "other"})
    simulated.until(lambda: "other" in simulated.ns())
    assert simulated.ns().count("slow") < 20


def test_the_pool_goes_on_while_an_executor_waits_for_its_end(simulated):
    simulated.publish("first", {"do": "gate", "n": "neighbour"})
    simulated.publish("hurried", {"do": "swallow"})
    consumer = start(simulated, ["first", "hurried"], "--processes", "1", "--threads", "4", "--kill-after", "3")
    simulated.until(lambda: "is over its hard limit" in simulated.log())
    (old,) = {effect["pid"] for effect in simulated.effects("begin")}
    simulated.until(lambda: len(simulated.children(consumer.pid)) == 2 and old in simulated.children(consumer.pid))
    simulated.publish("first", {"n": "next"})
    simulated.until(lambda: "next" in simulated.ns())
    assert simulated.effects("end")[0]["pid"] != old


@pytest.mark.medium
def test_an_async_event_is_interrupted_while_the_main_thread_takes_no_signals(stage):
    lock = sqlite3.connect(stage.folder / "locked.db")
    lock.execute("BEGIN IMMEDIATE")
    stage.publish("deaf", {"n": "deaf"})
    start(stage, ["deaf", "async_0"], "--processes", "1")
    stage.until(lambda: stage.ns("begin"))
    (late,) = stage.publish("async_0", {"do": "gate"}, headers={"postroom-timeout": 0.2})
    stage.until(lambda: stage.dead("async_0"))
    assert "TimeLimitReached" in stage.reasons("async_0")[late]
    lock.close()
    stage.until(lambda: stage.ns() == stage.ns("begin")[:1] == ["deaf"])


def test_a_worker_that_blocks_the_loop_does_not_bury_events_of_other_queues(simulated):
    start(simulated, ["async_0", "async_1"], "--processes", "1", "--kill-after", "0.2")
    simulated.publish("async_0", {"do": "gate", "n": "good"}, headers={"postroom-timeout": 3})
    simulated.until(lambda: simulated.ns("begin"))
    simulated.publish("async_1", {"do": "block", "n": "bad"}, headers={"postroom-timeout": 3})
    simulated.until(lambda: "bad" in simulated.ns("begin"))
    simulated.open_gate()
    simulated.until(lambda: simulated.ns() == ["good"] and simulated.dead("async_1"))
    assert simulated.dead("async_0") == []


@pytest.mark.medium
def test_a_blocked_loop_is_replaced_while_threads_are_busy(simulated):
    simulated.publish("first", {"do": "gate", "n": "thread"})
    simulated.publish("async_0", {"do": "block later", "n": "blocks"})
    start(simulated, ["first", "async_0"], "--processes", "1", "--threads", "2")
    simulated.until(lambda: simulated.effects("blocked"))
    simulated.publish("async_0", {"n": "next"})
    simulated.until(lambda: "next" in simulated.ns())
    simulated.open_gate()
    simulated.until(lambda: "thread" in simulated.ns())
    assert simulated.ns("begin").count("thread") == 1


@pytest.mark.medium
def test_async_queues_share_one_process_and_one_loop(stage):
    consumer = start(stage, ASYNC, "--processes", "4")
    for queue in ASYNC:
        stage.publish(queue, {"do": "gate", "n": queue})
    stage.until(lambda: len(stage.ns("begin")) == 12)
    assert len({(effect["pid"], effect["loop"]) for effect in stage.effects("begin")}) == 1
    assert (len(children(consumer.pid)), templates(consumer.pid)) == (1, [])


def test_a_dedicated_queue_stays_outside_the_pool(simulated):
    simulated.publish("first", *gated("a", 2))
    simulated.publish("apart", *gated("b", 2))
    start(simulated, ["first", "apart"], "--processes", "1", "--threads", "2")
    simulated.until(lambda: len(simulated.ns("begin")) == 3)
    pids = {effect["n"]: effect["pid"] for effect in simulated.effects("begin")}
    assert pids["a0"] == pids["a1"] != pids["b0"]


@pytest.mark.medium
@pytest.mark.parametrize("queues", [["alarms"], ["alarms", "first"]])
def test_a_worker_that_needs_the_main_thread_leaves_the_shared_threads(stage, queues):
    stage.publish("alarms", *({"n": n} for n in range(5)))
    start(stage, queues, "--processes", "2", "--threads", "2")
    stage.until(lambda: len(stage.ns()) == 5)
    assert {effect["thread"] for effect in stage.effects("end")} == {"MainThread"}
    assert stage.dead("alarms") == []


def test_a_crash_in_the_pool_costs_only_the_guilty_event(simulated):
    simulated.publish("first", *gated("a", 2))
    consumer = start(simulated, ["first", "second"], "--processes", "1", "--threads", "3")
    simulated.until(lambda: len(simulated.ns("begin")) == 2)
    (guilty,) = simulated.publish("second", {"do": "os._exit"})
    simulated.until(lambda: "another is started" in simulated.log())
    simulated.open_gate()
    simulated.until(lambda: len(simulated.ns()) == 2 and simulated.dead("second"))
    assert ([letter.id for letter in simulated.dead("second")], simulated.dead("first")) == ([guilty], [])
    consumer.send_signal(signal.SIGHUP)
    simulated.until(lambda: "loaded the new code" in simulated.log())
    simulated.publish("second", {"n": "after"})
    simulated.until(lambda: "after" in simulated.ns())


@pytest.mark.medium
@pytest.mark.parametrize("flags", [(), ("--processes", "2", "--threads", "2")], ids=["own", "shared"])
@pytest.mark.parametrize(("queue", "most"), [("once_each", 1), ("thrice_each", 3)])
def test_no_process_runs_more_than_recycle_events(stage, flags, queue, most):
    stage.publish(queue, *({"n": n} for n in range(12)))
    start(stage, [queue], *flags)
    stage.until(lambda: len(stage.ns()) == 12)
    counts = list(Counter(effect["pid"] for effect in stage.effects("end")).values())
    assert max(counts) == most
    assert counts.count(most) >= 12 // most - len(flags[:1])  # each of two processes may stop short of it
    assert len(stage.effects("import")) == 1


def test_recycling_after_each_event_does_not_turn_threads_into_processes(simulated):
    simulated.publish("once_each", *({"do": "wait", "seconds": 0.2, "n": n} for n in range(6)))
    start(simulated, ["once_each"], "--processes", "2", "--threads", "8")
    simulated.until(lambda: len(simulated.ns()) == 6)
    assert most_at_once(simulated) <= 2


@pytest.mark.slow
def test_a_thousand_queues_do_not_need_a_thousand_threads(stage):
    consumer = stage.consumer("--all", app="tests.apps.thousand")
    for first in range(0, 200, 20):
        for number in range(first, first + 20):
            stage.publish(f"q{number}", {"n": number})
        stage.until(lambda: len(stage.ns()) == first + 20)  # noqa: B023
    (executor,) = children(consumer.pid)
    assert len(list(Path(f"/proc/{executor}/task").iterdir())) < 80
