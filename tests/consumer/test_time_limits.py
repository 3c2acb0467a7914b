"""Time limits: soft, hard, and what they spare."""

import time

import pytest

from postroom.wire import headers as h
from tests.consumer.stage import Stage, alive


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


def test_the_stacks_are_logged_once_at_half_of_the_limit(stage: Stage) -> None:
    stage.publish("unhurried", {"do": "gate"})
    consumer = stage.consumer("--queue", "unhurried")
    stage.until(lambda: "acts.py" in stage.log(consumer))
    stage.open_gate()
    stage.until(lambda: stage.ns() and stage.empty("unhurried"))
    log = stage.log(consumer)
    assert log.count("the stacks of executor") == 1
    assert log.count("acts.py") >= 1


@pytest.mark.parametrize(
    ("queue", "where"),
    [("unhurried", "in gate"), ("unhurried_tasks", "in sleep")],
)
def test_consumers_report_where_a_worker_is_that_runs_for_too_long(stage: Stage, queue: str, where: str) -> None:
    stage.publish(queue, {"do": "gate" if queue == "unhurried" else "sleep"})
    stage.consumer("--queue", queue)

    def stack() -> str:
        running = [each for report in stage.broker.reports({queue: 1}, 1) for each in report.running]
        assert all(each.seconds > 2 for each in running if each.stack)
        return running[0].stack if running else ""

    stage.until(stack)
    assert where in stack()
    assert "acts.py" in stack() or "shapes.py" in stack()
    assert "executor" not in stack()


@pytest.mark.parametrize("do", ["swallow", "in C"])
def test_the_hard_limit_kills(stage: Stage, do: str) -> None:
    (late,) = stage.publish("quick", {"do": do})
    consumer = stage.consumer("--queue", "quick", "--grace", "0.3")
    stage.publish("quick", {"n": "good"})
    stage.until(lambda: stage.dead("quick") and "good" in stage.ns())
    assert stage.reasons("quick") == {late: "it killed 2 executors; the last was killed at its hard time limit"}
    assert stage.stop(consumer) == 0


def test_the_hard_limit_of_a_batch_buries_exactly_one(stage: Stage) -> None:
    ids = stage.publish("timed_batch", {"n": 0}, {"do": "swallow"}, {"n": 2})
    consumer = stage.consumer("--queue", "timed_batch", "--grace", "0.3")
    stage.until(lambda: stage.dead("timed_batch") and stage.empty("timed_batch"))
    assert stage.reasons("timed_batch") == {
        ids[1]: "it killed 2 executors; the last was killed at its hard time limit"
    }
    assert {n for done in stage.effects("batch done") for n in done["ns"]} == {0, 2}
    assert stage.stop(consumer) == 0


def test_neighbours_get_their_grace_and_are_not_counted(stage: Stage) -> None:
    (late,) = stage.publish("timed_threads", {"do": "swallow", "n": "late"})
    stage.publish("timed_threads", {"do": "wait", "seconds": 0.4, "n": "neighbour"})
    consumer = stage.consumer("--queue", "timed_threads", "--grace", "0.5")
    stage.until(lambda: "late" in stage.ns("begin"))
    # The last of them begin before the hard limit and go on after it.
    stage.publish("timed_threads", *({"do": "wait", "seconds": 0.4, "n": n} for n in range(12)))
    stage.until(lambda: stage.dead("timed_threads") and stage.empty("timed_threads"))
    assert stage.reasons("timed_threads").keys() == {late}
    assert set(range(12)) | {"neighbour"} <= set(stage.ns())
    assert stage.stop(consumer) == 0


def test_a_hard_limit_ends_the_whole_group(stage: Stage) -> None:
    stage.publish("quick", {"do": "grandchild"})
    stage.consumer("--queue", "quick", "--grace", "0.2")
    stage.until(lambda: stage.effects("grandchild"))
    child = stage.effects("grandchild")[0]["child"]
    stage.until(lambda: not alive(child))


def test_decoding_is_limited_too(stage: Stage) -> None:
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


def pooled(stage, *flags):
    return stage.consumer(
        "--queue", "first", "--queue", "hurried", "--queue", "batches", *flags, app="tests.apps.pooled"
    )


def test_an_events_timeout_replaces_that_of_its_queue(stage):
    (short,) = stage.publish("first", {"do": "loop"}, headers={h.TIMEOUT: 0.25})
    stage.publish("hurried", {"do": "wait", "seconds": 1, "n": "long"}, headers={h.TIMEOUT: 60})
    stage.publish("batches", {"n": "a"}, headers={h.TIMEOUT: 0.2})
    stage.publish("batches", {"do": "wait", "seconds": 1, "n": "b"})
    pooled(stage)
    stage.until(lambda: stage.dead("first") and {"long", "a", "b"} <= set(stage.ns()))
    assert "TimeLimitReached: over its limit of 0.25 s" in stage.reasons("first")[short]
    assert stage.dead("hurried") == stage.dead("batches") == []
    assert "another is started" not in stage.log()


@pytest.mark.parametrize("do", ["swallow", "in C"])
def test_an_events_hard_timeout_does_not_wait_for_other_events(stage, do):
    stage.publish("first", {"do": "gate", "n": "neighbour"})
    pooled(stage, "--processes", "1", "--threads", "2", "--kill-after", "3600")
    stage.until(lambda: stage.ns("begin"))
    (late,) = stage.publish("first", {"do": do}, headers={h.TIMEOUT: 0.2, h.HARD_TIMEOUT: 0.6})
    stage.until(lambda: stage.dead("first"))
    stage.open_gate()
    stage.until(lambda: stage.ns() == ["neighbour"])
    assert stage.reasons("first").keys() == {late}
    assert "killed at its hard time limit" in stage.reasons("first")[late]
    assert f"is killed because of first {late}; interrupted with it" in stage.log()
    assert {effect["attempt"] for effect in stage.effects("begin")} == {1}


def test_an_events_hard_timeout_may_be_later_than_the_usual_one(stage):
    stage.publish("first", {"do": "swallow"}, headers={h.TIMEOUT: 0.1, h.HARD_TIMEOUT: 2})
    pooled(stage, "--kill-after", "0")
    stage.until(lambda: stage.dead("first"))
    assert time.monotonic() - stage.effects("begin")[0]["at"] > 1.5


def test_a_long_grace_period_does_not_postpone_the_hard_limit(stage):
    stage.publish("hurried", {"do": "swallow"}, {"n": "next"})
    pooled(stage, "--grace", "3600", "--kill-after", "0.2")
    stage.until(lambda: stage.ns() == ["next"])
