"""What can be a lifespan, middleware or a hook, and what is refused when it is declared."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import pytest

from postroom import around_consume, around_publish, assign_queue, lifespan, on_buried, queue_json_publish
from postroom.errors import DeclarationError, PostroomError
from postroom.testing.room import Room


def plain() -> Iterator[str]:
    yield "open"


async def asynchronous() -> AsyncIterator[str]:
    yield "open"


class Client:
    def __init__(self) -> None:
        asyncio.get_running_loop()

    async def __aenter__(self) -> str:
        return "open"

    async def __aexit__(self, *error: object) -> None: ...


async def asgi(scope: Any, receive: Any, send: Any) -> None:
    scope["state"]["is"] = "open"
    for _ in range(2):
        await send({"type": (await receive())["type"] + ".complete"})


@pytest.mark.parametrize(
    "source",
    [plain, contextmanager(plain), asynchronous, asynccontextmanager(asynchronous), Client, lambda: Client(), asgi],
)
def test_workers_get_the_state(postroom: Room, source: Any) -> None:
    declared, states = lifespan(source), []
    assign_queue("jobs")(lambda _: states.append(declared.state))
    queue_json_publish("jobs", 1)
    with pytest.raises(LookupError, match="is not running here"):
        _ = declared.state
    postroom.drain()
    assert states == [{"is": "open"} if source is asgi else "open"]
    assert not declared.is_running


def test_a_failed_asgi_startup_raises_an_error(postroom: Room) -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "lifespan.startup.failed", "message": "no cache"})

    lifespan(app)
    assign_queue("jobs")(lambda _: None)
    queue_json_publish("jobs", 1)
    with pytest.raises(PostroomError, match="the startup of the ASGI application has failed: no cache"):
        postroom.drain()


def test_a_factory_that_is_called_again_replaces_its_lifespan(postroom: Room) -> None:
    started = []

    def create_app(name: str) -> None:
        @lifespan
        def resources() -> Iterator[None]:
            started.append(name)
            yield

    create_app("first")
    create_app("second")
    assign_queue("jobs")(lambda _: None)
    queue_json_publish("jobs", 1)
    postroom.drain()
    assert started == ["second"]


async def no_yield(*arguments: Any) -> None: ...


async def yields(*arguments: Any) -> AsyncIterator[None]:
    yield


@asynccontextmanager
async def of_fastapi(app: Any) -> AsyncIterator[None]:
    yield


@pytest.mark.parametrize(
    ("declare", "given", "why"),
    [
        (lifespan, no_yield, "no_yield has no yield"),
        (lifespan, of_fastapi, r"give the application itself: lifespan\(app\)"),
        (lifespan, 7, "cannot be a lifespan"),
        (around_consume, no_yield, "no_yield has no yield"),
        (around_publish, no_yield, "no_yield is async"),
        (around_publish, yields, "yields is async"),
        (on_buried, yields, "yields is a generator"),
    ],
)
def test_what_cannot_work_is_refused(declare: Any, given: Any, why: str) -> None:
    with pytest.raises(DeclarationError, match=why):
        declare(given)


@pytest.mark.parametrize("worker", [lambda _: 1 / 0, None])
def test_async_middleware_cannot_hide_a_failure(postroom: Room, worker: Any) -> None:
    @around_consume
    async def swallow(queue: str, events: Any) -> AsyncIterator[None]:
        try:
            yield
        except ZeroDivisionError:
            return

    async def divide(_: Any) -> float:
        return 1 / 0

    assign_queue("jobs")(worker or divide)
    queue_json_publish("jobs", 1)
    with pytest.raises(ZeroDivisionError):
        postroom.drain()
