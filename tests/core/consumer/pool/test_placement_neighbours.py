"""What a worker can do does not depend on the other queues."""

import signal

import pytest

from tests.core.consumer.stage import Stage, children

APP = "tests.apps.neighbours"
QUEUES = (
    "opens_in_start",
    "opens_in_start_for_batches",
    "signals",
    "signals_in_start",
    "connection_of_import",
    "attribute_of_thread",
    "handles_in_loop",
)


@pytest.mark.slow
def test_handlers_that_depend_on_their_thread_lose_no_attempt_beside_others(stage: Stage) -> None:
    for queue in QUEUES:
        stage.publish(queue, 1)
    consumer = stage.consumer("--all", app=APP)
    stage.until(lambda: set(stage.ns()) == set(QUEUES) and all(map(stage.empty, QUEUES)))
    assert "attempt 1 failed" not in stage.log()
    assert "cannot start" not in stage.log()
    assert "runs again, and no attempt is counted" in stage.log()
    # New code needs no second failure to know who needs the main thread.
    moves = stage.log().count("needs the main thread")
    consumer.send_signal(signal.SIGHUP)
    stage.until(lambda: "loaded the new code" in stage.log())
    for queue in QUEUES:
        stage.publish(queue, 1)
    stage.until(lambda: len(stage.ns()) == 2 * len(QUEUES) and all(map(stage.empty, QUEUES)))
    assert stage.log().count("needs the main thread") == moves <= 5
    assert stage.stop(consumer) == 0
    assert stage.effects("stop")
    assert all(effect["same"] for effect in stage.effects("stop"))


@pytest.mark.slow
@pytest.mark.parametrize("other", ["connection_of_import", "signals_in_start"])
def test_two_handlers_that_need_the_main_thread_at_once_get_an_executor_each(either: Stage, other: str) -> None:
    stage = either
    queues = "signals", other
    stage.publish("signals", 2)
    consumer = stage.consumer("--queue", "signals", "--queue", other, app=APP)
    stage.until(lambda: stage.ns("begin"))
    stage.publish(other, 1)
    stage.until(lambda: other in stage.ns())
    stage.open_gate()
    stage.until(lambda: set(stage.ns()) == set(queues) and all(map(stage.empty, queues)))
    assert "attempt 1 failed" not in stage.log()
    assert len({effect["pid"] for effect in stage.effects("end")}) == 2
    assert stage.stop(consumer) == 0


@pytest.mark.slow
def test_old_code_that_needs_the_main_thread_gets_no_executor_after_a_reload(stage: Stage) -> None:
    """The old code has no further executors then."""
    consumer = stage.consumer("--queue", "signals", "--queue", "connection_of_import", app=APP)
    stage.publish("signals", 2)
    stage.until(lambda: stage.ns("begin"))
    consumer.send_signal(signal.SIGHUP)
    stage.until(lambda: "loaded the new code" in stage.log())
    stage.open_gate()
    stage.until(lambda: stage.ns() == ["signals"] and stage.empty("signals"))
    stage.until(lambda: len(children(consumer.pid)) == 2)
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_the_text_of_an_exception_gives_no_further_attempt(stage: Stage) -> None:
    stage.publish("quotes", "signal only works in main thread of the main interpreter")
    stage.consumer("--queue", "quotes", "--queue", "signals", app=APP)
    stage.until(lambda: stage.dead("quotes"))
    assert stage.ns("begin") == ["quotes"]
