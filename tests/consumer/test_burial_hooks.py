"""Functions for events that are given up: they run at least once, and hold up nothing."""

import os
import signal

from testbed.waiting import PATIENCE
from tests.consumer.stage import Stage, alive, children, kill

APP = "tests.apps.buried"


def test_it_is_called_for_every_reason(stage: Stage) -> None:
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
    told = {letter["n"]: letter for letter in stage.effects("told")}
    assert "ValueError: it does not work" in told[failed]["traceback"]
    assert (told[failed]["attempts"], told[crashed]["crashes"]) == (3, 2)
    assert "ValueError: this function is broken" in stage.log(consumer)
    assert stage.stop(consumer) == 0


def test_the_dead_letter_is_stored_afterwards(stage: Stage) -> None:
    """If the consumer is killed before, another one gives the event up again."""
    (event,) = stage.publish("plain", {"do": "fail", "hook": "gate"})
    consumer = stage.consumer("--queue", "plain", app=APP)
    stage.until(lambda: stage.effects("buried"))
    assert stage.dead("plain") == []
    executors = children(consumer.pid)
    kill(consumer.pid)
    stage.until(lambda: not any(alive(pid) for pid in executors))
    assert stage.effects("told") == []
    stage.open_gate()
    stage.consumer("--queue", "plain", app=APP)
    stage.until(lambda: [letter.id for letter in stage.dead("plain")] == [event])
    assert {letter["n"] for letter in stage.effects("told")} == {event}


def test_in_process(stage: Stage) -> None:
    (event,) = stage.publish("plain", {"do": "fail"})
    consumer = stage.consumer("--queue", "plain", "--in-process", app=APP)
    stage.until(lambda: [letter.id for letter in stage.dead("plain")] == [event])
    assert [letter["n"] for letter in stage.effects("told")] == [event]
    assert "ValueError: this function is broken" in stage.log(consumer)
    assert stage.stop(consumer) == 0


def test_it_is_called_again_if_its_process_ends(stage: Stage) -> None:
    (event,) = stage.publish("plain", {"do": "fail", "hook": "crash once"})
    consumer = stage.consumer("--queue", "plain", app=APP)
    stage.until(lambda: stage.dead("plain"))
    assert [letter["n"] for letter in stage.effects("buried")] == [event, event]
    assert [letter["n"] for letter in stage.effects("told")] == [event]
    assert stage.stop(consumer) == 0


def test_one_that_hangs_holds_up_nothing(stage: Stage) -> None:
    """Its process is killed after a while. Other events run meanwhile, and the next dead letter is not affected."""
    (hangs,) = stage.publish("plain", {"do": "fail", "hook": "hang"})
    command = ["process_queue", "--queue", "plain", "--app", APP]
    impatient = "from postroom.consumer import burial_hooks; burial_hooks.HOOK_TIMEOUT = 3.0"
    consumer = stage.start("-c", f"{impatient}; from postroom.cli.main import main; main({command})")
    stage.until(lambda: stage.effects("buried"))
    next_one, _ = stage.publish("plain", {"do": "fail"}, {"n": 1})
    stage.until(lambda: stage.ns() == [1])
    assert stage.effects("told") == []
    assert stage.dead("plain") == []
    stage.until(lambda: {letter.id for letter in stage.dead("plain")} == {hangs, next_one}, PATIENCE)
    stage.until(lambda: [letter["n"] for letter in stage.effects("told")] == [next_one])
    assert f"plain {hangs}: on_buried has run for 3 s, so it is killed" in stage.log(consumer)
    assert stage.stop(consumer) == 0


def test_an_event_that_is_given_up_while_its_consumer_stops(stage: Stage) -> None:
    """It becomes a dead letter after the function, or it is still in its queue if there was no time for that."""
    (event,) = stage.publish("last", {})
    consumer = stage.consumer("--queue", "last", app=APP)
    stage.until(lambda: stage.effects("begin"))
    os.kill(consumer.pid, signal.SIGTERM)
    stage.until(lambda: "stopping: 1 in hand" in stage.log(consumer))
    stage.open_gate()
    assert consumer.wait(PATIENCE) == 0
    dead = [letter.id for letter in stage.dead("last")]
    assert (
        dead == [letter["n"] for letter in stage.effects("told")] == [event]
        or stage.broker.figures("last").ready == 1
    )
