"""An executor's threads end when they are idle, and a job waits only if the system refuses a thread."""

import asyncio
import threading
import time

import pytest

from postroom.base.system.idle_threads import ShrinkingThreadPool
from postroom.core.executor.thread_safety import ProcessGuard
from tests.core.consumer.simulated import SimulatedStage, under_both_commands
from tests.core.consumer.stage import Stage

APP = "tests.apps.thread_locals"


def run_burst(stage: Stage, queue: str, size: int) -> set[str]:
    """Runs this many jobs at once, and returns the names of their threads."""
    before = len(stage.ns())
    stage.publish(queue, *[{"do": "wait", "seconds": 0.5}] * size)
    stage.until(lambda: len(stage.ns()) == before + size)
    return {effect["thread"] for effect in stage.effects("begin")[before:]}


def refuse_thread(thread: threading.Thread) -> None:
    raise RuntimeError("can't start new thread")


def test_a_trickle_of_jobs_keeps_only_one_thread_of_a_burst(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "threads")
    first_threads = run_burst(simulated, "threads", 4)
    for _ in range(24):
        run_burst(simulated, "threads", 1)
    later_threads = run_burst(simulated, "threads", 4)
    assert len(later_threads) == 4
    assert len(first_threads & later_threads) == 1


def test_jobs_that_never_overlap_keep_their_thread(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "plain", "--queue", "other")
    first_threads = run_burst(simulated, "plain", 1)
    time.sleep(30)
    assert run_burst(simulated, "plain", 1) == first_threads


def test_a_job_waits_while_the_system_refuses_threads(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "threads")
    simulated.publish("threads", {"do": "gate"})
    simulated.until(lambda: simulated.ns("begin"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse_thread)
        simulated.publish("threads", {"n": 1})
        time.sleep(3)
        assert not simulated.ns()
    time.sleep(1)
    assert simulated.ns() == [1]
    assert len({effect["pid"] for effect in simulated.effects("begin")}) == 1


@under_both_commands
@pytest.mark.parametrize("counts", [{"threads": 2}, {"plain": 1, "threads": 1}], ids=["one queue", "two queues"])
def test_no_job_waits_for_a_main_thread_that_has_taken_another(
    simulated: SimulatedStage, monkeypatch, counts
) -> None:
    """Both jobs arrive after the main thread has reported its last job, and before it has become idle."""
    monkeypatch.setattr(ProcessGuard, "restore_directory", lambda _: time.sleep(1))
    simulated.consumer("--queue", "plain", "--queue", "threads")
    simulated.publish("threads", {"n": 0})
    simulated.until(lambda: simulated.empty("threads"))
    for queue, count in counts.items():
        simulated.publish(queue, *[{"do": "gate", "n": 1}] * count)
    time.sleep(3)
    assert simulated.ns("begin") == [0, 1, 1]


def test_a_call_of_an_async_job_waits_while_the_system_refuses_threads() -> None:
    async def call() -> int:
        with ShrinkingThreadPool("test", max_threads=1) as pool:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(threading.Thread, "start", refuse_thread)
                result = asyncio.get_running_loop().run_in_executor(pool, abs, -1)
            return await asyncio.wait_for(result, 30)

    assert asyncio.run(call()) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("queue", "freed"), [("plain", 2), ("to_thread", 3), ("sync_to_async", 3)])
def test_idle_threads_free_their_clients_unless_they_have_a_child(stage: Stage, queue: str, freed: int) -> None:
    """The first plain job takes the main thread, which never ends."""
    stage.publish(queue, "first")
    consumer = stage.consumer("--queue", queue, app=APP)
    stage.until(lambda: stage.effects("opened"))
    stage.publish(queue, "with a child", "third", "fourth")
    stage.until(lambda: len(stage.effects("opened")) == 4)
    stage.open_gate()
    stage.until(lambda: len(stage.effects("closed")) >= freed)
    assert len(stage.effects("closed")) == freed
    stage.publish(queue, *["later"] * 4)
    stage.until(lambda: len(stage.ns()) == 8)
    assert stage.stop(consumer) == 0


@pytest.mark.slow
def test_an_async_job_keeps_its_thread_of_django_while_it_awaits(stage: Stage) -> None:
    stage.open_gate()
    stage.publish("sync_to_async", "twice")
    stage.consumer("--queue", "sync_to_async", app=APP)
    stage.until(lambda: len(stage.ns()) == 2)
    assert len(stage.effects("opened")) == 1
