"""The consumer runs what a direct call runs."""

import asyncio
import inspect
from contextvars import ContextVar
from functools import wraps

import pytest
from asgiref.sync import sync_to_async

from postroom import AsyncRun, current_event, current_events, flow, job

pytestmark = pytest.mark.usefixtures("own_registry")

calls = []
tenant = ContextVar("tenant", default="nobody")


@pytest.fixture(autouse=True)
def no_calls_yet():
    calls.clear()


def plain(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        calls.append("decorator")
        tenant.set("ada")
        return function(*args, **kwargs)

    return wrapper


def awaiting(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        calls.append("decorator")
        tenant.set("ada")
        result = function(*args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    return wrapper


def with_own_loop(function):
    return wraps(function)(lambda **kwargs: asyncio.run(awaiting(function)(**kwargs)))


def to_async(function):
    return sync_to_async(plain(function))


def nothing(function):
    return function


def declare(above, below, is_async):
    if is_async:

        @above
        @job(keep_results=60)
        @below
        async def pay(account: int) -> int:
            await asyncio.sleep(0)
            calls.append(tenant.get())
            return account

    else:

        @above
        @job(keep_results=60)
        @below
        def pay(account: int) -> int:
            calls.append(tenant.get())
            return account

    return pay


@pytest.mark.parametrize("is_step", [False, True], ids=["enqueue", "step"])
@pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])
@pytest.mark.parametrize("decorator", [plain, awaiting, with_own_loop])
@pytest.mark.parametrize("place", ["above", "below"])
def test_a_decorator_runs_once(postroom, place, decorator, is_async, is_step):
    pay = declare(decorator, nothing, is_async) if place == "above" else declare(nothing, decorator, is_async)
    caller = flow("caller")(lambda run, account: run.step(pay, account)) if is_step else pay
    assert caller.result(caller.enqueue(7)) == 7
    assert calls == ["decorator", "ada"]


def test_a_decorator_that_is_an_object_is_called(postroom):
    declare(to_async, nothing, is_async=False).enqueue(7)
    postroom.drain()
    assert calls == ["decorator", "ada"]


def test_a_wrapper_with_another_name_is_neither_run_nor_skipped(postroom):
    pay = declare(nothing, nothing, is_async=False)
    wrapped = plain(pay)
    assert pay.result(pay.enqueue(7)) == 7
    assert calls == ["nobody"]
    caller = flow("caller")(lambda run: run.step(wrapped, 7))
    assert caller.result(caller.enqueue()) == 7
    assert calls == ["nobody", "decorator", "ada"]


def test_the_decorators_of_a_flow_are_called(postroom):
    @awaiting
    @flow
    @plain
    async def sell(run: AsyncRun, order: int, express: bool = False) -> str:
        return await run.step(tenant.get)

    assert sell.result(sell.enqueue(7)) == "ada"
    assert calls == ["decorator"] * 2


def test_a_direct_call_reports_its_progress_to_nobody():
    def report():
        current_event().progress(1, 2)
        return current_event().queue, current_event().attempt, current_events()

    @job
    def export():
        return report()

    @job
    async def export_async():
        return report()

    assert (export(), asyncio.run(export_async())) == (("export", 1, ()), ("export_async", 1, ()))
    with pytest.raises(LookupError, match="no job or worker is running here"):
        report()


def locking(function):
    @wraps(function)
    def wrapper(pk, *args, **kwargs):
        calls.append(pk)
        return function(pk, *args, **kwargs)

    return wrapper


def recording(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        calls.append((args, kwargs))
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])
@pytest.mark.parametrize("place", ["above", "below"])
def test_a_decorator_may_give_a_positional_argument_its_own_name(postroom, place, is_async):
    pay = declare(locking, nothing, is_async) if place == "above" else declare(nothing, locking, is_async)
    caller = flow("caller")(lambda run: run.step(pay, 9))
    assert pay.result(pay.enqueue(7)) == 7
    assert pay.result(*pay.enqueue_many([(8,)])) == 8
    assert caller.result(caller.enqueue()) == 9
    assert calls[::2] == [7, 8, 9]


def test_a_decorator_above_gets_the_call_as_it_was_made(postroom):
    declare(recording, nothing, is_async=False).enqueue_many([(7,), {"account": 8}])
    postroom.drain()
    assert calls[::2] == [((7,), {}), ((), {"account": 8})]


def test_a_decorator_below_keeps_the_keywords_of_release_0_4(postroom):
    declare(nothing, recording, is_async=False).enqueue(7)
    postroom.drain()
    assert calls[0] == ((), {"account": 7})
