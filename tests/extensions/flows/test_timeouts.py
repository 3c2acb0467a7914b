"""``asyncio.timeout`` in an async flow."""

import asyncio

import anyio
import pytest

from postroom import Queue, StepFailed, event_status, flow, queue_json_publish
from tests.extensions.flows.effects import do, effects, result_of


async def limited(awaitable):
    async with asyncio.timeout(30):
        return await awaitable


@pytest.mark.parametrize("limit", [limited, lambda awaitable: asyncio.wait_for(awaitable, 30)])
@pytest.mark.parametrize(
    "operation", [lambda run: run.wait_for("paid"), lambda run: run.sleep(60), lambda run: run.each(do, ["item"])]
)
def test_a_timeout_is_refused_where_the_flow_would_be_suspended(postroom, operation, limit):
    @flow("shop")
    async def sell(run):
        await limit(operation(run))

    event = queue_json_publish("shop", None)
    postroom.drain(raises=False)
    status = event_status("shop", event)
    assert (status.state, effects) == ("dead", [])
    assert "pass timeout= to" in status.error


def test_one_that_has_ended_or_has_no_deadline_is_allowed(postroom):
    @flow("shop")
    async def sell(run):
        async with asyncio.timeout(30) as timeout:
            await run.step(do, "step")
        await run.sleep(60)
        async with asyncio.timeout(None):
            await run.sleep(60)
        return timeout.expired()

    assert result_of(postroom, "shop") is False


@pytest.mark.parametrize("fails", [False, True])
def test_one_that_fires_when_the_step_has_ended_does_not_change_its_outcome(postroom, fails):
    async def charge(expire):
        effects.append("charge")
        expire()
        if fails:
            raise ConnectionError("declined")

    @flow(Queue("shop", max_attempts=1))
    async def sell(run):
        try:
            async with asyncio.timeout(None) as limit:
                await run.step(lambda: charge(lambda: limit.reschedule(0)))
        except StepFailed as failed:
            return failed.error
        return "charged"

    assert result_of(postroom, "shop") == ("ConnectionError" if fails else "charged")
    assert effects == ["charge"]


def test_max_attempts_holds_in_a_cancel_scope_of_anyio(postroom):
    """Such a scope cancels the task again at each await."""

    async def charge(cancel):
        effects.append("charge")
        cancel()
        await asyncio.Event().wait()

    @flow(Queue("shop", max_attempts=1))
    async def sell(run):
        with pytest.raises(StepFailed, match="was cancelled"), anyio.CancelScope() as scope:
            await run.step(lambda: charge(scope.cancel))

    result_of(postroom, "shop")
    assert effects == ["charge"]
