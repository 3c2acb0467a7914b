"""Small async queues share an executor, and one that blocks or crashes it does not harm the others."""

from tests.consumer.stage import alive

APP = "tests.apps.shared_loop"
SMALL = ["one", "two", "three", "four"]
BLOCKED = "the event loop that async queues share was blocked"


def start(stage, *flags):
    return stage.consumer(*(f"--queue={queue}" for queue in SMALL), *flags, app=APP)


def pid_of(stage, n):
    stage.until(lambda: n in stage.ns("begin"))
    return [effect["pid"] for effect in stage.effects("begin") if effect["n"] == n][-1]


def test_small_async_queues_share_an_executor_and_run_side_by_side(stage):
    others = ["apart", "many", "long", "plain"]
    for queue in SMALL + others:
        stage.publish(queue, {"do": "gate", "n": queue})
    stage.consumer("--all", app=APP)
    assert len({pid_of(stage, queue) for queue in SMALL}) == 1
    assert len({pid_of(stage, queue) for queue in ["one", *others]}) == 5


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


def test_events_that_arrive_together_and_block_until_all_have_begun_make_progress(stage):
    for queue in SMALL:
        stage.publish(queue, {"do": "gate", "blocks": True, "n": queue})
    start(stage)
    stage.until(lambda: sorted(stage.ns("begin")) == sorted(SMALL))


def test_a_neighbour_that_reaches_its_time_limit_loses_no_attempt(stage):
    start(stage)
    stage.publish("one", {"do": "gate", "n": "good"}, headers={"postroom-timeout": 3})
    first = pid_of(stage, "good")
    stage.publish("two", {"do": "wait", "seconds": 3.5, "blocks": True, "n": "blocks"})
    stage.until(lambda: stage.ns("begin").count("good") == 2 or stage.dead("one"))
    stage.open_gate()
    assert stage.dead("one") == []
    stage.until(lambda: sorted(stage.ns()) == ["blocks", "good"])
    assert pid_of(stage, "good") != first
    assert {effect["attempt"] for effect in stage.effects("begin")} == {1}


def test_many_short_blocks_do_not_use_up_the_time_of_a_neighbour(stage):
    start(stage)
    stage.publish("two", {"stutters": True, "n": "blocks"})
    pid_of(stage, "blocks")
    stage.publish("one", {"awaits": 20, "n": "good"}, headers={"postroom-timeout": 2})
    stage.until(lambda: stage.ns() or stage.dead("one"))
    assert stage.ns() == ["good"]


def test_only_the_event_that_blocks_for_ever_is_buried(stage):
    start(stage, "--kill-after", "0.2")
    stage.publish("one", {"do": "gate", "n": "good"}, headers={"postroom-timeout": 2})
    pid_of(stage, "good")
    stage.publish("two", {"do": "in C", "blocks": True, "n": "bad"}, headers={"postroom-timeout": 2})
    pid_of(stage, "bad")
    stage.open_gate()
    stage.until(lambda: stage.ns() == ["good"] and stage.dead("two"))
    assert stage.dead("one") == []


def test_only_the_event_that_crashes_is_buried(stage):
    start(stage)
    stage.publish("one", {"do": "gate", "n": "good"})
    pid_of(stage, "good")
    stage.publish("two", {"do": "os._exit", "blocks": True, "n": "bad"})
    stage.until(lambda: len(stage.ns("begin")) > 2)
    stage.open_gate()
    stage.until(lambda: stage.ns() == ["good"] and stage.dead("two"))
    assert stage.dead("one") == []


def test_a_failure_counts_if_no_other_queue_was_running(stage):
    start(stage, "--kill-after", "0.2")
    stage.publish("one", {"do": "gate", "blocks": True, "n": "alone"}, headers={"postroom-timeout": 0.5})
    stage.until(lambda: stage.dead("one"))
    assert stage.ns("begin") == ["alone"]
