"""Async classes, middleware and lifespans in Django's tests share one loop, and the test's transaction."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from importlib import import_module
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from postroom import BatchWorker, around_consume, assign_queue, lifespan, queue_json_publish
from postroom.core.runtime import runtime
from postroom.testing.application import load_handlers
from postroom.testing.room import open_room

Guest = import_module("guests.models").Guest


@pytest.fixture
def own_declarations() -> Iterator[None]:
    load_handlers()
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


@pytest.mark.slow
@pytest.mark.parametrize("awaited", [False, True])
def test_async_handlers_and_lifespans_share_one_loop_and_one_transaction(
    db: None, own_declarations: None, awaited: bool
) -> None:
    seen = {}

    async def see(what: str) -> None:
        seen[what] = asyncio.get_running_loop(), await Guest.objects.filter(email="uncommitted").acount()

    @lifespan
    async def resources() -> AsyncIterator[None]:
        await see("lifespan")
        yield
        await see("end of lifespan")

    @around_consume
    async def surround(queue: str, events: Any) -> AsyncIterator[None]:
        await see("before")
        yield
        await see("after")

    @assign_queue("async_resources")
    class Batches(BatchWorker[int]):
        async def start(self) -> None:
            await see("start")

        async def consume_batch(self, events: list[int]) -> None:
            await see("batch")

    with open_room() as room:
        Guest.objects.create(email="uncommitted")
        queue_json_publish("async_resources", 1)
        assert (async_to_sync(room.adrain)() if awaited else room.drain()).done == 1
    assert list(seen) == ["lifespan", "start", "before", "batch", "after", "end of lifespan"]
    assert set(seen.values()) == {(seen["batch"][0], 1)}
