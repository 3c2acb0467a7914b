"""Workers of a Flask application run in its app context."""

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
from flask import Flask, current_app, g

from postroom import (
    BatchWorker,
    Queue,
    Worker,
    around_consume,
    assign_queue,
    lifespan,
    on_buried,
    queue_json_publish,
    queue_json_publish_many,
)
from postroom.core.runtime import runtime
from postroom.flask import init_app
from postroom.testing.room import Room
from testbed.waiting import TIMEOUT
from tests.core.consumer.conftest import stage
from tests.core.consumer.stage import Stage

__all__ = ["stage"]


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


def create_app(name: str = "shop") -> Flask:
    app = Flask(name)
    init_app(app)
    return app


def test_each_attempt_has_its_own_context_and_teardown(postroom: Room) -> None:
    teardowns = []

    @around_consume  # before init_app, as with a factory
    def remember(queue: str, events: Any) -> Iterator[None]:
        assert "queue" not in g
        g.queue = queue
        yield

    create_app().teardown_appcontext(lambda error: teardowns.append((g.get("queue"), g.get("got"), error is None)))

    @assign_queue(Queue("a", int, max_attempts=1))
    def plain(number: int) -> None:
        g.got = 1 // number

    @assign_queue("b")
    async def asynchronous(number: int) -> None:
        g.got = number

    @assign_queue(Queue("c", int, max_attempts=1))
    class Batches(BatchWorker[int]):
        def consume_batch(self, events: list[int]) -> None:
            g.got = [1 // each for each in events]

    for queue in "abc":
        queue_json_publish_many(queue, [0, 1])
    postroom.drain(raises=False)
    assert [each for each in teardowns if each[0]] == [
        *(("a", None, False), ("a", 1, True)),
        *(("b", 0, True), ("b", 1, True)),
        *(("c", None, False), ("c", None, False), ("c", [1], True)),
    ]


def test_hooks_have_a_context(postroom: Room) -> None:
    seen = []
    create_app()

    def see(*_: Any) -> None:
        seen.append(current_app.name)

    async def see_on_loop(*_: Any) -> None:
        see()

    @lifespan
    def plain() -> Iterator[None]:
        see()
        yield
        see()

    @lifespan
    async def asynchronous() -> AsyncIterator[None]:
        see()
        yield
        see()

    @assign_queue(Queue("a", int, max_attempts=1))
    class Plain(Worker[int]):
        start = stop = see

        def consume(self, event: int) -> None:
            raise ValueError(event)

    @assign_queue("b")
    class Asynchronous(Worker[int]):
        start = stop = consume = see_on_loop

    on_buried(see)
    on_buried(see_on_loop)
    for queue in "ab":
        queue_json_publish(queue, 1)
    assert postroom.drain(raises=False).done == 1
    assert seen == ["shop"] * 11


def test_the_latest_application_is_used_unless_another_is_active(postroom: Room) -> None:
    seen = []
    first, _ = create_app("first"), create_app("second")
    assign_queue("jobs")(lambda _: seen.append((current_app.name, g.get("user"))))
    queue_json_publish("jobs", 1)
    postroom.drain()
    with first.app_context():
        g.user = "ada"
        queue_json_publish("jobs", 1)
        postroom.drain()
        assert g.user == "ada"
    assert seen == [("second", None), ("first", None)]


@pytest.mark.slow
def test_commands_call_the_factory_before_they_use_the_broker(stage: Stage) -> None:
    app = "tests.apps.flask_factory:create_app"
    publish = ("-m", "postroom", "publish", "orders", '{"n": 7}', "--app", app)
    assert stage.fork(*publish, POSTROOM_BROKER="").wait(TIMEOUT) == 0, stage.log()
    assert len(stage.effects("created")) == 1
    assert not stage.empty("orders")
    stage.consumer("--all", app=f"{app}('live')", POSTROOM_BROKER="")
    stage.until(lambda: stage.ns() == [7])
    assert stage.effects("end")[0]["app"] == "live"
