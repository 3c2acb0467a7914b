"""Waiting flows survive the deploys that waiting jobs survive."""

import sys
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any

import pydantic
import pytest

from postroom import Retry, Secret, flow, job, notify_flow
from postroom.core.runtime.runtime import current
from postroom.extensions.flows.step_call import StepCall
from tests.extensions.flows.effects import do, effects

WAYS = {
    "step": lambda run, function, *args, **kwargs: run.step(function, *args, **kwargs),
    "partial": lambda run, function, *args, **kwargs: run.step(partial(function, *args, **kwargs)),
    "each": lambda run, function, *args, **kwargs: run.each(partial(function, *args[:-1], **kwargs), args[-1:])[0],
    "all": lambda run, function, *args, **kwargs: run.all(partial(function, *args, **kwargs))[0],
}


@pytest.fixture(autouse=True)
def encryption_key(monkeypatch):
    monkeypatch.setenv("POSTROOM_ENCRYPTION_KEYS", "A" * 43 + "=")


@pytest.fixture
def deploy(postroom):
    """Returns a function that runs a flow until it waits, calls ``change``, and returns the flow's final status."""

    def deploy(body, change):
        @flow(max_attempts=1)
        def sell(run):
            result = body(run)
            run.wait_for("go")
            return result

        flow_id = sell.enqueue()
        postroom.drain()
        change()
        notify_flow(sell, flow_id, "go")
        postroom.drain(raises=False)
        return sell.status(flow_id)

    return deploy


@dataclass
class Account:
    token: Any


class Login(pydantic.BaseModel):
    token: Any


def connect(*args, **kwargs):
    return do("connect")


def connect_account(account: Account):
    return do("connect")


ARGUMENTS = {
    "alone": lambda token: (("acme", token), {}),
    "keyword": lambda token: (("acme",), {"token": token}),
    "field": lambda token: ((Account(token),), {}),
    "dict": lambda token: (({"token": token},), {}),
    "beside a secret": lambda token: ((Secret("older"), token), {}),
    "many": lambda token: (([(Secret(str(number)), token) for number in range(9)],), {}),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("form", ARGUMENTS)
def test_an_argument_becomes_a_secret(deploy, form, way):
    tokens = ["teapot"]

    def body(run):
        args, kwargs = ARGUMENTS[form](tokens[-1])
        return WAYS[way](run, connect_account if form == "field" else connect, *args, **kwargs)

    status = deploy(body, lambda: tokens.append(Secret("teapot")))
    assert (status.state, effects) == ("done", ["connect"])


@pytest.mark.parametrize(("text", "state"), [("teapot", "done"), ("kettle", "dead")])
def test_only_the_same_text_matches(deploy, text, state):
    tokens = ["teapot"]
    status = deploy(
        lambda run: run.step(connect, Login(token=tokens[-1])), lambda: tokens.append(pydantic.SecretStr(text))
    )
    assert (status.state, effects) == (state, ["connect"])


def test_a_checkpoint_does_not_depend_on_the_text_of_a_secret():
    def call_with(token):
        return StepCall("connect", None, [connect], ((token,), {}), tuple)

    compared = call_with(Secret("teapot"))
    compared.compare(call_with("teapot").source().text())
    assert compared.source() == call_with(Secret("kettle")).source()


@pytest.fixture
def shop(monkeypatch):
    """A module of the application. ``shop.declare`` replaces its job, as a deploy does."""
    module = ModuleType("tests.renamed_shop")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    module.do = do
    module.effects = effects

    def declare(function_name, name, **options):
        if hasattr(module, "current"):
            delattr(module, module.current.__name__)
            del current().registry.assignments[name], current().registry.queues[name]
        exec(f"def {function_name}(order: int) -> int:\n    do('charge')\n    return len(effects)", vars(module))
        module.current = job(name, **options)(getattr(module, function_name))

    module.declare = declare
    return module


@pytest.mark.parametrize("before", ["old", "unlike_its_job"])
@pytest.mark.parametrize("options", [{}, {"max_attempts": 2}], ids=["plain", "queued"])
@pytest.mark.parametrize("way", WAYS)
def test_a_job_is_renamed(deploy, shop, way, options, before):
    def body(run):
        results = [WAYS[way](run, shop.current, 7)]
        run.wait_for("more")
        results.append(WAYS[way](run, shop.current, 7))
        run.sleep(1)
        return results

    def rename():
        shop.declare("new", "old", **options)
        notify_flow("sell", flow_ids[0], "more")

    flow_ids = []
    shop.declare(before, "old", **options)
    status = deploy(lambda run: flow_ids.append(run.id) or body(run), rename)
    assert (status.state, status.result) == ("done", [1, 2])


def test_a_step_is_patched_in_before_a_renamed_job(deploy, shop):
    def body(run):
        if shop.current.__name__ == "new" and run.patched("connect"):
            run.step(connect)
        run.step(shop.current, 7)

    shop.declare("old", "old")
    status = deploy(body, lambda: shop.declare("new", "old"))
    assert (status.state, effects) == ("done", ["charge"])


def test_a_renamed_job_with_other_arguments_is_refused(deploy, shop):
    shop.declare("old", "old")
    status = deploy(lambda run: run.step(shop.current, len(effects)), lambda: shop.declare("new", "old"))
    assert (status.state, effects) == ("dead", ["charge"])


def test_a_job_is_renamed_while_its_parallel_step_waits(postroom, shop):
    def deploy_and_retry(what):
        shop.do = do
        shop.declare("new", "old")
        raise Retry(after=1)

    shop.declare("old", "old")
    shop.do = deploy_and_retry
    sell = flow("sell")(lambda run: run.each(shop.current, [7]))
    assert sell.result(sell.enqueue()) == [1]
