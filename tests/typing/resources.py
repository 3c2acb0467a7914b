"""What the types of lifespans, async classes, middleware and hooks accept, and what they refuse."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

from fastapi import FastAPI

from postroom import BatchWorker, DeadLetter, Event, Worker, around_consume, around_publish, lifespan, on_buried
from postroom.base.wire.message import Message


@lifespan
async def name() -> AsyncIterator[str]:
    yield "shop"


@lifespan
def number() -> Iterator[int]:
    yield 7


@lifespan
@asynccontextmanager
async def data() -> AsyncIterator[bytes]:
    yield b""


print(name.state.upper(), number.state + 1, data.state.decode(), lifespan(FastAPI(), timeout=5).state["client"])
wrong: int = name.state  # refused
wrong_too: str = data.state  # refused


class Single(Worker[int]):
    async def start(self) -> None: ...

    async def consume(self, event: int) -> None: ...

    async def stop(self) -> None: ...


class Several(BatchWorker[int]):
    async def consume_batch(self, events: list[int]) -> None: ...


class Plain(Worker[int]):
    def start(self) -> None:
        super().start()

    def consume(self, event: int) -> None: ...


class WrongList(BatchWorker[int]):
    async def consume_batch(self, events: list[str]) -> None: ...  # refused


@around_consume
async def surround(queue: str, events: tuple[Event, ...]) -> AsyncIterator[None]:
    yield


@on_buried
async def report(letter: DeadLetter) -> None: ...


async def stamp(queue: str, messages: list[Message]) -> AsyncIterator[None]:
    yield


around_publish(stamp)  # refused
on_buried(surround)  # refused
