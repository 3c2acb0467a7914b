"""Batches: when they are due, and how they fail."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from postroom import BatchWorker, Event, assign_queue, current_events, queue_json_publish_many
from postroom.base.wire import headers as h
from postroom.testing.room import Room
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage


def test_a_batch_is_due_when_full_or_old(simulated: SimulatedStage) -> None:
    simulated.publish("batch", *({"n": n} for n in range(120)))
    simulated.consumer("--queue", "batch")
    simulated.until(lambda: len(simulated.effects("batch done")) == 3 and simulated.empty("batch"))
    first, second, third = simulated.effects("batch done")
    assert [len(e["ns"]) for e in (first, second, third)] == [50, 50, 20]
    assert first["ns"] + second["ns"] + third["ns"] == list(range(120))
    published = time.monotonic()
    simulated.publish("batch", {"n": "alone"})
    simulated.until(lambda: len(simulated.effects("batch done")) == 4 and simulated.empty("batch"))
    assert simulated.effects("batch done")[-1]["at"] - published >= 0.3, "it has waited for others"


@pytest.mark.medium
def test_a_batch_fails_alone(stage: Stage) -> None:
    bad = stage.publish("batch", *({"n": n, "do": "fail" if n in (7, 8, 33) else "ok"} for n in range(50)))
    bad = [bad[7], bad[8], bad[33]]
    bad += stage.publish("batch", {"n": "bury", "do": "bury"}, b"rubbish")
    stage.publish("batch", {"n": "drop", "do": "drop"}, {"n": "snooze", "do": "snooze"})
    stage.consumer("--queue", "batch")
    stage.until(lambda: len(stage.dead("batch")) == 5 and stage.empty("batch"))
    done = [n for e in stage.effects("batch done") for n in e["ns"]]
    assert sorted(done, key=str) == sorted([*(set(range(50)) - {7, 8, 33}), "snooze"], key=str)
    assert {letter.id: h.number(letter.headers, h.ATTEMPTS) for letter in stage.dead("batch")} == dict(
        zip(bad, [3, 3, 3, 1, 0], strict=True)
    )


@pytest.mark.medium
def test_a_segfault_in_a_batch_buries_exactly_one(simulated: SimulatedStage) -> None:
    ids = simulated.publish("batch", *({"n": n, "do": "segfault" if n == 31 else "ok"} for n in range(50)))
    simulated.consumer("--queue", "batch")
    simulated.until(lambda: simulated.dead("batch") and simulated.empty("batch"))
    assert simulated.reasons("batch") == {ids[31]: "it killed 2 executors; the last was killed by signal SIGSEGV"}
    done = [n for e in simulated.effects("batch done") for n in e["ns"]]
    assert sorted(done) == sorted(set(range(50)) - {31})


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["mails", "async_mails"])
@pytest.mark.parametrize(
    ("do", "size", "bad"), [("fail", 100, 61), ("os._exit", 8, 5), ("sleep", 3, 2), ("in C", 3, 2)]
)
def test_events_that_are_done_never_run_again(
    simulated: SimulatedStage, queue: str, do: str, size: int, bad: int
) -> None:
    assert_each_is_sent_once(simulated, queue, do, size, bad)


@pytest.mark.slow
def test_events_that_are_done_survive_the_death_of_a_real_executor(stage: Stage) -> None:
    assert_each_is_sent_once(stage, "mails", "os._exit", 8, 5)


def assert_each_is_sent_once(stage: Stage, queue: str, do: str, size: int, bad: int) -> None:
    ids = stage.publish(queue, *({"n": n, "do": do if n == bad else "ok"} for n in range(size)))
    stage.consumer("--queue", queue, "--kill-after=1", app="tests.apps.mailing")
    stage.until(lambda: stage.dead(queue) and stage.empty(queue))
    assert stage.reasons(queue).keys() == {ids[bad]}
    assert sorted(stage.ns("sent")) == [n for n in range(size) if n != bad]


@pytest.mark.usefixtures("own_registry")
def test_an_error_after_all_are_done_is_logged(postroom: Room, caplog: pytest.LogCaptureFixture) -> None:
    sent = []

    @assign_queue("closes_badly")
    class ClosesBadly(BatchWorker[int]):
        def consume_batch(self, events: list[int]) -> None:
            with ThreadPoolExecutor(2) as threads:
                list(threads.map(Event.done, current_events()))
            sent.extend(events)
            raise OSError("the connection cannot be closed")

    queue_json_publish_many("closes_badly", [1, 2, 3])
    postroom.drain()
    assert sent == [1, 2, 3]
    assert "the connection cannot be closed" in caplog.text
