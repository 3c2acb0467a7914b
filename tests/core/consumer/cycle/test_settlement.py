"""Tests how a consumer settles an event for each outcome of its worker."""

import os
import pty
import socket
import time

import pytest

from postroom.base.wire import headers as h
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage


@pytest.mark.medium
def test_successful_events_run_in_order_and_are_acknowledged(stage: Stage) -> None:
    stage.publish("plain", *({"n": n} for n in range(200)))
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: len(stage.ns()) == 200 and stage.empty("plain"))
    assert stage.ns() == list(range(200))
    assert stage.stop(consumer) == 0
    assert stage.broker.figures("plain").dead == 0


@pytest.mark.medium
def test_a_failure_is_retried_then_buried_with_all_that_is_known(stage: Stage) -> None:
    before = time.time()
    (bad,) = stage.publish("plain", {"do": "fail", "n": 1}, headers={"tenant": "ada"})
    (flaky,) = stage.publish("plain", {"do": "fail at first", "n": 2})
    stage.consumer("--queue", "plain")
    stage.until(lambda: stage.dead("plain") and 2 in stage.ns())
    (letter,) = stage.dead("plain")
    assert letter.id == bad
    assert [effect["attempt"] for effect in stage.effects("begin") if effect["n"] == 1] == [1, 2, 3]
    assert [effect["attempt"] for effect in stage.effects("begin") if effect["n"] == 2] == [1, 2]
    assert letter.headers["tenant"] == "ada"
    assert letter.headers[h.ATTEMPTS] == 3
    assert letter.headers[h.REASON] == "all 3 attempts failed, the last with ValueError: it does not work"
    assert letter.headers[h.HOST] == socket.gethostname()
    assert "in fails\n    raise ValueError" in h.text(letter.headers, h.TRACEBACK)
    assert "postroom/core/executor" not in h.text(letter.headers, h.TRACEBACK)
    first, died = h.moment(letter.headers, h.FIRST_FAILED), h.moment(letter.headers, h.DIED)
    assert first is not None
    assert died is not None
    assert before < first < died < time.time()
    assert flaky not in stage.reasons("plain")


@pytest.mark.medium
def test_undecodable_and_oversized_bodies_are_buried_at_once(stage: Stage) -> None:
    bad = stage.publish(
        "plain",
        b"no json",
        b"",
        b"[1, 2]",
        '{"n": 1}'.encode("utf-16"),
        b"\xff\xfe",
        b"[" * 900,
        b'"' + b"x" * 2000 + b'"',
    )
    stage.publish("plain", {"n": "good"})
    stage.consumer("--queue", "plain")
    stage.until(lambda: len(stage.dead("plain")) == len(bad) and "good" in stage.ns())
    reasons = stage.reasons("plain")
    assert reasons.keys() == set(bad)
    assert reasons[bad[-1]] == "it is 2002 bytes, the queue's max_bytes is 1000"
    assert all(reasons[event_id].startswith("its payload does not fit the queue: ") for event_id in bad[:-1])
    assert len(stage.ns("begin")) == 1


def test_retry_runs_the_event_again_without_counting_an_attempt(simulated: SimulatedStage) -> None:
    simulated.publish("plain", {"do": "snooze", "n": 1})
    consumer = simulated.consumer("--queue", "plain")
    simulated.until(lambda: 1 in simulated.ns() and simulated.empty("plain"))
    assert [effect["attempt"] for effect in simulated.effects("begin")] == [1, 1]
    assert simulated.reasons("plain") == {}
    assert "attempt 0 failed" not in simulated.log(consumer)
    assert "runs again in 0.05 s: not yet" in simulated.log(consumer)


def test_drop_discards_the_event_and_logs_the_reason(simulated: SimulatedStage) -> None:
    simulated.publish("plain", {"do": "drop", "n": 1})
    consumer = simulated.consumer("--queue", "plain")
    simulated.until(lambda: simulated.empty("plain"))
    assert simulated.ns("begin") == [1]
    assert simulated.reasons("plain") == {}
    assert "not wanted any more" in simulated.log(consumer)
    assert "attempt 0 failed" not in simulated.log(consumer)


def test_bury_stores_a_dead_letter_with_the_reason(simulated: SimulatedStage) -> None:
    (event_id,) = simulated.publish("plain", {"do": "bury"})
    consumer = simulated.consumer("--queue", "plain")
    simulated.until(lambda: simulated.dead("plain") and simulated.empty("plain"))
    assert simulated.reasons("plain") == {event_id: "the handler buried it: nobody can mend this"}
    assert "attempt 0 failed" not in simulated.log(consumer)


def test_current_event_describes_each_attempt(simulated: SimulatedStage) -> None:
    before = time.time()
    (event_id,) = simulated.publish("plain", {"do": "event"}, headers={"tenant": "ada", "n": 3})
    simulated.consumer("--queue", "plain")
    simulated.until(lambda: len(simulated.effects("event")) == 2)
    first, second = simulated.effects("event")
    assert (first["id"], first["queue"], first["attempt"]) == (event_id, "plain", 1)
    assert first["headers"] == second["headers"] == {"tenant": "ada", "n": 3}
    assert first["first_failed"] is None
    assert second["attempt"] == 2
    assert second["first_failed"] > before
    assert 0 <= first["age"] < second["age"]


RAISED = {
    "silent": "tests.apps.acts.Silent: (its text cannot be read: RuntimeError)",
    "unspeakable": "the handler buried it: (its text cannot be read: RuntimeError)",
    "surrogate": "ValueError: caf\\udce9",
    "huge": "[… cut …]",
    "many causes": "number 2999",
    "recurse": "RecursionError: maximum recursion depth",
    "memory": "MemoryError",
    "sys.exit": "SystemExit: 4",
}


@pytest.mark.medium
def test_whatever_is_raised_is_a_failure(stage: Stage) -> None:
    bad = stage.publish("plain", *({"do": do} for do in RAISED))
    stage.publish("plain", {"n": "good"})
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: len(stage.dead("plain")) == len(bad) and "good" in stage.ns())
    letters = {letter.id: letter.headers for letter in stage.dead("plain")}
    for event, text in zip(bad, RAISED.values(), strict=True):
        headers = letters[event]
        assert text in h.text(headers, h.REASON)
        assert len(h.text(headers, h.REASON)) < 1100
        assert len(h.text(headers, h.TRACEBACK)) <= 16_384
        assert h.number(headers, h.CRASHES) == 0
    assert "another is started" not in stage.log(consumer)


@pytest.mark.medium
def test_noise_forks_and_threads_disturb_nothing(stage: Stage) -> None:
    stage.publish("plain", *({"do": do, "n": n} for n, do in enumerate(["noise", "fork"] * 5)))
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: len(stage.ns()) == 10 and stage.empty("plain"))
    assert stage.stop(consumer) == 0
    assert stage.dead("plain") == []


def test_old_payloads_are_upgraded_and_newer_ones_wait(simulated: SimulatedStage) -> None:
    simulated.publish("guests", {"mail": "a@x"}, {"n": 1})
    simulated.publish("guests", {"email": "b@x"}, headers={h.VERSION: 2})
    (newer,) = simulated.publish("guests", {"address": {"email": "c@x"}}, headers={h.VERSION: 3})
    (broken,) = simulated.publish("guests", {"mail": 7})
    simulated.consumer("--queue", "guests", app="tests.apps.versions")
    simulated.until(lambda: len(simulated.dead("guests")) == 2 and simulated.broker.figures("guests").delayed == 1)
    assert sorted(effect["email"] for effect in simulated.effects("guest")) == ["a@x", "b@x"]
    assert newer not in simulated.reasons("guests")
    ((_, waiting),) = simulated.broker.peek_delayed("guests", 1)
    assert (waiting.id, h.ATTEMPTS in waiting.headers) == (newer, False)
    unknown = "its payload has version 3, and this worker knows version 2"
    assert h.text(waiting.headers, h.LAST_ERROR) == f"waits for newer code: {unknown}"
    assert (
        f"guests {newer} waits for newer code, which is normal during a deploy. The next try is in "
        in simulated.log()
    )
    assert broken in simulated.reasons("guests")
    assert any(
        "upgrade() from version 1 raised KeyError" in reason for reason in simulated.reasons("guests").values()
    )


def test_a_sync_handler_that_returns_a_coroutine_fails(simulated: SimulatedStage) -> None:
    simulated.publish("wrapped", {"n": 1})
    simulated.consumer("--queue", "wrapped", app="tests.apps.wrapped")
    simulated.until(lambda: simulated.dead("wrapped"))
    (reason,) = simulated.reasons("wrapped").values()
    assert "TypeError: the job returned a coroutine" in reason


@pytest.mark.medium
def test_events_that_a_handler_publishes_are_run(stage: Stage) -> None:
    stage.publish("sends", {"n": 1})
    stage.publish("tasks", {"do": "publish"})
    stage.consumer("--queue", "sends", "--queue", "tasks", "--queue", "plain")
    stage.until(lambda: len(stage.ns()) == 3)
    assert sorted(map(str, stage.ns())) == ["1", "None", "from a task"]
    stage.until(lambda: stage.empty("plain"))


@pytest.mark.medium
def test_a_terminal_gets_a_line_for_each_event(stage: Stage) -> None:
    """Also for one that was done behind a longer one, and acknowledged before it was reported."""
    ids = stage.publish("plain", *({"n": n} for n in range(300)), {"do": "gate", "n": "gate"})
    controller, terminal = pty.openpty()
    stage.consumer("--queue", "plain", terminal=terminal)
    os.close(terminal)
    stage.until(lambda: "gate" in stage.ns("begin") and stage.broker.figures("plain").in_hand == 1)
    stage.open_gate()
    stage.until(lambda: stage.empty("plain"))
    text = b""
    while text.count(b"\n") < 301:
        text += os.read(controller, 4096)
    assert [line.split()[:3] for line in text.decode().splitlines()] == [
        ["plain", event_id, "succeeded"] for event_id in ids
    ]
    os.close(controller)
