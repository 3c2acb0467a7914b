"""A job, a flow or a step never succeeds without having run, whatever wraps it."""

import asyncio
import inspect
from contextlib import suppress
from datetime import timedelta
from functools import wraps

import pytest
from sqlalchemy import create_engine

from postroom import AsyncRun, Run, flow, job
from postroom.errors import DeclarationError
from postroom.sqlalchemy import bind
from tests.extensions.flows.effects import do, effects


def passing(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def awaiting(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        result = function(*args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    return wrapper


def not_awaiting(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def generating(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        yield function(*args, **kwargs)

    return passing(wrapper)


def generating_async(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        yield function(*args, **kwargs)

    return passing(wrapper)


def swallowing(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        with suppress(BaseException):
            return function(*args, **kwargs)

    @wraps(function)
    async def async_wrapper(*args, **kwargs):
        with suppress(BaseException):
            return await function(*args, **kwargs)

    return async_wrapper if inspect.iscoroutinefunction(function) else wrapper


def unchanged(function):
    return function


def declare_job(above, below, is_async):
    if is_async:

        @above
        @job(max_attempts=2, keep_results=60)
        @below
        async def work():
            await asyncio.sleep(0)
            do("work")

    else:

        @above
        @job(max_attempts=2, keep_results=60)
        @below
        def work():
            do("work")

    return work


def declare_flow(above, below, is_async):
    if is_async:

        @above
        @flow(max_attempts=2)
        @below
        async def work(run: AsyncRun):
            await run.sleep(1)
            await run.step(do, "work")

    else:

        @above
        @flow(max_attempts=2)
        @below
        def work(run: Run):
            run.sleep(1)
            run.step(do, "work")

    return work


@pytest.mark.parametrize("decorator", [passing, awaiting, not_awaiting, generating, generating_async, swallowing])
@pytest.mark.parametrize("place", ["above", "below"])
@pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])
@pytest.mark.parametrize("kind", ["job", "flow", "step"])
def test_nothing_succeeds_without_having_run(postroom, kind, is_async, place, decorator):
    declare = declare_flow if kind == "flow" else declare_job
    decorators = (decorator, unchanged) if place == "above" else (unchanged, decorator)
    if kind == "flow" and not is_async and place == "below" and decorator in (awaiting, not_awaiting):
        with pytest.raises(DeclarationError, match="async decorator"):
            declare(*decorators, is_async)
        return
    work = declare(*decorators, is_async)
    started = flow("caller")(lambda run: run.step(work)) if kind == "step" else work
    event_id = started.enqueue()
    postroom.drain(raises=False)
    outcome = started.status(event_id).state, effects
    if decorator in (passing, swallowing):
        assert outcome == ("done", ["work"])
    else:
        assert outcome in [("done", ["work"]), ("dead", [])]


@pytest.mark.parametrize("way", ["job", "step"])
def test_a_transaction_does_not_record_a_coroutine_that_a_plain_decorator_returns(postroom, tmp_path, way):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    bind(engine)

    @passing
    async def work():
        do("work")

    if way == "job":
        started = job(once=True, max_attempts=2, keep_results=60)(work)
    else:
        started = flow("caller")(lambda run: run.once(work))
    event_id = started.enqueue()
    postroom.drain(raises=False)
    status = started.status(event_id)
    assert (status.state, effects) == ("dead", [])
    assert "has not run" in status.error
    engine.dispose()


def test_an_async_flow_that_a_plain_decorator_hides_needs_its_annotation(postroom):
    @flow
    @passing
    async def work(run):
        await run.step(do, "work")

    flow_id = work.enqueue()
    postroom.drain(raises=False)
    assert "run: AsyncRun" in work.status(flow_id).error


def test_each_duration_may_be_a_timedelta(postroom):
    @flow
    def work(run):
        minute = timedelta(minutes=1)
        run.options(timeout=minute).step(do, "step")
        run.options(timeout=minute).each(do, ["each"])
        run.sleep(minute)
        run.sleep(minute, hours=1)
        with suppress(TimeoutError):
            run.wait_for("never", minute)
        return "done"

    assert work.result(work.enqueue(), timeout=timedelta(days=1)) == "done"
    assert effects == ["step", "each"]
