"""A job that is blocked in a socket or waits for a child is interrupted on any thread, and its children end."""

import sys

import pytest

from tests.core.consumer.stage import Stage, alive

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a thread waits for")

APP = "tests.apps.blocked"
THREADS = ("--processes", "1", "--threads", "30")  # In this pool, concurrent jobs never get the main thread.
# The keys of the application's tables. To import it here would declare its queues for all other tests.
SOCKETS = [
    *("recv", "recv-timeout", "send", "send-timeout", "connect", "connect-timeout"),
    *("tls-handshake", "tls-recv", "tls-send", "http.client", "requests", "httpx", "smtplib"),
]
CHILDREN = [
    "run",
    "run-timeout",
    "run-session",
    "communicate",
    "system",
    "read",
    "write",
    "multiprocessing",
    "beside",
]
WITH_CHILDREN = [*CHILDREN, "stubborn-run", "stubborn-system"]


def family(stage: Stage, how: str) -> list[int]:
    file = stage.folder / f"pids-{how}"
    return [int(pid) for pid in file.read_text().split()] if file.exists() else []


def assert_interrupted(stage: Stage, ways: list[str], error: str) -> None:
    stage.until(lambda: set(stage.ns("seen")) == set(ways))
    assert {effect["n"]: effect["error"] for effect in stage.effects("seen")} == dict.fromkeys(ways, error)
    assert set(stage.ns("cleaned")) == set(ways)
    for how in set(ways) - set(SOCKETS):
        assert len(family(stage, how)) == 2
        stage.until(lambda: not any(map(alive, family(stage, how))))  # noqa: B023


@pytest.mark.slow
def test_a_shutdown_interrupts_blocked_jobs(stage: Stage) -> None:
    ways = ["http.client", "send", "run"]
    stage.publish("blocked", *ways)
    consumer = stage.consumer("--queue", "blocked", "--grace", "0.3", *THREADS, app=APP)
    stage.until(lambda: len(stage.ns("begin")) == len(ways) and family(stage, "run"))
    assert stage.stop(consumer) == 0
    assert_interrupted(stage, ways, "ShuttingDown")


@pytest.mark.slow
def test_a_shutdown_interrupts_os_system_on_the_main_thread(stage: Stage) -> None:
    stage.publish("blocked_alone", "stubborn-system", headers={"postroom-timeout": 600.0})
    consumer = stage.consumer("--queue", "blocked_alone", "--grace", "0.1", app=APP)
    stage.until(lambda: family(stage, "stubborn-system"))
    assert stage.stop(consumer) == 0
    assert_interrupted(stage, ["stubborn-system"], "ShuttingDown")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("queue", "ways"),
    [("blocked_briefly", list(SOCKETS)), ("blocked_briefly", WITH_CHILDREN), ("blocked_alone", WITH_CHILDREN)],
    ids=["sockets", "children", "children of the main thread"],
)
def test_a_timeout_interrupts_blocked_jobs(stage: Stage, queue: str, ways: list[str]) -> None:
    stage.publish(queue, *ways)
    consumer = stage.consumer("--queue", queue, *THREADS, app=APP)
    assert_interrupted(stage, ways, "TimeLimitReached")
    # An interrupted main thread is replaced together with its process.
    if queue != "blocked_alone":
        assert len({effect["pid"] for effect in stage.effects("seen")}) == 1
    assert "is killed" not in stage.log()
    assert "hard time limit" not in stage.log()
    assert stage.stop(consumer) == 0


@pytest.mark.slow
def test_a_cancellation_interrupts_only_its_own_job(stage: Stage) -> None:
    cancelled, *_ = stage.publish("blocked", "run", "system", "recv")
    consumer = stage.consumer("--queue", "blocked", "--grace", "0", *THREADS, app=APP)
    stage.until(lambda: len(stage.ns("begin")) == 3 and family(stage, "run") and family(stage, "system"))
    assert stage.fork("-m", "postroom", "stop", "blocked", cancelled, "--app", APP).wait() == 0
    assert_interrupted(stage, ["run"], "EventCancelled")
    assert all(map(alive, family(stage, "system")))
    assert stage.stop(consumer) == 0


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--queue", "forgetful", *THREADS)], ids=["main thread", "thread"])
def test_what_the_interrupted_call_does_not_use_is_left_alone(stage: Stage, flags: tuple[str, ...]) -> None:
    consumer = stage.consumer("--queue", "careful", *flags, app=APP)
    for step, effect in (("leave", "left"), ("clean", "cleaned"), ("resume", "resumed")):
        stage.publish("careful", step)
        stage.until(lambda: stage.effects(effect))  # noqa: B023
    for effect in ("cleaned", "resumed"):
        assert (stage.effects(effect)[0]["answer"], stage.effects(effect)[0]["status"]) == ("answer", 0)
    assert alive(stage.effects("left")[0]["pid_of_child"])
    stage.stop(consumer)


@pytest.mark.slow
def test_a_timeout_interrupts_a_blocked_step_of_an_async_flow(stage: Stage) -> None:
    code = f"from {APP} import blocked_flow as flow; flow.enqueue('recv'); flow.enqueue('system')"
    assert stage.fork("-c", code).wait() == 0, stage.log()
    consumer = stage.consumer("--queue", "blocked_flow", app=APP)
    assert_interrupted(stage, ["recv", "system"], "TimeLimitReached")
    assert stage.stop(consumer) == 0


@pytest.mark.slow
def test_a_job_that_misses_the_exception_does_not_succeed_with_the_empty_answer(stage: Stage) -> None:
    stage.publish("forgetful", "first", "second")
    stage.consumer("--queue", "forgetful", *THREADS, app=APP)
    stage.until(lambda: stage.empty("forgetful"))
    assert ["TimeLimitReached" in reason for reason in stage.reasons("forgetful").values()] == [True, True]


@pytest.mark.slow
def test_a_step_that_misses_the_exception_does_not_checkpoint_the_empty_answer(stage: Stage) -> None:
    code = f"from {APP} import forgetful_flow as flow; flow.enqueue('step'); flow.enqueue('each')"
    assert stage.fork("-c", code).wait() == 0, stage.log()
    stage.consumer("--queue", "forgetful_flow", app=APP)
    stage.until(lambda: len(stage.ns("ended")) == 2)
    assert stage.ns("ended") == ["TimeLimitReached"] * 2
    assert not stage.dead("forgetful_flow.steps")


@pytest.mark.slow
def test_the_log_says_if_the_system_hides_what_a_blocked_job_waits_for(stage: Stage) -> None:
    stage.publish("forgetful", "first")
    stage.consumer("--queue", "forgetful", "--kill-after", "2", *THREADS, app="tests.apps.blocked_in_sandbox")
    stage.until(lambda: "a call that Postroom cannot interrupt on this system" in stage.log())
