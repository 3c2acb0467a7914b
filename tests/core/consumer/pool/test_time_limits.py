"""Tests soft and hard time limits, and which work they leave running."""

import time

import pytest

from postroom.base.wire import headers as h
from tests.core.consumer.simulated import SimulatedStage, under_both_commands, under_worker
from tests.core.consumer.stage import Stage, alive
from tests.project import Project


@pytest.mark.slow
@pytest.mark.parametrize(
    ("queue", "do"),
    [
        ("quick", "sleep"),
        ("quick", "loop"),
        ("timed_threads", "loop"),
        ("timed_tasks", "sleep"),
        ("timed_batch", "sleep"),
    ],
)
def test_the_soft_limit_is_a_failed_attempt(stage: Stage, queue: str, do: str) -> None:
    (late,) = stage.publish(queue, {"do": do, "n": "late"})
    consumer = stage.consumer("--queue", queue)
    stage.until(lambda: stage.dead(queue))
    (letter,) = stage.dead(queue)
    assert letter.id == late
    assert h.number(letter.headers, h.ATTEMPTS) == 3
    assert h.number(letter.headers, h.CRASHES) == 0
    assert "TimeLimitReached" in h.text(letter.headers, h.REASON)
    assert "another is started" not in stage.log(consumer)
    stage.publish(queue, {"n": "good"})
    stage.until(lambda: "good" in stage.ns() or any(e["ns"] == ["good"] for e in stage.effects("batch done")))


@under_worker
def test_a_timeout_fails_only_the_late_job(simulated):
    simulated.publish("plain", {"do": "gate", "n": "neighbour"})
    simulated.consumer()
    simulated.until(lambda: simulated.ns("begin"))
    (late,) = simulated.publish("quick", {"do": "loop", "n": "late"})
    simulated.until(lambda: simulated.dead("quick"))
    simulated.open_gate()
    simulated.until(lambda: simulated.ns() == ["neighbour"])
    assert "TimeLimitReached" in simulated.reasons("quick")[late]
    assert simulated.ns("begin") == ["neighbour", "late", "late", "late"]


@pytest.mark.slow
def test_the_stacks_are_logged_once_at_half_of_the_limit(stage: Stage) -> None:
    stage.publish("unhurried", {"do": "gate"})
    consumer = stage.consumer("--queue", "unhurried")
    stage.until(lambda: "acts.py" in stage.log(consumer))
    stage.open_gate()
    stage.until(lambda: stage.ns() and stage.empty("unhurried"))
    log = stage.log(consumer)
    assert log.count("s of its 4 s") == 1
    assert log.count("acts.py") >= 1


@pytest.mark.slow
def test_the_stacks_are_logged_even_if_a_worker_holds_the_gil(stage: Stage) -> None:
    stage.publish("unhurried", {"do": "in C"})
    consumer = stage.consumer("--queue", "unhurried", "--grace", "0.3", "--kill-after", "30")
    stage.until(lambda: "in hang_in_c" in stage.log(consumer))


@pytest.mark.medium
@pytest.mark.parametrize("is_stopping", [False, True])
@under_both_commands
def test_an_executor_that_answers_gets_no_signal_for_its_stacks(simulated: SimulatedStage, is_stopping: bool) -> None:
    """The signal's handler reads the stacks of running threads without the GIL, which can crash the process."""
    simulated.publish("unhurried", {"do": "wait", "seconds": 3.9, "n": "long"})
    consumer = simulated.consumer("--queue", "unhurried", "--grace", "10")
    simulated.until(lambda: "long" in simulated.ns("begin" if is_stopping else "end"))
    assert simulated.stop(consumer) == 0
    assert "has run for 2 s of its 4 s" in simulated.log(consumer)
    assert "the stacks of all threads" not in simulated.log(consumer)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("queue", "where"),
    [("unhurried", "in gate"), ("unhurried_tasks", "in sleep")],
)
def test_a_consumer_reports_the_stack_of_a_slow_handler(stage: Stage, queue: str, where: str) -> None:
    stage.publish(queue, {"do": "gate" if queue == "unhurried" else "sleep"})
    stage.consumer("--queue", queue)

    def stack() -> str:
        running = [each for report in stage.broker.reports({queue: 1}, 1) for each in report.running]
        assert all(each.seconds > 2 for each in running if each.stack)
        return running[0].stack if running else ""

    stage.until(stack)
    assert where in stack()
    assert "acts.py" in stack() or "shapes.py" in stack()
    assert "core/executor" not in stack()


@pytest.mark.medium
@pytest.mark.parametrize("do", ["swallow", "in C"])
def test_the_hard_limit_kills_the_executor_and_counts_an_attempt(stage: Stage, do: str) -> None:
    (late,) = stage.publish("quick", {"do": do})
    consumer = stage.consumer("--queue", "quick", "--grace", "0.3")
    stage.publish("quick", {"n": "good"})
    stage.until(lambda: stage.dead("quick") and "good" in stage.ns())
    assert stage.reasons("quick") == {
        late: "all 3 attempts failed; in the last its executor was killed at its hard time limit"
    }
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_the_hard_limit_of_a_batch_buries_exactly_one(simulated: SimulatedStage) -> None:
    ids = simulated.publish("timed_batch", {"n": 0}, {"do": "swallow"}, {"n": 2})
    consumer = simulated.consumer("--queue", "timed_batch", "--grace", "0.3")
    simulated.until(lambda: simulated.dead("timed_batch") and simulated.empty("timed_batch"))
    assert simulated.reasons("timed_batch") == {
        ids[1]: "all 3 attempts failed; in the last its executor was killed at its hard time limit"
    }
    assert {n for done in simulated.effects("batch done") for n in done["ns"]} == {0, 2}
    assert simulated.stop(consumer) == 0


@pytest.mark.medium
def test_the_hard_limit_holds_for_a_batch_whose_first_event_is_done(simulated: SimulatedStage) -> None:
    _, stubborn = simulated.publish("timed_batch", {"do": "mark first done"}, {"do": "swallow"})
    simulated.consumer("--queue", "timed_batch", "--kill-after", "0.3")
    simulated.until(lambda: simulated.empty("timed_batch"))
    assert simulated.reasons("timed_batch").keys() == {stubborn}


@pytest.mark.medium
@under_both_commands
def test_neighbours_get_their_grace_and_are_not_counted(simulated: SimulatedStage) -> None:
    (late,) = simulated.publish("timed_threads", {"do": "swallow", "n": "late"})
    simulated.publish("timed_threads", {"do": "wait", "seconds": 0.4, "n": "neighbour"})
    consumer = simulated.consumer("--queue", "timed_threads", "--grace", "0.5")
    simulated.until(lambda: "late" in simulated.ns("begin"))
    # The last of them begin before the hard limit and go on after it.
    simulated.publish("timed_threads", *({"do": "wait", "seconds": 0.4, "n": n} for n in range(12)))
    simulated.until(lambda: simulated.dead("timed_threads") and simulated.empty("timed_threads"))
    assert simulated.reasons("timed_threads").keys() == {late}
    assert set(range(12)) | {"neighbour"} <= set(simulated.ns())
    assert simulated.stop(consumer) == 0


@pytest.mark.medium
def test_a_hard_limit_also_kills_the_handlers_child_processes(stage: Stage) -> None:
    stage.publish("quick", {"do": "grandchild"})
    stage.consumer("--queue", "quick", "--grace", "0.2")
    stage.until(lambda: stage.effects("grandchild"))
    child = stage.effects("grandchild")[0]["child"]
    stage.until(lambda: not alive(child))


@pytest.mark.slow
def test_a_validator_that_hangs_or_crashes_buries_only_its_event(stage: Stage) -> None:
    """A validator that never returns, and one that segfaults, in a batch."""
    bad = stage.publish("guarded", {"how": "spin"}, {"how": "segfault"}, {"how": "key error"})
    stage.publish("guarded", {"how": "good"})
    bad += stage.publish("guarded_batch", {"how": "spin"}, {"how": "segfault"}, {"how": "key error"})
    stage.publish("guarded_batch", {"how": "good"})
    stage.consumer("--all", app="tests.apps.guarded")
    stage.until(lambda: len(stage.dead("guarded")) == 3 and len(stage.dead("guarded_batch")) == 3)
    stage.until(lambda: len(stage.effects("guarded")) == 2)
    reasons = stage.reasons("guarded") | stage.reasons("guarded_batch")
    assert reasons.keys() == set(bad)
    for one in (0, 3):
        assert "TimeLimitReached" in reasons[bad[one]]
        assert "SIGSEGV" in reasons[bad[one + 1]]
        assert "KeyError" in reasons[bad[one + 2]]


def in_one_process(stage, *flags):
    """Starts a consumer that runs two jobs in one process, as ``worker`` does without being told."""
    size = () if stage.command == "worker" else ("--processes", "1", "--threads", "2")
    return pooled(stage, *size, *flags)


def pooled(stage, *flags):
    if stage.command == "worker":
        return stage.consumer("first", "hurried", *flags)
    return stage.consumer(
        "--queue", "first", "--queue", "hurried", "--queue", "batches", *flags, app="tests.apps.pooled"
    )


def test_an_events_timeout_replaces_that_of_its_queue(simulated):
    (short,) = simulated.publish("first", {"do": "loop"}, headers={h.TIMEOUT: 0.25})
    simulated.publish("hurried", {"do": "wait", "seconds": 1, "n": "long"}, headers={h.TIMEOUT: 60})
    simulated.publish("batches", {"n": "a"}, headers={h.TIMEOUT: 0.2})
    simulated.publish("batches", {"do": "wait", "seconds": 1, "n": "b"})
    pooled(simulated)
    simulated.until(lambda: simulated.dead("first") and {"long", "a", "b"} <= set(simulated.ns()))
    assert "TimeLimitReached: over its limit of 0.25 s" in simulated.reasons("first")[short]
    assert simulated.dead("hurried") == simulated.dead("batches") == []
    assert "another is started" not in simulated.log()


@pytest.mark.medium
@pytest.mark.parametrize("do", ["swallow", "in C"])
@under_both_commands
def test_an_events_hard_timeout_does_not_wait_for_other_events(simulated, do):
    simulated.publish("first", {"do": "gate", "n": "neighbour"})
    in_one_process(simulated, "--kill-after", "3600")
    simulated.until(lambda: simulated.ns("begin"))
    (late,) = simulated.publish("first", {"do": do}, headers={h.TIMEOUT: 0.2, h.HARD_TIMEOUT: 0.6})
    simulated.until(lambda: simulated.dead("first"))
    simulated.open_gate()
    simulated.until(lambda: simulated.ns() == ["neighbour"])
    assert simulated.reasons("first").keys() == {late}
    assert "killed at its hard time limit" in simulated.reasons("first")[late]
    assert f"is killed because of first {late}, which did not stop" in simulated.log()
    assert {effect["attempt"] for effect in simulated.effects("begin")} == {1}


@pytest.mark.medium
@under_both_commands
def test_an_events_hard_timeout_may_be_later_than_the_usual_one(simulated):
    simulated.publish("first", {"do": "swallow"}, headers={h.TIMEOUT: 0.1, h.HARD_TIMEOUT: 2})
    pooled(simulated, "--kill-after", "0")
    simulated.until(lambda: simulated.effects("begin"))
    (start,) = simulated.effects("begin")
    simulated.machine.kernel.processes[start["pid"]].wait(10)
    assert time.monotonic() - start["at"] == pytest.approx(2.2, abs=0.2)
    simulated.until(lambda: simulated.dead("first"))


@pytest.mark.medium
@under_both_commands
def test_a_long_grace_period_does_not_postpone_the_hard_limit(simulated):
    simulated.publish("hurried", {"do": "swallow"}, {"n": "next"})
    pooled(simulated, "--grace", "3600", "--kill-after", "0.2")
    simulated.until(lambda: simulated.ns() == ["next"])


@pytest.mark.medium
@pytest.mark.parametrize("timeout", [2, 10])
@under_both_commands
def test_an_event_is_not_buried_because_another_holds_the_gil(simulated, timeout):
    simulated.publish("first", {"do": "wait", "seconds": 1.5, "n": "neighbour"}, headers={h.TIMEOUT: 2})
    (stuck,) = simulated.publish("first", {"do": "in C", "n": "stuck"}, headers={h.TIMEOUT: timeout})
    in_one_process(simulated, "--kill-after", "1")
    simulated.until(lambda: simulated.dead("first") and simulated.empty("first"))
    assert simulated.reasons("first").keys() == {stuck}
    assert "killed at its hard time limit" in simulated.reasons("first")[stuck]
    assert simulated.ns("begin").count("neighbour") == 2
    assert simulated.ns() == ["neighbour"]


@pytest.mark.medium
@under_both_commands
def test_events_that_hang_without_the_gil_are_blamed_at_once(simulated):
    simulated.publish("first", {"do": "swallow", "n": 1}, {"do": "swallow", "n": 2}, headers={h.TIMEOUT: 2})
    in_one_process(simulated, "--kill-after", "1")
    simulated.until(lambda: len(simulated.dead("first")) == 2)
    assert sorted(simulated.ns("begin")) == [1, 2]


@under_worker
def test_a_kill_does_not_wait_for_the_jobs_on_a_blocked_loop(simulated):
    simulated.publish("tasks", {"do": "gate", "n": "neighbour"})
    simulated.consumer("tasks", "--kill-after", "1")
    simulated.until(lambda: simulated.ns("begin"))
    simulated.publish("tasks", {"do": "sleep", "n": "blocks"}, headers={h.TIMEOUT: 0.5})
    simulated.until(lambda: "blocks" in simulated.ns("begin"))
    blocked = simulated.effects("begin")[-1]
    simulated.open_gate()
    simulated.until(lambda: not simulated.alive(blocked["pid"]))
    assert time.monotonic() - blocked["at"] < 2.5
    simulated.until(lambda: simulated.ns() == ["neighbour"])


@pytest.mark.medium
@pytest.mark.parametrize(("neighbour", "overdue"), [("first", "tasks"), ("tasks", "first")])
@under_worker
def test_a_kill_waits_for_a_thread_beside_a_blocked_loop_and_for_a_loop_that_runs(simulated, neighbour, overdue):
    simulated.publish(neighbour, {"do": "gate", "n": "neighbour"})
    simulated.consumer("first", "tasks", "--processes", "1", "--threads", "2", "--kill-after", "1")
    simulated.until(lambda: simulated.ns("begin"))
    simulated.publish(overdue, {"do": "swallow"}, headers={h.TIMEOUT: 0.5})
    simulated.until(lambda: "once these other jobs in it have ended" in simulated.log())
    time.sleep(5)
    simulated.open_gate()
    simulated.until(lambda: not simulated.alive(simulated.effects("begin")[0]["pid"]))
    assert simulated.ns() == ["neighbour"]
    assert simulated.ns("begin").count("neighbour") == 1


LONG_JOBS = """
from celery import Celery
from postroom import job

app = Celery("shop", broker="postroom://")

@app.task
def task() -> None: ...

@job
def usual() -> None: ...

@job(timeout=None)
def endless() -> None: ...

@job(timeout=7200)
def long() -> None: ...
"""


@pytest.mark.slow
@pytest.mark.parametrize("project", [pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_a_start_logs_no_warning_about_jobs_that_might_outlast_the_brokers_limit(project: Project) -> None:
    (project.folder / "long_jobs.py").write_text(LONG_JOBS)
    project.environment["POSTROOM_CELERY"] = "long_jobs:app"
    (project.folder / "shop" / "workers.py").unlink()
    result = project.command("worker", "--app", "long_jobs", "--until-empty")
    assert result.status == 0, result
    assert " warning " not in result.err
    if "consumer_timeout" in result.err:  # RabbitMQ before 4.3
        for advice in ("if a task of celery", "endless has no time limit", "long may take"):
            assert advice in result.err
