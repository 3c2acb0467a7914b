"""``@job``: a function with several arguments as a queue and its worker."""

import asyncio
import inspect
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Literal
from uuid import UUID, uuid4

import fastapi
import pydantic
import pytest

from postroom import (
    Queue,
    Run,
    assign_queue,
    cancel_event,
    current_event,
    event_status,
    flow,
    job,
    queue_json_publish,
)
from postroom.core.publish.messages import PublishOptions
from postroom.errors import DeclarationError, PostroomError, UnknownQueue, WrongPayload
from postroom.extensions.jobs.decorator import JobOptions
from postroom.extensions.jobs.enqueuer import EnqueueOptions

pytestmark = pytest.mark.usefixtures("own_registry")


@dataclass
class Address:
    city: str


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"


class Connection:
    pass


def test_the_worker_calls_the_function_with_the_arguments(postroom):
    calls = []

    @job
    def send_invite(user_id: int, language: str = "en", *, copy: bool = False):
        calls.append((user_id, language, copy))

    send_invite.enqueue(7)
    send_invite.enqueue(user_id=8, language="de", copy=True)
    assert calls == []
    assert postroom.published(send_invite.queue) == [{"user_id": 7}, {"user_id": 8, "language": "de", "copy": True}]
    with pytest.raises(WrongPayload, match=r"the key 'langauge' .* would be dropped"):
        queue_json_publish("send_invite", {"user_id": 9, "langauge": "de"})
    queue_json_publish("send_invite", {"user_id": 9})
    assert postroom.drain().done == 3
    send_invite(10)
    assert calls == [(7, "en", False), (8, "de", True), (9, "en", False), (10, "en", False)]


def test_an_async_job_is_enqueued_from_async_code(postroom):
    @job("sums", keep_results=60)
    async def add(self: int, args: int) -> list[Cat]:
        await asyncio.sleep(0)
        return [Cat()] * (self + args)

    async def enqueue():
        with pytest.raises(PostroomError, match="await aenqueue instead"):
            add.enqueue(1, 1)
        with pytest.raises(PostroomError, match=r"job 'sums': aenqueue .* takes no using="):
            await add.with_options(using="reports").aenqueue(self=1, args=1)
        return await add.aenqueue(self=1, args=1)

    event_id = asyncio.run(enqueue())
    postroom.drain()
    assert event_status("sums", event_id).result == [{"kind": "cat"}] * 2
    assert inspect.iscoroutinefunction(add)


def test_arguments_arrive_with_their_types(postroom):
    arrived = []

    @job
    def plain(when: datetime, key: UUID, price: Decimal, raw: bytes, address: Address, pair: tuple[int, str]):
        arrived.append((when, key, price, raw, address, pair))

    @job
    def validated(
        pet: Annotated[Cat | Dog, pydantic.Field(discriminator="kind")],
        others: list[Cat] | None,
        url: pydantic.HttpUrl,
        file: Path,
        raw: bytes,
        address: Address,
    ):
        arrived.append((pet, others, url, file, raw, address))

    first = datetime.now(UTC), uuid4(), Decimal("1.10"), b"\xff\xfe\xfb", Address("Bonn"), (1, "a")
    second = Dog(), [Cat()], pydantic.HttpUrl("https://example.com/"), Path("a/b"), b"\xff\xfe\xfb", Address("Ulm")
    plain.enqueue(*first)
    postroom.drain()
    validated.enqueue(*second)
    postroom.drain()
    assert arrived == [first, second]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({}, r"takes \(user_id, note\): missing a required argument: 'user_id'"),
        ({"user_id": "7"}, r"Expected `int`, got `str` - at `\$.user_id`"),
        ({"user_id": 7, "delay": 5}, "give options for enqueueing to with_options"),
        ({"user_id": 7, "note": Connection()}, r"payload\['note'\] is of type Connection"),
    ],
)
def test_wrong_arguments_are_refused_before_they_are_published(postroom, arguments, reason):
    @job
    def invite(user_id: int, note=None): ...

    with pytest.raises(WrongPayload, match=reason):
        invite.enqueue(**arguments)
    assert postroom.published(invite.queue) == []


def test_the_constraints_of_pydantic_apply_and_a_secret_does_not_become_asterisks(postroom):
    @job
    def order(amount: pydantic.PositiveInt, token: pydantic.SecretStr | None = None): ...

    with pytest.raises(WrongPayload, match="amount: Input should be greater than 0"):
        order.enqueue(0)
    with pytest.raises(WrongPayload, match=r"payload\[.token.\]: a secret cannot be stored without a key"):
        order.enqueue(1, pydantic.SecretStr("hunter2"))


def test_options_reach_the_queue_the_worker_and_the_publish(postroom):
    seen = []

    @job(max_attempts=2, unique_by="index", timeout=5)
    def rebuild(delay: int, index: str = "all"):
        seen.append((delay, index, current_event().id, current_event().headers))

    in_berlin = rebuild.with_options(headers={"tenant": "berlin"})
    in_berlin.enqueue(delay=1)
    in_berlin.with_options(job_id="latest").enqueue(delay=2)
    postroom.drain()
    assert seen == [(2, "all", "latest@tenant=berlin", {"tenant": "berlin"})]
    assert rebuild.queue.max_attempts == 2
    with pytest.raises(PostroomError, match=r"has no option 'dealy'.*delay"):
        rebuild.with_options(dealy=1)


def test_all_options_of_the_underlying_functions_are_known():
    def options(function):
        parameters = inspect.signature(function).parameters.values()
        return {each.name for each in parameters if each.kind is each.KEYWORD_ONLY}

    assert (
        set(EnqueueOptions.__annotations__) - {"job_id"} | {"event_id"}
        == set(PublishOptions.__struct_fields__)
        == options(queue_json_publish) | {"replace"}
    )
    of_batches = {"batch_size", "batch_seconds"}
    assert (
        set(JobOptions.__annotations__) - {"queue", "formerly"}
        == (options(Queue.__init__) | options(assign_queue)) - of_batches
    )


def test_a_scheduled_job_runs_for_a_tick_and_can_be_enqueued(postroom):
    runs = []

    @job(every="1h")
    def clean_up():
        runs.append(1)

    queue_json_publish(clean_up.queue, {"due": "2030-01-01T00:00:00Z"})
    clean_up.enqueue()
    postroom.drain()
    assert runs == [1, 1]


def test_a_job_can_be_the_step_of_a_flow(postroom):
    @job
    def double(number: int) -> int:
        return 2 * number

    @flow("doubling")
    def doubling(run: Run, number: int) -> int:
        return run.step(double, number)

    event_id = queue_json_publish("doubling", 4)
    postroom.drain()
    assert event_status("doubling", event_id).result == 8


def with_connection(connection: Connection): ...
def with_star(*ids: int): ...
def with_argument(day: int): ...
def with_yield():
    yield


@pytest.mark.parametrize(
    ("function", "options", "reason"),
    [
        (with_connection, {}, "with_connection.connection is a Connection, which cannot be decoded from JSON"),
        (with_star, {}, "variadic positional parameter 'ids'"),
        (with_yield, {}, "is a generator"),
        (with_argument, {"every": "1h"}, "has a schedule, which passes no arguments"),
        (with_argument, {"max_attempt": 3}, "has no option 'max_attempt'.*max_attempts"),
        (with_argument, {"order_by": "month"}, "not a field of its payload"),
        (Address, {}, "write @job above a function"),
    ],
)
def test_an_invalid_job_is_refused_when_it_is_declared(function, options, reason):
    with pytest.raises(DeclarationError, match=reason):
        job(**options)(function)


def test_two_jobs_with_one_name_are_refused_with_both_places():
    @job
    def notify(): ...

    with pytest.raises(
        DeclarationError, match=r"test_decorator.py:\d+ and at .*test_decorator.py:\d+; .*another name"
    ):

        @job("notify")
        def other(): ...


def test_a_job_stands_for_its_queue(postroom):
    @job
    def welcome(user_id: int) -> None: ...

    event_id = welcome.enqueue(7)
    assert postroom.published(welcome) == [{"user_id": 7}]
    assert event_status(welcome, event_id).state == "ready"
    assert cancel_event(welcome, event_id) is True
    with pytest.raises(UnknownQueue, match="is not a queue: give a job, a Queue, or the name of one"):
        event_status(print, event_id)


def test_many_calls_are_enqueued_in_order(postroom):
    calls = []

    @job
    def invite(user_id: int, language: str = "en") -> None:
        calls.append((user_id, language))

    ids = invite.enqueue_many([{"user_id": 1}, (2, "de"), {"language": "fr", "user_id": 3}])
    ids += asyncio.run(invite.with_options(delay=60).aenqueue_many((each,) for each in (4, 5)))
    postroom.drain()
    assert len(set(ids)) == 5
    assert calls == [(1, "en"), (2, "de"), (3, "fr"), (4, "en"), (5, "en")]


@pytest.mark.parametrize(("calls", "said"), [
    ([(1,), 2], r'a dict or a tuple of arguments, as in \[{"user_id": …}\], and this is of type int'),
    ({"user_id": 1}, "takes a list of calls"),
    ([(1,), {"user": 2}], "takes \\(user_id\\): missing a required argument"),
    ([(1,), (2, 3)], "too many positional arguments"),
    ([(1,), ("2",)], "does not match"),
])  # fmt: skip
def test_one_wrong_call_refuses_them_all(postroom, calls, said):
    @job
    def invite(user_id: int) -> None: ...

    with pytest.raises(WrongPayload, match=said):
        invite.enqueue_many(calls)
    assert postroom.published(invite) == []


def test_a_marker_is_never_an_argument(postroom):
    received = []

    @job(max_attempts=5)
    def export(report: int, user=fastapi.Depends(dict), page: int = fastapi.Query(1)) -> None:  # noqa: B008
        received.append((user, page))

    for call in (
        lambda: export.enqueue(1, page=2),
        lambda: export.enqueue(1, "ada"),
        lambda: export.enqueue(1, fastapi.Depends(), 2),
        lambda: export.enqueue_many([{"report": 1, "page": 2}]),
        lambda: export.enqueue_many([{"report": 1, "page": 2, "user": fastapi.Depends()}]),
    ):
        with pytest.raises(WrongPayload, match=r"would get (Depends|Query)\(…\) itself as its argument"):
            call()
    export.enqueue(1, "ada", 2)
    queue_json_publish("export", {"report": 1})  # as an earlier version has stored it
    assert postroom.drain(raises=False).done == 1
    assert received == [("ada", 2)]

    with pytest.raises(DeclarationError, match="open a session or a client inside the job"):

        @job
        def with_session(session: Annotated[Connection, fastapi.Depends(dict)]) -> None: ...


def test_the_spellings_of_other_libraries_get_a_hint():
    @job
    def welcome(user_id: int) -> None: ...

    with pytest.raises(PostroomError, match="did you mean 'delay'"):
        welcome.with_options(countdown=5)
    with pytest.raises(DeclarationError, match="did you mean 'max_attempts', which counts the first attempt too"):
        job(retries=3)(lambda: None)
    with pytest.raises(
        DeclarationError, match=r"'max_attempts'[^?]*\? It has no option 'retry_delay'; did you mean 'backoff'"
    ):
        job(retries=3, retry_delay=1)(lambda: None)
    with pytest.raises(DeclarationError, match="keep_results is True; give seconds"):
        job("kept", keep_results=True)(lambda: None)
