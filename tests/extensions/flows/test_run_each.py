"""The results of ``run.each`` match the items as the caller iterates them."""

import subprocess
import sys
from functools import partial

import pytest

from postroom import AsyncRun, flow, notify_flow
from postroom.errors import DeclarationError
from postroom.extensions.flows import steps
from tests.extensions.flows.effects import do, effects

LETTERS = "qwertzuiop"


def letters(text: str) -> set[str]:
    return set(text)


@pytest.mark.parametrize("kind", [set, frozenset])
def test_a_set_without_an_order_is_refused(postroom, kind):
    flow("shop")(lambda run: run.each(do, kind(LETTERS))).enqueue()
    with pytest.raises(DeclarationError, match=r"Pass sorted\(…\) of the set"):
        postroom.drain()
    assert effects == []


def test_an_async_flow_refuses_it_too(postroom):
    @flow
    async def sell(run: AsyncRun) -> None:
        await run.each(do, set(LETTERS))

    sell.enqueue()
    with pytest.raises(DeclarationError, match="sorted"):
        postroom.drain()


ORDERED = {
    "a step's result": lambda run: run.step(letters, LETTERS),
    "a difference": lambda run: run.step(letters, LETTERS) - run.step(letters, "we"),
    "a union": lambda run: {"a", "b"} | run.step(letters, LETTERS),
    "a method's result": lambda run: run.step(letters, LETTERS).intersection("qwertz"),
    "integers": lambda run: {1000, 8, 0, 64},
}


@pytest.mark.parametrize("get_items", ORDERED.values(), ids=ORDERED)
def test_the_results_match_a_set_that_has_an_order(postroom, get_items):
    @flow
    def sell(run):
        items = get_items(run)
        return run.each(do, items) == list(items)

    assert sell.result(sell.enqueue()) is True


@pytest.mark.parametrize("has_gone_on", [False, True])
def test_a_step_that_an_earlier_release_has_begun_with_a_set_finishes(postroom, monkeypatch, has_gone_on):
    @flow
    def sell(run):
        items = set(LETTERS)
        results = run.each(do, items)
        if has_gone_on:
            run.step(str, results)
        run.wait_for("go")
        return results == (sorted(items) if has_gone_on else list(items))

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(steps, "listed", lambda items: steps.Listed(sorted(items)))
        flow_id = sell.enqueue()
        postroom.drain()
    notify_flow(sell, flow_id, "go")
    assert sell.result(flow_id) is True
    assert sorted(effects) == sorted(LETTERS)


def test_run_all_refuses_too_many_calls(postroom):
    flow("shop")(lambda run: run.all(*[partial(do, 1)] * (steps.MAX_ITEMS + 1))).enqueue()
    with pytest.raises(DeclarationError, match="more than 100,000 items"):
        postroom.drain()


TOO_MANY = """
import itertools, resource
import pytest
from postroom import flow
from postroom.errors import DeclarationError

resource.setrlimit(resource.RLIMIT_DATA, (2**30, 2**30))

@pytest.mark.parametrize("items", [range(10**9), itertools.count()])
def test_it(postroom, items):
    flow(type(items).__name__)(lambda run: run.each(str, items)).enqueue()
    with pytest.raises(DeclarationError, match="more than 100,000 items"):
        postroom.drain()
"""


@pytest.mark.medium
def test_too_many_items_are_refused_under_a_cap_on_memory(tmp_path):
    (tmp_path / "test_many.py").write_text(TOO_MANY)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "2 passed" in done.stdout
