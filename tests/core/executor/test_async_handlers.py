"""Async classes, batches, middleware and hooks in real consumers."""

import pytest

from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage

APP = "tests.apps.resourceful"


@pytest.mark.medium
@pytest.mark.parametrize("flags", [(), ("--processes", "1", "--threads", "4"), ("--in-process",)])
def test_a_batch_fails_alone_and_one_runs_at_a_time(simulated: SimulatedStage, flags: tuple[str, ...]) -> None:
    ids = simulated.publish("several", *({"n": n, "do": "fail" if n == 5 else "ok"} for n in range(23)), b"rubbish")
    simulated.consumer("--queue", "several", *flags, app=APP)
    simulated.until(lambda: len(simulated.dead("several")) == 2 and simulated.empty("several"))
    assert simulated.reasons("several").keys() == {ids[5], ids[23]}
    batches = simulated.effects("batch")
    assert [n for each in batches for n in each["ns"]] == [n for n in range(23) if n != 5]
    assert max(len(each["ns"]) for each in batches) > 1
    assert {(each["running"], each["tenant"]) for each in batches} == {(1, "several")}


def test_each_half_of_a_batch_has_the_time_limit(simulated: SimulatedStage) -> None:
    slow, _ = simulated.publish("several_hasty", {"n": 1, "stall": True}, {"n": 2})
    simulated.consumer("--queue", "several_hasty", app=APP)
    simulated.until(lambda: simulated.dead("several_hasty") and simulated.empty("several_hasty"))
    assert simulated.reasons("several_hasty").keys() == {slow}
    assert "TimeLimitReached: over its limit of 1 s" in simulated.reasons("several_hasty")[slow]
    assert [each["ns"] for each in simulated.effects("batch")] == [[2]]
    assert "killed" not in simulated.log()


def test_a_crash_in_a_batch_buries_only_its_event(simulated: SimulatedStage) -> None:
    ids = simulated.publish("several", *({"n": n, "do": "os._exit" if n == 1 else "ok"} for n in range(2)))
    simulated.consumer("--queue", "several", app=APP)
    simulated.until(lambda: simulated.dead("several") and simulated.empty("several"))
    assert simulated.reasons("several").keys() == {ids[1]}
    assert [each["ns"] for each in simulated.effects("batch")] == [[0]]


@pytest.mark.slow
def test_middleware_and_on_buried_run_on_the_loop_for_both_kinds_of_worker(stage: Stage) -> None:
    queues = ("single", "synchronous")
    bad = {stage.publish(queue, {"n": 1}, {"n": 2, "do": "fail"})[1] for queue in queues}
    stage.consumer("--queue", "single", "--queue", "synchronous", "--processes", "1", app=APP)
    stage.until(lambda: len(stage.ns()) == 2 and set(stage.ns("buried")) == bad)
    assert {each["tenant"] for each in stage.effects("end")} == set(queues)
    assert {(each["queue"], each["n"]) for each in stage.effects("around")} == {(q, "ValueError") for q in queues}
    assert all(each["on_its_loop"] for each in stage.effects("around") + stage.effects("buried"))


@pytest.mark.slow
def test_the_time_limit_of_a_synchronous_worker_cancels_its_async_middleware(stage: Stage) -> None:
    (stalled,) = stage.publish("hasty", {"n": 1}, headers={"stall": True})
    stage.consumer("--queue", "hasty", app=APP)
    stage.until(lambda: stage.dead("hasty") and stage.ns("around"))
    assert "TimeLimitReached" in stage.reasons("hasty")[stalled]
    assert stage.ns("around") == ["CancelledError"]
