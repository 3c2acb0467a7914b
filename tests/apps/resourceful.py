"""Lifespans, and async classes, middleware and hooks. Files in the stage's folder make a lifespan misbehave."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any

from fastapi import FastAPI

from postroom import (
    BatchWorker,
    DeadLetter,
    Event,
    Queue,
    Worker,
    around_consume,
    assign_queue,
    current_event,
    lifespan,
    on_buried,
)

from .acts import ACTS, Act, folder, note

tenant = ContextVar("tenant", default="nobody")


def on_its_loop() -> bool:
    return asyncio.get_running_loop() is web.state["loop"]


@lifespan
def plain() -> Iterator[int]:
    note("life", n="plain starts", thread=threading.current_thread().name)
    yield os.getpid()
    note("life", n="plain ends")


async def watch() -> None:
    while not (folder() / "collapse").exists():
        await asyncio.sleep(0.005)
    (folder() / "collapse").unlink()
    raise ConnectionError("the subscription is lost")


@asynccontextmanager
async def of_app(app: FastAPI) -> AsyncIterator[dict[str, Any]]:
    if (folder() / "fail").exists():
        raise ConnectionRefusedError("the cache is down")
    if (folder() / "hang").exists():
        await asyncio.Event().wait()
    note("life", n="app starts")
    async with asyncio.TaskGroup() as group:
        watching = group.create_task(watch())
        yield {"loop": asyncio.get_running_loop(), "pid": os.getpid()}
        watching.cancel()
    note("life", n="app ends")


web = lifespan(FastAPI(lifespan=of_app), timeout=0.2 if (folder() / "hang").exists() else 60)


@around_consume
async def with_tenant(queue: str, events: tuple[Event, ...]) -> AsyncIterator[None]:
    token = tenant.set(queue)
    try:
        await asyncio.sleep(3600 if events[0].headers.get("stall") else 0)
        yield
    except BaseException as error:
        note("around", n=type(error).__name__, queue=queue, on_its_loop=on_its_loop())
        raise
    finally:
        tenant.reset(token)


@on_buried
async def report(letter: DeadLetter) -> None:
    await asyncio.sleep(0)
    note("buried", n=letter.id, on_its_loop=on_its_loop())


@assign_queue(Queue("single", Act, max_attempts=1), processes=2)
class Single(Worker[Act]):
    async def start(self) -> None:
        self.started_there = on_its_loop()
        note("life", n="worker starts")

    async def consume(self, event: Act) -> None:
        ACTS[event.get("do", "ok")](event)
        is_ours = self.started_there and on_its_loop() and web.state["pid"] == plain.state == os.getpid()
        note("end", n=event["n"], is_ours=is_ours, tenant=tenant.get(), attempt=current_event().attempt)

    async def stop(self) -> None:
        note("life", n="worker stops" if on_its_loop() else "worker stops elsewhere")


def synchronous(event: Act) -> None:
    ACTS[event.get("do", "ok")](event)
    note("end", n=event["n"], is_ours=web.state["pid"] == plain.state == os.getpid(), tenant=tenant.get())


assign_queue(Queue("synchronous", Act, max_attempts=1))(synchronous)
assign_queue(Queue("hasty", Act, max_attempts=1), timeout=1, concurrency=2)(synchronous)


class Several(BatchWorker[Act]):
    running = 0

    async def consume_batch(self, events: list[Act]) -> None:
        self.running += 1
        try:
            await asyncio.sleep(3600 if any(event.get("stall") for event in events) else 0.001)
            for event in events:
                ACTS[event.get("do", "ok")](event)
            note("batch", ns=[event["n"] for event in events], running=self.running, tenant=tenant.get())
        finally:
            self.running -= 1


assign_queue(Queue("several", Act, max_attempts=1), batch_size=8, batch_seconds=0.2)(Several)
assign_queue(Queue("several_hasty", Act, max_attempts=1), batch_size=2, timeout=1)(Several)
