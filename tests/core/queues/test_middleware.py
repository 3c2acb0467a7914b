"""``around_consume``: the order of several functions, and what they see of an exception."""

import asyncio
from collections.abc import Iterator

import pytest

from postroom import BatchWorker, Event, around_consume, assign_queue, queue_json_publish
from postroom.testing.room import Room


@pytest.fixture
def said() -> list[str]:
    """What the worker of the queue "failing" and the middleware have done."""
    calls: list[str] = []

    @assign_queue("failing")
    def fail(event: int) -> None:
        calls.append("worker")
        raise ValueError("the worker's own")

    return calls


def test_the_first_is_the_outermost(postroom: Room, said: list[str]) -> None:
    @around_consume
    def outer(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
        said.append("outer in")
        try:
            yield
        except ValueError:
            said.append("outer saw it")
            raise
        finally:
            said.append("outer out")

    @around_consume
    def inner(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
        said.append("inner in")
        yield
        said.append("not when it raises")

    queue_json_publish("failing", 1)
    with pytest.raises(ValueError):
        postroom.drain()
    assert said == ["outer in", "inner in", "worker", "outer saw it", "outer out"]


def test_earlier_middleware_exits_if_a_later_one_cannot_enter(postroom: Room, said: list[str]) -> None:
    @around_consume
    def outer(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
        said.append("in")
        try:
            yield
        finally:
            said.append("out")

    @around_consume
    def broken(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
        raise OSError("no")
        yield

    queue_json_publish("failing", 1)
    with pytest.raises(OSError, match="no"):
        postroom.drain()
    assert said == ["in", "out"]


@pytest.mark.parametrize("failing_queue", ["failing", "failing_async"])
def test_an_exception_that_the_middleware_catches_still_fails_the_attempt(
    postroom: Room, said: list[str], failing_queue: str
) -> None:
    @assign_queue("failing_async")
    async def fail(event: int) -> None:
        said.append("worker")
        raise ValueError("the worker's own")

    @around_consume
    def swallowing(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
        try:
            yield
        except ValueError:
            said.append("caught")

    queue_json_publish(failing_queue, 1)
    with pytest.raises(ValueError, match="the worker's own"):
        postroom.drain()
    assert said == ["worker", "caught"]


@pytest.mark.parametrize("kind", ["function", "async", "batch"])
def test_middleware_that_a_running_worker_registers_applies_from_the_next_event(postroom: Room, kind: str) -> None:
    calls = []

    def middleware(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
        calls.append("middleware")
        yield

    def consume(event: int) -> None:
        calls.append(event)
        if event == 1:
            around_consume(middleware)  # as a module does that the worker imports late
            queue_json_publish("late", 2)

    async def consume_async(event: int) -> None:
        await asyncio.to_thread(consume, event)

    class Batch(BatchWorker[int]):
        def consume_batch(self, events: list[int]) -> None:
            consume(*events)

    assign_queue("late")({"function": consume, "async": consume_async, "batch": Batch}[kind])
    queue_json_publish("late", 1)
    postroom.drain()
    assert calls == [1, "middleware", 2]
