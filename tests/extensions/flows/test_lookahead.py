"""A new step may be added before a finished one, but may not take its place."""

import asyncio
from dataclasses import dataclass
from functools import partial

import pytest

from postroom import flow, notify_flow
from tests.extensions.flows.effects import broken, do, effects, requeue


@dataclass
class Receipt:
    id: str
    is_fraud: bool = False
    score: float = 0.1


def charge() -> Receipt:
    return Receipt(do("charge"))


def charge_anew() -> Receipt:
    return Receipt(do("charge anew"))


def check() -> Receipt:
    return Receipt(do("check"))


def find_fraud() -> str | None:
    do("check")
    return None


def limits() -> tuple[int, int]:
    do("check")
    return 1, 2


def audit() -> None:
    do("check")


def tell(text: str) -> None:
    do("tell")


def old(run):
    run.step(tell, run.step(charge).id)


def guarded_by_a_field(run):
    if not run.step(check).is_fraud:
        old(run)


def guarded_by_a_number(run):
    if run.step(check).score > 0.9:
        raise ValueError("fraud")
    old(run)


def guarded_by_none(run):
    if run.step(find_fraud) is None:
        old(run)


def in_a_loop(run):
    while not run.step(check):
        pass
    old(run)


ADDED = {
    "without a result": lambda run: (run.step(audit), old(run)),
    "in parallel": lambda run: (run.all(check), old(run)),
    "with a sleep": lambda run: (run.step(audit), run.sleep(0), old(run)),
    **{code.__name__: code for code in (guarded_by_a_field, guarded_by_a_number, guarded_by_none, in_a_loop)},
}
REPLACED = {
    "and its result is passed on": lambda run: run.step(tell, run.step(charge_anew).id),
    "and its result is formatted": lambda run: run.step(tell, f"{run.step(charge_anew).id:>4}"),
    "by a step without a result": lambda run: (run.step(audit), run.step(tell, "charge")),
    "by a parallel step": lambda run: run.step(tell, run.all(charge_anew)[0].id),
    "in a branch": lambda run: run.step(tell, run.step(charge_anew if effects else charge).id),
    "and its result cannot be guessed": lambda run: run.step(tell, "".join([run.step(charge_anew).id])),
}


@pytest.fixture
def deploy(postroom):
    def deploy(new):
        code = [old]

        @flow("shop", max_attempts=1)
        def sell(run, seen: list[int]):
            seen.append(1)
            code[0](run)
            run.wait_for("go")
            return seen

        flow_id = sell.enqueue([])
        postroom.drain()
        code[0] = new
        notify_flow(sell, flow_id, "go")
        postroom.drain(raises=False)
        return sell.status(flow_id)

    return deploy


@pytest.mark.parametrize("name", ADDED)
def test_an_added_step_runs(deploy, name):
    status = deploy(ADDED[name])
    assert (status.state, status.result, effects) == ("done", [1], ["charge", "tell", "check"])


@pytest.mark.parametrize("name", REPLACED)
def test_a_step_is_not_replaced(deploy, name):
    status = deploy(REPLACED[name])
    assert (status.state, effects) == ("dead", ["charge", "tell"])
    assert "FlowChanged" in status.error
    assert "step 'charge' has run, and the new step" in status.error


def test_the_advice_of_the_error_works(deploy):
    assert deploy(lambda run: run.step(tell, run.options(name="charge").step(charge_anew).id)).state == "done"
    assert effects == ["charge", "tell"]


def test_the_source_decides_if_no_guess_works(postroom):
    @flow
    def sell(run):
        if effects:
            _, _ = run.step(limits)
        run.step(charge)
        run.wait_for("go")

    flow_id = sell.enqueue()
    postroom.drain()
    notify_flow(sell, flow_id, "go")
    postroom.drain()
    assert effects == ["charge", "check"]


def test_the_last_finished_step_is_removed_while_the_next_one_fails(postroom):
    @flow(max_attempts=1)
    def sell(run):
        if broken:
            run.step(charge)
        run.step(tell, "thanks")

    broken.add("tell")
    flow_id = sell.enqueue()
    postroom.drain(raises=False)
    broken.clear()
    requeue("sell")
    postroom.drain()
    assert (sell.status(flow_id).state, effects) == ("done", ["charge", "tell"])


@pytest.mark.parametrize(("keeps", "state"), [(True, "done"), (False, "dead")])
def test_lookahead_handles_async_steps_that_run_in_another_task(postroom, keeps, state):
    async def library(run, is_deployed):
        if is_deployed:
            await run.step(check)
        if keeps or not is_deployed:
            await run.step(partial(do, "charge"))

    @flow(max_attempts=1)
    async def sell(run):
        async with asyncio.TaskGroup() as group:
            group.create_task(library(run, "deployed" in broken))
        await run.wait_for("go")

    flow_id = sell.enqueue()
    postroom.drain()
    broken.add("deployed")
    notify_flow(sell, flow_id, "go")
    postroom.drain(raises=False)
    assert (sell.status(flow_id).state, effects) == (state, ["charge", "check"] if keeps else ["charge"])
