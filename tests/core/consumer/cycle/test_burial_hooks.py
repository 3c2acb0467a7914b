"""The hooks for dead letters run at least once, and delay no other event."""

import os
import signal
import time

import pytest

from postroom.base.wire import headers as h
from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage, kill

APP = "tests.apps.buried"
STEPS = "tests.apps.buried_steps"


@pytest.mark.slow
def test_on_buried_is_called_for_every_kind_of_burial(stage: Stage) -> None:
    """What another function raises is logged, and keeps it from nothing."""
    (failed,) = stage.publish("plain", {"do": "fail"})
    (unreadable,) = stage.publish("plain", b"[")
    (large,) = stage.publish("plain", {"text": "x" * 2000})
    (late,) = stage.publish("quick", {"do": "swallow"})
    (crashed,) = stage.publish("other", {"do": "segfault"})
    consumer = stage.consumer("--queue", "plain", "--queue", "quick", "--queue", "other", "--grace", "1", app=APP)
    stage.until(lambda: len(stage.dead("plain") + stage.dead("quick") + stage.dead("other")) == 5)
    letters = {letter["n"]: letter for letter in stage.effects("buried")}
    assert {event: letter["queue"] for event, letter in letters.items()} == {
        failed: "plain",
        unreadable: "plain",
        large: "plain",
        late: "quick",
        crashed: "other",
    }
    reasons = {**stage.reasons("plain"), **stage.reasons("quick"), **stage.reasons("other")}
    assert {event: letter["reason"] for event, letter in letters.items()} == reasons
    assert letters[failed]["payload"] == "{'do': 'fail'}"
    assert letters[unreadable]["payload"] == "b'['"
    letter_by_number = {letter["n"]: letter for letter in stage.effects("told")}
    assert "ValueError: it does not work" in letter_by_number[failed]["traceback"]
    assert (letter_by_number[failed]["attempts"], letter_by_number[crashed]["crashes"]) == (3, 2)
    assert "ValueError: this function is broken" in stage.log(consumer)
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_the_dead_letter_is_stored_after_on_buried(simulated: SimulatedStage) -> None:
    """If the consumer is killed before, another one gives the event up again."""
    (event,) = simulated.publish("plain", {"do": "fail", "hook": "gate"})
    consumer = simulated.consumer("--queue", "plain", app=APP)
    simulated.until(lambda: simulated.effects("buried"))
    assert simulated.dead("plain") == []
    executors = simulated.children(consumer.pid)
    kill(consumer.pid)
    simulated.until(lambda: not any(simulated.alive(pid) for pid in executors))
    assert simulated.effects("told") == []
    simulated.open_gate()
    simulated.consumer("--queue", "plain", app=APP)
    simulated.until(lambda: [letter.id for letter in simulated.dead("plain")] == [event])
    assert {letter["n"] for letter in simulated.effects("told")} == {event}


def test_an_in_process_consumer_calls_on_buried(simulated: SimulatedStage) -> None:
    (event,) = simulated.publish("plain", {"do": "fail"})
    consumer = simulated.consumer("--queue", "plain", "--in-process", app=APP)
    simulated.until(lambda: [letter.id for letter in simulated.dead("plain")] == [event])
    assert [letter["n"] for letter in simulated.effects("told")] == [event]
    assert "ValueError: this function is broken" in simulated.log(consumer)
    assert simulated.stop(consumer) == 0


@pytest.mark.medium
def test_on_buried_is_called_again_if_its_process_ends(simulated: SimulatedStage) -> None:
    (event,) = simulated.publish("plain", {"do": "fail", "hook": "crash once"})
    consumer = simulated.consumer("--queue", "plain", app=APP)
    simulated.until(lambda: simulated.dead("plain"))
    assert [letter["n"] for letter in simulated.effects("buried")] == [event, event]
    assert [letter["n"] for letter in simulated.effects("told")] == [event]
    assert simulated.stop(consumer) == 0


@pytest.mark.medium
def test_a_hanging_on_buried_hook_blocks_no_event(simulated: SimulatedStage) -> None:
    """Its process is killed after a while. Other events run meanwhile, and the next dead letter is not affected."""
    (hangs,) = simulated.publish("plain", {"do": "fail", "hook": "hang"})
    consumer = simulated.consumer("--queue", "plain", app=APP)
    simulated.until(lambda: simulated.effects("buried"))
    next_one, _ = simulated.publish("plain", {"do": "fail"}, {"n": 1})
    simulated.until(lambda: simulated.ns() == [1])
    assert simulated.effects("told") == []
    assert simulated.dead("plain") == []
    simulated.until(lambda: {letter.id for letter in simulated.dead("plain")} == {hangs, next_one}, TIMEOUT)
    simulated.until(lambda: [letter["n"] for letter in simulated.effects("told")] == [next_one])
    assert f"plain {hangs}: on_buried has run for 10 s, so it is killed" in simulated.log(consumer)
    assert simulated.stop(consumer) == 0


def test_an_event_that_fails_during_a_shutdown_is_buried_with_its_hook_or_stays_queued(
    simulated: SimulatedStage,
) -> None:
    """It becomes a dead letter after the function, or it is still in its queue if there was no time for that."""
    (event,) = simulated.publish("last", {})
    consumer = simulated.consumer("--queue", "last", app=APP)
    simulated.until(lambda: simulated.effects("begin"))
    os.kill(consumer.pid, signal.SIGTERM)
    simulated.until(lambda: "stopping: 1 running" in simulated.log(consumer))
    simulated.open_gate()
    assert consumer.wait(TIMEOUT) == 0
    dead = [letter.id for letter in simulated.dead("last")]
    assert (
        dead == [letter["n"] for letter in simulated.effects("told")] == [event]
        or simulated.broker.figures("last").ready == 1
    )


@pytest.mark.medium
def test_a_buried_step_reaches_its_flow_although_on_buried_is_slow(simulated: SimulatedStage) -> None:
    simulated.publish("campaigns", ["mails", 12])
    consumer = simulated.consumer("--all", app=STEPS)
    simulated.until(lambda: len(simulated.dead("mails")) == 12)
    assert simulated.stop(consumer) == 0
    simulated.consumer("--all", app=STEPS)
    time.sleep(60)
    assert simulated.ns() == [12]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("trouble", "queue", "flags"),
    [
        ("fails", "mails", []),
        ("fails", "mails", ["--in-process"]),
        ("fails", "ordered", []),
        ("hangs", "mails", []),
        ("cannot start", "mails", ["--no-fork"]),
    ],
)
def test_a_burial_that_cannot_be_recorded_is_postponed(
    simulated: SimulatedStage, trouble: str, queue: str, flags: list[str]
) -> None:
    """The queue's other events run meanwhile, and the steps do not run again, even in another consumer."""
    count, queues = 2 if queue == "ordered" else 20, ["--queue", "campaigns", "--queue", queue]
    consumer = simulated.consumer(*queues, *flags, app=STEPS)
    time.sleep(5)
    (simulated.folder / trouble).touch()
    simulated.publish("campaigns", [queue, count])
    simulated.until(lambda: len(simulated.ns("mail")) == count, 300)
    simulated.publish(queue, -1)
    simulated.until(lambda: -1 in simulated.ns("mail"))
    time.sleep(100)
    assert (simulated.dead(queue), simulated.ns()) == ([], [])
    assert "is not a dead letter yet, because its flow or its result cannot be updated" in simulated.log(consumer)
    assert simulated.stop(consumer) == 0
    (simulated.folder / trouble).unlink()
    simulated.consumer(*queues, *flags, app=STEPS)
    simulated.until(lambda: len(simulated.dead(queue)) == count and simulated.ns() == [count], 700)
    assert sorted(simulated.ns("mail")) == list(range(-1, count))
    assert all("the mail server is away" in reason for reason in simulated.reasons(queue).values())
    assert not any(h.BURYING in letter.headers for letter in simulated.dead(queue))


@pytest.mark.medium
@pytest.mark.parametrize("grace", [1, 15])
def test_a_stop_postpones_the_burials_that_are_not_recorded_yet(simulated: SimulatedStage, grace: int) -> None:
    (simulated.folder / "hangs").touch()
    simulated.publish("campaigns", ["mails", 4])
    consumer = simulated.consumer("--all", "--grace", str(grace), app=STEPS)
    simulated.until(lambda: len(simulated.ns("mail")) == 4)
    time.sleep(1)
    asked = time.monotonic()
    assert simulated.stop(consumer) == 0
    assert time.monotonic() - asked < grace + 4
    (simulated.folder / "hangs").unlink()
    simulated.consumer("--all", app=STEPS)
    simulated.until(lambda: simulated.ns() == [4], 100)
    assert sorted(simulated.ns("mail")) == [0, 1, 2, 3]


@pytest.mark.medium
def test_a_stop_stores_the_dead_letters_that_wait_for_on_buried(simulated: SimulatedStage) -> None:
    for customer in range(4):
        simulated.publish("mails", customer)
    consumer = simulated.consumer("--queue", "mails", "--grace", "1", app=STEPS)
    simulated.until(lambda: len(simulated.ns("mail")) == 4)
    assert simulated.stop(consumer) == 0
    assert len(simulated.dead("mails")) == 4


def test_a_burial_that_cannot_be_recorded_is_reported_as_a_failure(simulated: SimulatedStage) -> None:
    (simulated.folder / "fails").touch()
    simulated.publish("campaigns", ["mails", 1])
    simulated.consumer("--all", app=STEPS)
    time.sleep(60)
    (report,) = simulated.broker.reports({"mails": 1}, 5)
    assert [(failure.attempts > 3, failure.error) for failure in report.failures.latest] == [
        (True, "a burial that cannot be recorded")
    ]


@pytest.mark.medium
def test_an_event_with_a_malformed_step_header_is_buried(simulated: SimulatedStage) -> None:
    simulated.publish("mails", 1, headers={h.STEP: "nonsense"})
    simulated.consumer("--all", app=STEPS)
    time.sleep(30)
    assert len(simulated.dead("mails")) == 1
