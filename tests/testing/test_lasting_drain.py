"""An eager test keeps its consumer between enqueues, which the tested code must not notice."""

import gc
import os
import random
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from postroom import Queue, Retry, Run, assign_queue, flow, job, lifespan, notify_flow, queue_json_publish
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker
from postroom.testing.lasting_drain import LastingDrain
from postroom.testing.room import open_room


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


def test_enqueues_share_a_consumer_that_nobody_sees(monkeypatch: pytest.MonkeyPatch) -> None:
    consumers = set()
    drain = LastingDrain.drain
    monkeypatch.setattr(LastingDrain, "drain", lambda self: (consumers.add(self), drain(self)))
    seen = []

    @job(keep_results=60)
    def note(word: str) -> None:
        seen.append(word)

    @lifespan
    def connection() -> Iterator[None]:
        seen.append("open")
        yield
        seen.append("close")

    gc.collect()
    files = len(os.listdir("/dev/fd"))  # noqa: PTH208
    for _ in range(2):
        with open_room() as room:
            room.eager = True
            for word in "abc":
                seen.clear()
                job_id = note.enqueue(word)
                assert seen == ["open", word, "close"]
                assert note.result(job_id, timeout=1) is None
                assert broker().figures(note.queue.name).consumers == 0
    assert len(consumers) == 2, "each test has one of its own"
    assert len(os.listdir("/dev/fd")) <= files  # noqa: PTH208


def test_a_handler_that_is_declared_between_enqueues_runs() -> None:
    seen: list[int] = []
    early, late = Queue("early", int), Queue("late", int)
    assign_queue(early)(lambda number: seen.append(number))
    with open_room() as room:
        room.eager = True
        queue_json_publish(late, 1)
        queue_json_publish(early, 2)
        assign_queue(late)(lambda number: seen.append(number))
        queue_json_publish(early, 3)
    assert sorted(seen) == [1, 2, 3]


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_a_test_sees_what_it_would_with_new_consumers(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[Any] = []

    def work(name: str, number: int) -> None:
        seen.append((name, number))
        if number == 0:
            raise ValueError(name)
        if number == 1 and seen.count((name, number)) % 2:
            raise Retry(after=30)
        if number == 2:
            for other in jobs:
                other.enqueue(9)

    def declare(name: str, **options: Any) -> Any:
        def run(number: int) -> None:
            work(name, number)

        return job(name, **options)(run)

    jobs = [
        declare("plain"),
        declare("kept", keep_results=60),
        declare("ordered", order_by="number"),
        declare("unique", unique_by="number"),
        declare("limited", limit=1, limit_by="number", rate="1/m"),
    ]

    @flow
    def approve(run: Run, number: int) -> None:
        seen.append(run.wait_for("answer", timeout=60))

    def story() -> list[Any]:
        dice = random.Random(seed)
        seen.clear()
        with open_room() as room:
            room.eager = True
            for step in range(80):
                chosen, number, action = dice.choice(jobs), dice.randrange(20), dice.randrange(30)
                with suppress(ValueError):
                    if action == 0:
                        room.advance(100, raises=False)
                    elif action == 1:
                        room.drain(raises=False)
                    elif action == 2:
                        notify_flow(approve, approve.enqueue(number), "answer", "yes")
                    elif action == 3:
                        broker().pause(chosen.queue.name)
                    elif action in (4, 5):
                        for each in jobs:
                            broker().resume(each.queue.name)
                    elif action == 6 and step > 60:
                        jobs[2].set_limits(key=number % 3 + 3, paused=dice.random() < 0.7)
                    elif action > 24 and chosen is not jobs[2]:
                        chosen.with_options(delay=600).enqueue(number)
                    else:
                        chosen.enqueue_many([(number,), (3,)])
                figures = broker().figures(chosen.queue.name)
                seen.append((step, figures.ready, figures.delayed, figures.in_hand, figures.dead, figures.consumers))
        return seen.copy()

    with_lasting = story()
    monkeypatch.setattr(LastingDrain, "can_resume", lambda self: False)
    assert with_lasting == story()
