"""No job runs on a thread on which an earlier job was interrupted."""

import pytest

from postroom.base.wire import headers as h
from tests.core.consumer.simulated import SimulatedStage, under_worker
from tests.core.consumer.stage import Stage

APP = "tests.apps.interrupted"


def run_jobs_behind_timeouts(stage: Stage, queue: str) -> None:
    """Checks both the jobs that wait during a timeout and one that is enqueued afterwards."""
    stage.publish(queue, *[{"do": "loop", "n": "late"}] * 3, headers={h.TIMEOUT: 0.2})
    stage.publish(queue, {"n": 1}, {"n": 2})
    stage.until(lambda: len(stage.dead(queue)) == 3)
    stage.publish(queue, {"n": 3})
    stage.until(lambda: sorted(stage.ns()) == [1, 2, 3])
    assert stage.ns("inherited") == []
    assert stage.ns("begin").count("late") == 3
    assert "another is started" not in stage.log()


def count_processes(stage: Stage) -> int:
    return len({effect["pid"] for effect in stage.effects("begin")})


@under_worker
def test_an_interrupted_thread_is_replaced_within_its_process(simulated: SimulatedStage) -> None:
    simulated.consumer("plain", "--processes", "1", "--threads", "2", app=APP)
    run_jobs_behind_timeouts(simulated, "plain")
    assert count_processes(simulated) == 1


@under_worker
def test_no_job_inherits_an_interrupted_main_thread(simulated: SimulatedStage) -> None:
    simulated.consumer("plain", app=APP)
    run_jobs_behind_timeouts(simulated, "plain")


@pytest.mark.medium
@under_worker
def test_a_job_that_is_not_thread_safe_gets_a_new_main_thread(simulated: SimulatedStage) -> None:
    simulated.consumer("unsafe", "other", app=APP)
    run_jobs_behind_timeouts(simulated, "unsafe")
    assert not any(effect["thread"].startswith("postroom-") for effect in simulated.effects("begin"))


@pytest.mark.medium
@pytest.mark.parametrize(("queue", "processes"), [("plain", 1), ("bound", 4)])
def test_only_a_handler_that_relies_on_its_thread_starts_again_and_it_restarts_no_neighbour(
    simulated: SimulatedStage, queue: str, processes: int
) -> None:
    simulated.publish("other", {"do": "gate", "n": "neighbour"})
    simulated.consumer("--queue", queue, "--queue", "other", app=APP)
    simulated.until(lambda: simulated.ns("begin"))
    run_jobs_behind_timeouts(simulated, queue)
    simulated.open_gate()
    simulated.until(lambda: simulated.ns() == [1, 2, 3, "neighbour"])
    assert simulated.ns("begin").count("neighbour") == 1
    assert count_processes(simulated) == processes


@pytest.mark.medium
@under_worker
def test_timeouts_beside_a_long_job_start_no_process(simulated: SimulatedStage) -> None:
    simulated.publish("plain", {"do": "loop"}, headers={h.TIMEOUT: 1})
    simulated.consumer("plain", "other", app=APP)
    simulated.until(lambda: simulated.ns("begin"))
    simulated.publish("other", {"do": "gate"})
    simulated.until(lambda: simulated.dead("plain"))
    simulated.publish("plain", {"n": "next"})
    simulated.until(lambda: simulated.ns() == ["next"])
    assert simulated.ns("inherited") == []
    assert count_processes(simulated) == 1


@pytest.mark.slow
@pytest.mark.parametrize("with_django", ["", "yes"])
def test_no_step_of_an_async_flow_inherits_an_interrupted_thread(stage: Stage, with_django: str) -> None:
    stage.start("-m", "postroom", "process_queue", "--queue", "in_step", "--app", APP, WITH_DJANGO=with_django)
    assert stage.fork("-c", f"from {APP} import in_step; in_step.enqueue('loop')").wait() == 0
    stage.until(lambda: stage.dead("in_step"))
    assert stage.fork("-c", f"from {APP} import in_step; in_step.enqueue('ok')").wait() == 0
    stage.until(lambda: stage.ns("interrupted threads"))
    assert stage.ns("interrupted threads") == [[False]]
    assert stage.ns("inherited") == []
