"""The pytest fixture, in a project without Django."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from postroom import (
    BatchWorker,
    Bury,
    DeadLetter,
    Drop,
    Queue,
    Retry,
    Worker,
    aqueue_json_publish,
    assign_queue,
    current_event,
    on_buried,
    queue_json_publish,
    queue_json_publish_many,
)
from postroom.base.wire.message import Message
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker, settings
from postroom.errors import PostroomError, UnknownQueue
from postroom.live import send_event
from postroom.testing.drain import NotConsumed
from postroom.testing.drained import Drained
from postroom.testing.room import Room, open_room


@dataclass(frozen=True)
class Parcel:
    to: str
    weight: int = 1


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


def worker_that(*outcomes: Exception | None, **queue_options: Any) -> tuple[Queue[Parcel], list[Parcel]]:
    """A queue whose worker raises these in turn (None: it succeeds), and then succeeds; and what it got."""
    parcels = Queue("parcels", Parcel, **queue_options)
    received: list[Parcel] = []
    left = list(outcomes)

    @assign_queue(parcels)
    def carry(parcel: Parcel) -> None:
        received.append(parcel)
        outcome = left.pop(0) if left else None
        if outcome is not None:
            raise outcome

    return parcels, received


def test_published_lists_events_and_drain_runs_them(postroom: Room) -> None:
    parcels, received = worker_that()
    queue_json_publish(parcels, Parcel("ada"))
    queue_json_publish("parcels", {"to": "bob", "weight": 2})
    assert postroom.published(parcels) == postroom.published("parcels") == [Parcel("ada"), Parcel("bob", 2)]
    assert received == []
    assert postroom.drain() == Drained(done=2)
    assert received == [Parcel("ada"), Parcel("bob", 2)]
    assert len(postroom.published(parcels)) == 2
    assert postroom.drain() == Drained()
    queue_json_publish(Queue("unassigned"), "nobody comes")
    assert postroom.drain() == Drained(left=1)


def test_each_test_begins_empty(postroom: Room) -> None:
    parcels, _ = worker_that()
    assert postroom.published(parcels) == []
    assert broker().figures("parcels").ready == 0
    assert settings().broker.startswith("memory:")


def test_an_unknown_name_is_reported(postroom: Room) -> None:
    worker_that()
    with pytest.raises(UnknownQueue, match="did you mean 'parcels'"):
        postroom.published("parsels")


def test_a_workers_error_is_the_tests(postroom: Room) -> None:
    error = ZeroDivisionError("heavy")
    parcels, received = worker_that(error)
    queue_json_publish(parcels, Parcel("ada"))
    with pytest.raises(ZeroDivisionError) as caught:
        postroom.drain()
    assert caught.value is error
    assert caught.traceback[-1].name == "carry"
    # It was put off as in production, and succeeds the second time.
    assert postroom.drain() == Drained(done=1)
    assert received == [Parcel("ada")] * 2


def test_retries_run_at_once_until_it_is_buried(postroom: Room) -> None:
    parcels, received = worker_that(*[ValueError(str(n)) for n in range(9)], max_attempts=4, backoff=3600)
    queue_json_publish(parcels, Parcel("ada"))
    assert postroom.drain(raises=False) == Drained(failed=4, buried=1)
    assert len(received) == 4
    assert broker().figures("parcels").dead == 1


@pytest.mark.parametrize(
    ("signal", "drained"),
    [
        (Bury("no such town"), Drained(buried=1)),
        (Drop("out of date"), Drained(dropped=1)),
        (Retry(after=86_400), Drained(done=1, retried=1)),
    ],
)
def test_a_workers_own_decision_is_not_an_error(postroom: Room, signal: Exception, drained: Drained) -> None:
    parcels, _ = worker_that(signal)
    queue_json_publish(parcels, Parcel("ada"))
    assert postroom.drain() == drained


def test_events_expire_by_the_clock_of_the_test(postroom: Room) -> None:
    parcels, received = worker_that()
    queue_json_publish(parcels, Parcel("late"), delay=60, expires=30)
    queue_json_publish(parcels, Parcel("in time"), delay=60, expires=90)
    assert postroom.drain() == Drained(done=1, dropped=1)
    # The drain has set its clock forward. That does not make later events older.
    queue_json_publish(parcels, Parcel("new"), expires=30)
    assert postroom.drain() == Drained(done=1)
    assert received == [Parcel("in time"), Parcel("new")]


def test_delayed_events_are_due_at_once_and_in_order(postroom: Room) -> None:
    parcels, received = worker_that()
    queue_json_publish(parcels, Parcel("last"), delay=30 * 86_400)
    queue_json_publish(parcels, Parcel("second"), delay=60)
    queue_json_publish(parcels, Parcel("first"))
    assert postroom.drain() == Drained(done=3)
    assert [parcel.to for parcel in received] == ["first", "second", "last"]


def test_workers_publish_to_one_another(postroom: Room) -> None:
    parcels, received = worker_that()

    @assign_queue("orders")
    def order(to: str) -> None:
        queue_json_publish(parcels, Parcel(to))

    queue_json_publish("orders", "ada")
    assert postroom.drain() == Drained(done=2)
    assert postroom.published(parcels) == received == [Parcel("ada")]


def test_no_end_is_an_error(postroom: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postroom.testing.drain.MAX_RUNS", 50)

    @assign_queue("echo")
    def echo(text: str) -> None:
        queue_json_publish("echo", text)

    queue_json_publish("echo", "hello")
    with pytest.raises(PostroomError, match=r"not empty after 50 runs.*done=50"):
        postroom.drain()


def test_a_body_that_is_not_a_payload_is_buried_and_raised(postroom: Room) -> None:
    worker_that()
    for number in range(2):
        broker().publish("parcels", [Message(f"m{number}", b'{"weight": 1}', {}, 0.0)], 0, 5)
    with pytest.raises(NotConsumed, match=r"parcels m0: .*missing required field `to`"):
        postroom.drain()
    assert postroom.drain(raises=False) == Drained(failed=1, buried=1)


def test_a_dead_letter_is_reported(postroom: Room) -> None:
    calls = []

    @on_buried
    def note(letter: DeadLetter) -> None:
        calls.append((letter.queue, letter.payload, letter.reason))
        if letter.payload == "broken":
            raise ValueError("this function is broken")

    @assign_queue("letters")
    def carry(text: str) -> None:
        raise Bury("nobody lives there")

    queue_json_publish("letters", "hello")
    assert postroom.drain() == Drained(buried=1)
    assert calls == [("letters", "hello", "the handler buried it: nobody lives there")]
    queue_json_publish("letters", "broken")
    with pytest.raises(ValueError, match="this function is broken"):
        postroom.drain()


def test_drain_runs_and_retries_async_handlers(postroom: Room) -> None:
    received = []

    @assign_queue("letters", concurrency=4)
    async def carry(parcel: Parcel) -> None:
        await asyncio.sleep(0)
        received.append((parcel, current_event().attempt))
        if len(received) == 1:
            raise LookupError("no such house")

    queue_json_publish("letters", {"to": "ada"})
    with pytest.raises(LookupError):
        postroom.drain()
    assert postroom.drain() == Drained(done=1)
    assert received == [(Parcel("ada"), 1), (Parcel("ada"), 2)]


def test_an_async_test_must_use_adrain(postroom: Room) -> None:
    parcels, received = worker_that()

    async def test() -> Drained:
        await aqueue_json_publish(parcels, Parcel("ada"))
        with pytest.raises(PostroomError, match=r"await adrain\(\)"):
            postroom.drain()
        return await postroom.adrain()

    assert asyncio.run(test()) == Drained(done=1)
    assert received == [Parcel("ada")]


def test_a_batch_is_one_consume_and_its_bad_event_stands_alone(postroom: Room) -> None:
    parcels = Queue("parcels", Parcel, max_attempts=2)
    batches = []

    @assign_queue(parcels, batch_size=4)
    class Van(BatchWorker[Parcel]):
        def consume_batch(self, events: list[Parcel]) -> None:
            batches.append([parcel.to for parcel in events])
            if any(parcel.weight > 100 for parcel in events):
                raise OverflowError("too heavy")

    queue_json_publish_many(parcels, [Parcel(to, 1000 if to == "c" else 1) for to in "abcde"])
    with pytest.raises(OverflowError, match="too heavy"):
        postroom.drain()
    assert batches == [list("abcd"), ["a", "b"], ["c", "d"], ["c"], ["d"]]
    assert postroom.drain(raises=False) == Drained(done=1, failed=1, buried=1)


def test_a_worker_is_started_and_stopped(postroom: Room) -> None:
    life = []

    @assign_queue("parcels")
    class Carrier(Worker[Parcel]):
        def start(self) -> None:
            life.append("start")

        def stop(self) -> None:
            life.append("stop")

        def consume(self, event: Parcel) -> None:
            life.append(event.to)

    queue_json_publish_many("parcels", [{"to": "ada"}, {"to": "bob"}])
    postroom.drain()
    assert life == ["start", "ada", "bob", "stop"]


def test_an_interrupt_is_never_counted(postroom: Room) -> None:
    def interrupt(parcel: Parcel) -> None:
        raise KeyboardInterrupt

    assign_queue("parcels")(interrupt)
    queue_json_publish("parcels", {"to": "ada"})
    with pytest.raises(KeyboardInterrupt):
        postroom.drain(raises=False)


@pytest.mark.medium
def test_the_plugin_loads_nothing_until_it_is_used() -> None:
    code = (
        "import sys, postroom.testing.plugin\n"
        "loaded = {'postroom.testing.room', 'postroom.core.consumer.inline', 'asyncio', 'django'}\n"
        "loaded &= set(sys.modules)\n"
        "sys.exit(repr(loaded) if loaded else 0)"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_a_drain_keeps_the_order_of_a_key(postroom: Room) -> None:
    parcels, received = worker_that(ValueError("not at first"), None, Retry(after=30.0), order_by="to")
    queue_json_publish_many(parcels, [Parcel("ada", 1), Parcel("ada", 2), Parcel("bob", 3)])
    postroom.drain(raises=False)
    assert [parcel.weight for parcel in received] == [1, 3, 1, 1, 2]


def test_what_is_retried_in_its_place_is_still_there_for_the_next_drain(postroom: Room) -> None:
    parcels, received = worker_that(ValueError("once"), order_by="to", max_attempts=2)
    queue_json_publish_many(parcels, [Parcel("ada", 1), Parcel("ada", 2)])
    with pytest.raises(ValueError, match="once"):
        postroom.drain()
    assert postroom.drain() == Drained(done=2)
    assert [parcel.weight for parcel in received] == [1, 1, 2]


def test_attempts_in_its_place_count_over_several_drains(postroom: Room) -> None:
    parcels, received = worker_that(*[ValueError("always")] * 5, order_by="to", max_attempts=2)
    queue_json_publish(parcels, Parcel("ada"))
    for _ in range(2):
        with pytest.raises(ValueError, match="always"):
            postroom.drain()
    assert postroom.drain() == Drained()
    assert len(received) == 2
    assert broker().figures("parcels").dead == 1


def test_the_clock_may_be_moved_as_often_as_it_takes(postroom: Room) -> None:
    parcels, _ = worker_that(*[Retry(after=86_400) for _ in range(100)])
    queue_json_publish(parcels, Parcel("ada"))
    assert postroom.drain() == Drained(done=1, retried=100)


def test_drain_survives_an_async_handler_that_cancels_all_tasks(postroom: Room) -> None:
    cancels = Queue("cancels", int)

    @assign_queue(cancels)
    async def cancel(number: int) -> None:
        if current_event().attempt == 1:
            for task in asyncio.all_tasks():
                task.cancel()
            await asyncio.sleep(0)

    queue_json_publish_many(cancels, [1, 2, 3])
    assert postroom.drain(raises=False) == Drained(done=3, failed=3)


def test_an_event_that_has_expired_does_not_run(postroom: Room) -> None:
    parcels, received = worker_that()
    queue_json_publish(parcels, Parcel("ada"), expires=0)
    queue_json_publish(parcels, Parcel("grace"), expires=60)
    drained = postroom.drain()
    assert (received, drained.done, drained.dropped) == ([Parcel("grace")], 1, 1)


def test_a_test_sees_no_live_event_of_the_one_before() -> None:
    def newest() -> bytes:
        return broker().newest("live.stream").message.body

    with open_room():
        before = newest()
        send_event({"type": "edited"}, to="all")
        assert newest() != before
    with open_room():
        assert newest() == before
