"""How a consumer and its executors end."""

import shutil
import signal
import time

import pytest

from postroom.core.executor.protocol import PROTOCOL
from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import SimulatedStage, under_both_commands
from tests.core.consumer.stage import ROOT, Stage, alive, children

GRACE = 8.0
"""Seconds that who is told nothing else gives."""


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["plain", "threads", "tasks"])
def test_a_stop_finishes_what_is_in_hand_and_gives_back_the_rest(stage: Stage, queue: str) -> None:
    # After quick events, the worker prefetches more than it can start.
    stage.publish(queue, *[{"n": "quick"}] * 20)
    consumer = stage.consumer("--queue", queue)
    stage.until(lambda: stage.empty(queue))
    stage.publish(queue, *[{"do": "gate", "n": "slow"}] * 30)
    most = 1 if queue == "plain" else 4
    stage.until(lambda: stage.ns("begin").count("slow") == most and stage.broker.figures(queue).in_hand > most)
    stage.begin_stopping(consumer)
    stage.until(lambda: stage.broker.figures(queue).ready == 30 - most)
    assert consumer.poll() is None
    stage.open_gate()
    assert consumer.wait(TIMEOUT) == 0
    assert stage.log().endswith("info stopped\n")
    assert stage.ns().count("slow") == most
    assert stage.broker.figures(queue).ready == 30 - most
    assert stage.broker.figures(queue).in_hand == 0


@pytest.mark.medium
@pytest.mark.parametrize(
    "ask",
    [
        (signal.SIGTERM, signal.SIGTERM),
        (signal.SIGQUIT,),
        (signal.SIGINT, signal.SIGINT),
    ],
)
def test_a_second_signal_or_sigquit_skips_the_grace_period(stage: Stage, ask: tuple[signal.Signals, ...]) -> None:
    stage.publish("other", {"do": "swallow", "n": 1})
    consumer = stage.consumer("--queue", "other")
    stage.until(lambda: stage.ns("begin"))
    began = time.monotonic()
    for number in ask:
        consumer.send_signal(number)
        time.sleep(0.05)
    assert consumer.wait(TIMEOUT) == 0
    assert time.monotonic() - began < GRACE
    figures = stage.broker.figures("other")
    assert (figures.ready, figures.in_hand, figures.delayed, figures.dead) == (1, 0, 0, 0)


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["threads", "tasks"])
@under_both_commands
def test_a_shutdown_finishes_the_running_jobs_and_starts_no_other(simulated: SimulatedStage, queue: str) -> None:
    simulated.publish(queue, *({"do": "gate", "n": n} for n in range(100)))
    consumer = simulated.consumer("--queue", queue)
    simulated.until(lambda: len(simulated.ns("begin")) >= 4)
    simulated.begin_stopping(consumer)
    simulated.until(lambda: simulated.broker.figures(queue).in_hand == len(simulated.ns("begin")))
    running = simulated.ns("begin")
    simulated.open_gate()
    assert consumer.wait(TIMEOUT) == 0
    assert sorted(simulated.ns("end")) == sorted(simulated.ns("begin")) == sorted(running)
    assert simulated.broker.figures(queue).ready == 100 - len(running)


@pytest.mark.medium
@under_both_commands
def test_an_event_that_outlasts_the_grace_period_returns_to_its_queue(simulated: SimulatedStage) -> None:
    (event_id,) = simulated.publish("plain", {"do": "swallow", "n": 1})
    consumer = simulated.consumer("--queue", "plain", "--grace", "0.5")
    simulated.until(lambda: simulated.ns("begin"))
    began = time.monotonic()
    assert simulated.stop(consumer) == 0
    assert 0.5 <= time.monotonic() - began < 0.7
    assert "info stopping: 1 running job has up to 0.5 s to finish\n" in simulated.log()
    last_line = f"warning stopped. These jobs had not finished, and are back in the queue: plain {event_id}\n"
    assert simulated.log().endswith(last_line)
    (returned_event,) = simulated.broker.peek("plain", 10)
    assert returned_event.id == event_id
    assert returned_event.headers == {}


@pytest.mark.medium
def test_a_shutdown_does_not_wait_for_a_starting_executor(stage: Stage) -> None:
    consumer = stage.consumer("--all", app="tests.apps.slow_start")
    stage.until(lambda: children(consumer.pid))
    assert stage.stop(consumer) == 0
    # And while another is started, when one has been ready.
    consumer = stage.consumer("--all", app="tests.apps.slow_start")
    stage.until(lambda: stage.broker.figures("slow_start").consumers == 1)
    (executor,) = children(consumer.pid)
    stage.publish("slow_start", {"do": "segfault"})
    stage.until(lambda: children(consumer.pid)[:1] not in ([], [executor]))
    began = time.monotonic()
    assert stage.stop(consumer) == 0
    assert time.monotonic() - began < GRACE
    assert "cannot start" not in stage.log()


@pytest.mark.medium
def test_executors_end_with_their_consumer(stage: Stage) -> None:
    stage.publish("two", {"do": "in C"}, {"do": "swallow"})
    consumer = stage.consumer("--queue", "two")
    stage.until(lambda: len(stage.ns("begin")) == 2)
    executors = children(consumer.pid)
    assert len(executors) == 2
    consumer.kill()
    consumer.wait()
    stage.until(lambda: not any(map(alive, executors)))
    # Their events are back within a second or two, and none is counted.
    stage.until(lambda: stage.broker.figures("two").ready == 2)


@pytest.mark.slow
@pytest.mark.parametrize("why", ["crash", "reload"])
def test_a_consumer_ends_if_it_needs_an_executor_after_an_update_of_postroom(stage: Stage, why: str) -> None:
    source = stage.folder / "src"
    shutil.copytree(ROOT / "src", source)
    words = ("process_queue", "--app", "tests.apps.shapes", "--queue", "two", "--no-fork")
    consumer = stage.start("-m", "postroom", *words, PYTHONPATH=f"{source}:{ROOT}")
    stage.publish("two", {"do": "gate", "n": 0})
    stage.until(lambda: stage.ns("begin"))
    protocol = source / "postroom/core/executor/protocol.py"
    protocol.write_text(protocol.read_text("utf-8").replace(f"PROTOCOL = {PROTOCOL}", "PROTOCOL = 1000"), "utf-8")
    if why == "crash":
        stage.publish("two", {"do": "os._exit", "n": 1})
    else:
        consumer.send_signal(signal.SIGHUP)
    stage.until(lambda: "stopping: 1 running" in stage.log())
    stage.open_gate()
    assert consumer.wait(TIMEOUT) == 1
    assert stage.ns() == [0]
    assert stage.log().count("Postroom itself has been updated") == 1
    assert "the old code keeps running" not in stage.log()
    assert stage.broker.figures("two").ready == (why == "crash")


@pytest.mark.slow
def test_a_thread_that_never_ends_does_not_keep_an_executor(stage: Stage) -> None:
    consumer = stage.consumer("--queue", "clings", "--grace", "0.5", app="tests.apps.clings")
    stage.until(lambda: stage.broker.figures("clings").consumers == 1)
    for executors in (2, 3):  # it is replaced after three events, and again: the old ones are gone
        while len({e["pid"] for e in stage.effects("end")}) < executors:
            done = len(stage.ns())
            stage.publish("clings", {"n": done})
            stage.until(lambda: len(stage.ns()) > done)  # noqa: B023
    stage.until(lambda: len(children(consumer.pid)) == 1)
    assert stage.stop(consumer) == 0
