"""Cancelling events that a real consumer has."""

import signal
import time

import pytest

from postroom.base.wire import headers as h
from postroom.brokers.questions import CancelMode
from postroom.errors import BrokerError
from postroom.operate.events.cancel import cancel_waiting_event
from postroom.operate.events.interventions import stop_running_event
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage
from tests.frozen import freeze


@pytest.mark.medium
@pytest.mark.parametrize(("queue", "do"), [("plain", "sleep"), ("threads", "loop"), ("tasks", "sleep")])
def test_a_running_event_is_cancelled_and_not_tried_again(stage: Stage, queue: str, do: str) -> None:
    (event,) = stage.publish(queue, {"do": do, "n": 1})
    consumer = stage.consumer("--queue", queue, "--processes", "1", "--threads", "4")
    stage.until(lambda: stage.ns("begin"))
    assert stage.broker.cancel(queue, event, running=True)
    stage.until(lambda: stage.empty(queue))
    stage.publish(queue, {"n": 2})
    stage.until(lambda: stage.ns() == [2])
    assert stage.ns("begin") == [1, 2]
    assert stage.dead(queue) == []
    assert f"{queue} {event} dropped: it was cancelled after" in stage.log(consumer)
    # In this pool only the serial queue has the main thread, which is replaced together with its process.
    assert len({effect["pid"] for effect in stage.effects("begin")}) == (2 if queue == "plain" else 1)
    assert "killed" not in stage.log(consumer)
    assert not stage.broker.cancel(queue, event, running=True)


@pytest.mark.slow
def test_a_worker_that_hangs_in_c_is_killed_after_the_grace(stage: Stage) -> None:
    (event,) = stage.publish("plain", {"do": "in C", "n": 1})
    stage.consumer("--queue", "plain", "--grace", "0.5")
    stage.until(lambda: stage.ns("begin"))
    assert stage.broker.cancel("plain", event, running=True)
    stage.until(lambda: stage.empty("plain"))
    stage.publish("plain", {"n": 2})
    stage.until(lambda: stage.ns() == [2])
    assert stage.ns("begin") == [1, 2]
    assert stage.dead("plain") == []


@pytest.mark.medium
@pytest.mark.parametrize("do", ["sleep", "in C"])
def test_a_cancelled_event_can_be_kept_as_a_dead_letter(simulated: SimulatedStage, do: str) -> None:
    (event,) = simulated.publish("plain", {"do": do, "n": 1})
    simulated.consumer("--queue", "plain", "--grace", "0.5")
    simulated.until(lambda: simulated.ns("begin"))
    assert simulated.broker.cancel_in_hand("plain", event, CancelMode.BURY)
    simulated.until(lambda: simulated.dead("plain"))
    (letter,) = simulated.dead("plain")
    assert letter.id == event
    assert "it was cancelled" in simulated.reasons("plain")[event]
    assert do == "in C" or "in act" in h.text(letter.headers, h.TRACEBACK)


@pytest.mark.slow
def test_a_consumer_that_does_not_answer_has_not_refused(stage: Stage) -> None:
    (event,) = stage.publish("plain", {"do": "gate", "n": 1})
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: stage.ns("begin"))
    freeze(consumer.pid, stage.url)
    try:
        assert stage.broker.cancel("plain", event, running=False).answer is None
    finally:
        consumer.send_signal(signal.SIGCONT)
        stage.open_gate()


@pytest.mark.medium
@pytest.mark.parametrize("command", [cancel_waiting_event, stop_running_event])
def test_an_operator_learns_that_a_consumer_does_not_answer(simulated: SimulatedStage, command) -> None:
    (event,) = simulated.publish("plain", {"do": "gate", "n": 1})
    consumer = simulated.consumer("--queue", "plain")
    simulated.until(lambda: simulated.ns("begin"))
    consumer.send_signal(signal.SIGSTOP)
    with pytest.raises(BrokerError, match="has not confirmed"):
        command(simulated.broker, "plain", event)
    assert not command(simulated.broker, "plain", "unknown")
    consumer.send_signal(signal.SIGCONT)


def test_a_silent_consumer_does_not_delay_the_answer_of_another(simulated: SimulatedStage) -> None:
    silent = simulated.consumer("--queue", "threads")
    simulated.until(lambda: "consuming" in simulated.log())
    silent.send_signal(signal.SIGSTOP)
    (event,) = simulated.publish("plain", {"do": "sleep", "n": 1})
    simulated.consumer("--queue", "plain")
    simulated.until(lambda: simulated.ns("begin"))
    asked = time.monotonic()
    assert simulated.broker.cancel("plain", event, running=True)
    assert time.monotonic() < asked + 1
    silent.send_signal(signal.SIGCONT)


@pytest.mark.medium
def test_a_way_of_cancelling_that_this_version_does_not_know_is_refused(stage: Stage) -> None:
    (event,) = stage.publish("plain", {"do": "gate", "n": 1})
    stage.consumer("--queue", "plain")
    stage.until(lambda: stage.ns("begin"))
    assert stage.broker.cancel_in_hand("plain", event, "later").answer is False
    stage.open_gate()
    stage.until(lambda: stage.ns() == [1])


def test_events_that_wait_in_a_consumer_never_start(simulated: SimulatedStage) -> None:
    """Some are already sent to its executor, because this queue's events are quick."""
    simulated.publish("plain", *({"n": number} for number in range(100)))
    simulated.consumer("--queue", "plain")
    simulated.until(lambda: len(simulated.ns()) == 100)
    simulated.publish("plain", {"n": "first", "do": "gate"})
    waiting = simulated.publish("plain", *({"n": number} for number in range(100, 110)))
    simulated.until(lambda: "first" in simulated.ns("begin") and simulated.broker.figures("plain").in_hand == 11)
    assert all(simulated.broker.cancel("plain", event, running=True) for event in waiting[1:])
    simulated.open_gate()
    simulated.until(lambda: simulated.empty("plain"))
    assert simulated.ns()[100:] == ["first", 100]


def test_a_running_batch_cannot_be_cancelled(simulated: SimulatedStage) -> None:
    (event,) = simulated.publish("batch", {"n": 1, "do": "gate"})
    simulated.consumer("--queue", "batch")
    simulated.until(lambda: simulated.effects("batch"))
    assert not simulated.broker.cancel("batch", event, running=True)
    simulated.open_gate()
    simulated.until(lambda: simulated.empty("batch"))
    assert simulated.dead("batch") == []


def test_a_cancelled_job_that_ends_after_its_hard_limit_is_not_logged_as_killed(simulated: SimulatedStage) -> None:
    # The first event gets the main thread, where a signal would interrupt its wait.
    simulated.publish("threads", {"do": "wait", "seconds": 25})
    simulated.consumer("--queue", "threads", "--kill-after", "1")
    simulated.until(lambda: simulated.ns("begin"))
    (late,) = simulated.publish("threads", {"do": "wait", "seconds": 15})
    simulated.until(lambda: len(simulated.ns("begin")) == 2)
    assert simulated.broker.cancel("threads", late, running=True)
    simulated.until(lambda: f"{late} dropped" in simulated.log())
    assert "is over its hard limit" in simulated.log()
    assert f"{late} dropped: it was cancelled after" in simulated.log()
