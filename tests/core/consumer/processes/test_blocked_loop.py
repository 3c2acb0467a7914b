"""Small async queues share an executor, and one that blocks or crashes it does not harm the others."""

import pytest

from tests.core.consumer.stage import alive

APP = "tests.apps.shared_loop"
SMALL = ["one", "two", "three", "four"]
BLOCKED = "the event loop that async queues share was blocked"


def start(stage, *flags):
    return stage.consumer(*(f"--queue={queue}" for queue in SMALL), *flags, app=APP)


def pid_of(stage, n):
    stage.until(lambda: n in stage.ns("begin"))
    return [effect["pid"] for effect in stage.effects("begin") if effect["n"] == n][-1]


def test_small_async_queues_share_an_executor_and_run_side_by_side(simulated):
    for queue in [*SMALL, "apart"]:
        simulated.publish(queue, {"do": "gate", "n": queue})
    simulated.consumer("--all", app=APP)
    assert len({pid_of(simulated, queue) for queue in SMALL}) == 1
    assert pid_of(simulated, "apart") != pid_of(simulated, "one")


@pytest.mark.slow
def test_the_other_queues_go_on_while_one_blocks_and_it_keeps_its_concurrency(stage):
    start(stage)
    stage.publish("one", {"do": "gate", "blocks": True, "n": "blocks"}, {"n": "next"})
    blocked = pid_of(stage, "blocks")
    for queue in SMALL[1:]:
        stage.publish(queue, {"n": queue})
    stage.until(lambda: len(stage.ns()) == 3)
    (shared,) = {pid_of(stage, queue) for queue in SMALL[1:]}
    assert f"{BLOCKED} while one ran" in stage.log()
    stage.open_gate()
    assert pid_of(stage, "next") not in (blocked, shared)
    stage.until(lambda: "next" in stage.ns() and not alive(blocked))
    assert stage.ns()[3:] == ["blocks", "next"]
    assert stage.ns("begin").count("blocks") == 1


def test_events_that_arrive_together_and_block_until_all_have_begun_make_progress(simulated):
    for queue in SMALL:
        simulated.publish(queue, {"do": "gate", "blocks": True, "n": queue})
    start(simulated)
    simulated.until(lambda: sorted(simulated.ns("begin")) == sorted(SMALL))


def test_a_neighbour_that_reaches_its_time_limit_loses_no_attempt(simulated):
    start(simulated)
    simulated.publish("one", {"do": "gate", "n": "good"}, headers={"postroom-timeout": 3})
    first = pid_of(simulated, "good")
    simulated.publish("two", {"do": "wait", "seconds": 3.5, "blocks": True, "n": "blocks"})
    simulated.until(lambda: simulated.ns("begin").count("good") == 2 or simulated.dead("one"))
    simulated.open_gate()
    assert simulated.dead("one") == []
    simulated.until(lambda: sorted(simulated.ns()) == ["blocks", "good"])
    assert pid_of(simulated, "good") != first
    assert {effect["attempt"] for effect in simulated.effects("begin")} == {1}


@pytest.mark.parametrize(("error", "runs"), [("own error", 1), ("timeout", 2)])
def test_a_blocked_loop_excuses_only_a_timeout(simulated, error, runs):
    start(simulated)
    simulated.publish("one", {"do": "gate", "raises": error, "n": "fails"})
    pid_of(simulated, "fails")
    simulated.publish("two", {"do": "wait", "seconds": 2, "blocks": True, "n": "blocks"})
    simulated.until(lambda: BLOCKED in simulated.log())
    simulated.open_gate()
    simulated.until(lambda: simulated.dead("one"))
    assert simulated.ns("begin").count("fails") == runs


def test_many_short_blocks_do_not_use_up_the_time_of_a_neighbour(simulated):
    start(simulated)
    simulated.publish("two", {"stutters": True, "n": "blocks"})
    pid_of(simulated, "blocks")
    simulated.publish("one", {"awaits": 20, "n": "good"}, headers={"postroom-timeout": 2})
    simulated.until(lambda: simulated.ns() or simulated.dead("one"))
    assert simulated.ns() == ["good"]


def test_only_the_event_that_blocks_for_ever_is_buried(simulated):
    start(simulated, "--kill-after", "0.2")
    simulated.publish("one", {"do": "gate", "n": "good"}, headers={"postroom-timeout": 2})
    pid_of(simulated, "good")
    simulated.publish("two", {"do": "in C", "blocks": True, "n": "bad"}, headers={"postroom-timeout": 2})
    pid_of(simulated, "bad")
    simulated.open_gate()
    simulated.until(lambda: simulated.ns() == ["good"] and simulated.dead("two"))
    assert simulated.dead("one") == []


def test_only_the_event_that_crashes_is_buried(simulated):
    start(simulated)
    simulated.publish("one", {"do": "gate", "n": "good"})
    pid_of(simulated, "good")
    simulated.publish("two", {"do": "os._exit", "blocks": True, "n": "bad"})
    simulated.until(lambda: len(simulated.ns("begin")) > 2)
    simulated.open_gate()
    simulated.until(lambda: simulated.ns() == ["good"] and simulated.dead("two"))
    assert simulated.dead("one") == []


def test_a_failure_counts_if_no_other_queue_was_running(simulated):
    start(simulated, "--kill-after", "0.2")
    simulated.publish("one", {"do": "gate", "blocks": True, "n": "alone"}, headers={"postroom-timeout": 0.5})
    simulated.until(lambda: simulated.dead("one"))
    assert simulated.ns("begin") == ["alone"]
