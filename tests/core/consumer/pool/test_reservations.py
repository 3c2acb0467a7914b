"""A worker's death counts only against a job that was alone in it. The queue ``plain`` allows two crashes."""

import re
import time

import pytest

from postroom.base.wire import headers as h
from tests.core.consumer.simulated import SimulatedStage, on_simulated_rabbitmq, under_both_commands, under_worker
from tests.core.consumer.stage import kill

BOTH_QUEUES = ("--queue", "plain", "--queue", "threads")
REASON = "it killed 2 executors; the last ended together with its consumer"


def kill_worker(stage, worker):
    for pid in [worker.pid, *stage.children(worker.pid)]:
        kill(pid)
    worker.wait()


def wait_for_start(stage, name):
    starts = stage.ns("begin").count(name)
    stage.until(lambda: stage.ns("begin").count(name) > starts)


def run_healthy_job_beside_a_killer(stage):
    """One more counted crash would bury the report."""
    stage.publish("plain", {"do": "gate", "n": "report"}, headers={h.CRASHES: 1})
    worker = stage.consumer(*BOTH_QUEUES)
    wait_for_start(stage, "report")
    stage.publish("threads", {"do": "gate", "n": "upload"})
    wait_for_start(stage, "upload")
    kill_worker(stage, worker)
    stage.open_gate()
    stage.consumer(*BOTH_QUEUES)
    stage.until(lambda: len(stage.ns()) == 2 or stage.dead("plain"))
    assert sorted(stage.ns()) == ["report", "upload"]
    assert not stage.dead("plain")


@under_both_commands
def test_a_healthy_job_is_not_blamed_for_workers_that_other_jobs_kill(simulated: SimulatedStage) -> None:
    run_healthy_job_beside_a_killer(simulated)


@pytest.mark.medium
@on_simulated_rabbitmq
@under_worker
def test_a_healthy_job_is_not_blamed_on_rabbitmq_either(simulated: SimulatedStage) -> None:
    run_healthy_job_beside_a_killer(simulated)


def run_killer_in_busy_workers(stage, queue="plain", busy_queue="threads", **options):
    """The key matters only to ordered queues."""
    queues = ("--queue", queue, "--queue", busy_queue)
    stage.publish(busy_queue, *({"do": "wait", "seconds": 1, "n": n} for n in range(200)), headers={h.KEY: "busy"})
    worker = stage.consumer(*queues, **options)
    wait_for_start(stage, 0)
    (bad,) = stage.publish(queue, {"do": "kill all", "n": "bad"}, headers={h.SUSPECT: True, h.KEY: "bad"})
    for _ in range(3):  # The first death does not count, because other jobs were running.
        stage.until(lambda: worker.poll() is not None)  # noqa: B023
        worker = stage.consumer(*queues, **options)
    stage.until(lambda: stage.dead(queue) or worker.poll() is not None)
    assert stage.reasons(queue) == {bad: REASON}
    assert stage.ns("begin").count("bad") == 3
    assert not stage.dead(busy_queue)


@under_both_commands
def test_a_job_that_kills_busy_workers_is_buried_after_max_crashes(simulated: SimulatedStage) -> None:
    run_killer_in_busy_workers(simulated)


@pytest.mark.medium
@on_simulated_rabbitmq
@under_worker
def test_a_job_that_kills_busy_workers_is_buried_on_rabbitmq_too(simulated: SimulatedStage) -> None:
    run_killer_in_busy_workers(simulated)


@pytest.mark.medium
@on_simulated_rabbitmq
def test_an_ordered_job_that_kills_busy_workers_is_buried_on_rabbitmq(simulated: SimulatedStage) -> None:
    run_killer_in_busy_workers(simulated, "ordered", "ordered_threads", app="tests.apps.ordered")


def run_killer_among_prefetched_jobs(stage, queue, busy_queue, **options):
    """Each worker holds many jobs of the busy queue that never start."""
    queues = ("--queue", queue, "--queue", busy_queue)
    numbers = {}
    for n in range(60):
        (job_id,) = stage.publish(busy_queue, {"do": "wait", "seconds": 3, "n": n}, headers={h.KEY: str(n % 30)})
        numbers[job_id] = n
    worker = stage.consumer(*queues, **options)
    wait_for_start(stage, 0)
    (bad,) = stage.publish(queue, {"do": "kill all", "n": "bad"}, headers={h.KEY: "bad"})
    deaths = 0
    started_numbers = set()
    while not stage.dead(queue):
        stage.until(lambda: worker.poll() is not None or stage.dead(queue))  # noqa: B023
        if worker.poll() is not None:
            deaths += 1
            started_numbers = set(stage.ns("begin"))
            assert deaths <= 5, stage.log()  # Two make it a suspect, one may have company, and two count.
            worker = stage.consumer(*queues, **options)

    def find_suspects():
        return {numbers[suspect] for suspect in re.findall(rf"{busy_queue} (\S+) is suspected", stage.log())}

    stage.until(lambda: set(stage.ns()) == set(range(60)) or find_suspects() - started_numbers, 120)
    assert find_suspects() <= started_numbers
    assert stage.reasons(queue) == {bad: REASON}
    assert not stage.dead(busy_queue)
    for number in find_suspects():
        assert stage.ns("begin").count(number) > 1


@pytest.mark.medium
@under_worker
def test_jobs_that_only_waited_in_killed_workers_are_no_suspects(simulated: SimulatedStage) -> None:
    run_killer_among_prefetched_jobs(simulated, "ordered", "ordered_threads", app="tests.apps.ordered")


@on_simulated_rabbitmq
@under_worker
def test_jobs_that_only_waited_in_killed_workers_are_no_suspects_on_rabbitmq(simulated: SimulatedStage) -> None:
    run_killer_among_prefetched_jobs(simulated, "ordered", "ordered_threads", app="tests.apps.ordered")


@under_worker
def test_suspects_take_turns_without_being_replaced_by_copies(simulated: SimulatedStage) -> None:
    """A worker that dies between a copy and the acknowledgement would leave both."""
    for queue in ("plain", "threads"):
        simulated.publish(queue, *({"do": "gate", "n": f"{queue}{n}"} for n in range(3)), headers={h.SUSPECT: True})
    worker = simulated.consumer(*BOTH_QUEUES)
    time.sleep(10)
    assert len(simulated.ns("begin")) == 1
    kill_worker(simulated, worker)
    simulated.until(lambda: sum(simulated.broker.figures(queue).ready for queue in ("plain", "threads")) == 6)
    for queue in ("plain", "threads"):
        assert not any(h.GENERATION in message.headers for message in simulated.broker.peek(queue, 10))


@under_both_commands
def test_a_worker_is_reserved_from_the_end_of_its_jobs_to_the_end_of_the_suspect(simulated: SimulatedStage) -> None:
    simulated.publish("threads", {"do": "gate", "gate": "earlier", "n": "earlier"})
    simulated.consumer(*BOTH_QUEUES)
    wait_for_start(simulated, "earlier")
    simulated.publish("plain", {"do": "gate", "n": "suspect"}, headers={h.SUSPECT: True, h.NEEDS_WORKER: True})
    simulated.until(lambda: "this worker lets its running jobs end" in simulated.log())
    simulated.publish("threads", {"n": "later"})
    time.sleep(5)
    assert simulated.ns("begin") == ["earlier"]
    simulated.open_gate("earlier")
    time.sleep(5)
    assert simulated.ns("begin") == ["earlier", "suspect"]
    simulated.open_gate()
    time.sleep(0.5)
    assert simulated.ns() == ["earlier", "suspect", "later"]


@under_worker
def test_a_reserved_worker_leaves_its_waiting_jobs_to_another(simulated: SimulatedStage) -> None:
    simulated.publish("plain", {"do": "gate", "n": "suspect"}, headers={h.SUSPECT: True, h.NEEDS_WORKER: True})
    simulated.consumer(*BOTH_QUEUES)
    wait_for_start(simulated, "suspect")
    simulated.publish("threads", {"n": "other queue"})
    simulated.publish("plain", {"n": "same queue"})
    time.sleep(1)
    simulated.consumer(*BOTH_QUEUES)
    time.sleep(10)
    assert sorted(simulated.ns()) == ["other queue", "same queue"]


@under_worker
def test_a_stopping_worker_returns_a_suspect_that_waits_for_its_jobs(simulated: SimulatedStage) -> None:
    simulated.publish("threads", {"do": "wait", "seconds": 10, "n": "earlier"})
    worker = simulated.consumer(*BOTH_QUEUES)
    wait_for_start(simulated, "earlier")
    simulated.publish("plain", {"n": "suspect"}, headers={h.CRASHES: 1, h.NEEDS_WORKER: True})
    simulated.until(lambda: "this worker lets its running jobs end" in simulated.log())
    assert simulated.stop(worker) == 0
    simulated.consumer(*BOTH_QUEUES)
    simulated.until(lambda: simulated.ns() == ["earlier", "suspect"])
