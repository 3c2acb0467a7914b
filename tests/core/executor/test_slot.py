"""Interrupting a job harms no other job."""

import pytest

from tests.core.consumer.stage import Stage

APP = "tests.apps.sharing"


def assert_log_is_unlocked_after(stage: Stage, error: str) -> None:
    stage.until(lambda: stage.ns("lock"))
    assert stage.ns("seen") == [error]
    assert stage.ns("lock") == [True]


@pytest.mark.parametrize("queue", ["on_thread", pytest.param("on_main_thread", marks=pytest.mark.slow)])
def test_a_timeout_leaves_the_log_unlocked(stage: Stage, queue: str) -> None:
    stage.publish(queue, "rows")
    stage.consumer("--queue", queue, app=APP)
    assert_log_is_unlocked_after(stage, "TimeLimitReached")


@pytest.mark.slow
def test_a_timeout_in_an_async_flow_leaves_the_log_unlocked(stage: Stage) -> None:
    assert stage.fork("-c", f"from {APP} import in_step; in_step.enqueue()").wait() == 0
    stage.consumer("--queue", "in_step", app=APP)
    assert_log_is_unlocked_after(stage, "TimeLimitReached")


@pytest.mark.slow
@pytest.mark.parametrize("error", ["EventCancelled", "ShuttingDown"])
def test_a_cancellation_or_shutdown_leaves_the_log_unlocked(stage: Stage, error: str) -> None:
    (event,) = stage.publish("unlimited", "rows")
    consumer = stage.consumer("--queue", "unlimited", "--grace", "0.1", "--kill-after", "8", app=APP)
    stage.until(lambda: stage.effects("begin"))
    if error == "EventCancelled":
        assert stage.broker.cancel("unlimited", event, running=True)
    else:
        assert stage.stop(consumer) == 0
    assert_log_is_unlocked_after(stage, error)


@pytest.mark.slow
def test_a_timeout_spares_the_other_requests_of_a_multiplexed_connection(stage: Stage) -> None:
    stage.publish("multiplexed", "first", headers={"postroom-timeout": 1.5})
    stage.consumer("--queue", "multiplexed", app=APP)
    stage.until(lambda: stage.effects("request"))
    stage.publish("multiplexed", "second")
    stage.until(lambda: stage.ns("first") and stage.ns("second"))
    assert stage.ns("first") == ["TimeLimitReached"]
    assert stage.ns("second") == [200]
