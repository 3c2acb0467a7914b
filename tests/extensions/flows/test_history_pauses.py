"""A deploy that changes a flow's sleeps and waits makes none of them end early, or take another's notification."""

import json
from datetime import timedelta
from itertools import count
from pathlib import Path

import pytest

from postroom import Queue, event_status, flow, notify_flow, queue_json_publish
from postroom.base.wire.message import Message
from postroom.core.runtime.runtime import broker
from tests.extensions.flows.effects import do, effects, requeue


@pytest.fixture
def deploy(postroom):
    """Returns a function that runs a flow's old code for a minute, and its new code for a day."""

    def deploy(old, new, *values):
        deploy.code = old

        @flow(Queue("shop", int, max_attempts=1))
        def close(run, account):
            deploy.code(run)
            run.step(do, "delete")

        queue_json_publish("shop", 7, event_id="7")
        for name, value in values:
            notify_flow("shop", "7", name, value)
        postroom.advance(60)
        deploy.code, deploy.had_asked = new, "ask" in effects
        notify_flow("shop", "7", "go")
        postroom.advance(timedelta(days=1), raises=False)
        return event_status("shop", "7")

    return deploy


def ask(run):
    run.step(do, "ask")


REFUSED = {
    "a sleep before a step is removed": (
        lambda run: (run.sleep(1), ask(run), run.wait_for("go"), run.sleep(days=30)),
        lambda run: (ask(run), run.wait_for("go"), run.sleep(days=30)),
    ),
    "the first of two adjacent sleeps is removed": (
        lambda run: (run.sleep(hours=1), run.sleep(days=30)),
        lambda run: run.sleep(days=30),
    ),
    "a sleep is added before a step": (
        lambda run: (ask(run), run.sleep(1), run.wait_for("go")),
        lambda run: (run.sleep(days=30), ask(run), run.sleep(1), run.wait_for("go")),
    ),
    "a wait before a step is removed": (
        lambda run: (run.wait_for("yes"), ask(run), run.wait_for("go"), run.wait_for("yes")),
        lambda run: (ask(run), run.wait_for("go"), run.wait_for("yes")),
    ),
    "a removed wait has taken what a new one awaits": (
        lambda run: (run.wait_for("yes"), ask(run), run.wait_for("go"), run.wait_for_any("yes", "no")),
        lambda run: (ask(run), run.wait_for("go"), run.wait_for_any("yes", "no")),
    ),
    "a wait is added before a step": (
        lambda run: (ask(run), run.wait_for("yes"), run.wait_for("go")),
        lambda run: (run.wait_for("yes"), ask(run), run.wait_for("yes"), run.wait_for("go")),
    ),
}


@pytest.mark.parametrize(("old", "new"), REFUSED.values(), ids=REFUSED)
def test_a_shift_is_refused_until_it_is_undone(postroom, deploy, old, new):
    status = deploy(old, new, ("yes", 1))
    assert "FlowChanged" in status.error
    assert "a sleep or a wait was added, removed or moved" in status.error
    assert effects == (["ask"] if deploy.had_asked else [])
    deploy.code = old
    requeue("shop")
    notify_flow("shop", "7", "yes")
    postroom.advance(timedelta(days=31))
    assert effects.count("delete") == 1


@pytest.mark.parametrize(
    "old",
    [lambda run: run.sleep(hours=1), lambda run: (run.sleep(hours=1), ask(run), run.sleep(hours=1))],
    ids=["the step is added", "the sleep is removed"],
)
def test_no_step_runs_before_the_current_sleep(deploy, old):
    status = deploy(old, lambda run: (ask(run), run.sleep(hours=1)))
    assert "step 'sleep' has begun, and the new step 'do' would run before it" in status.error
    assert effects == []


def test_a_finished_wait_never_returns_the_value_of_a_removed_one(deploy):
    def later(run):
        run.step(do, run.wait_for_any("yes", "no")[1])
        run.wait_for("go")

    status = deploy(lambda run: (run.wait_for("yes"), later(run)), later, ("yes", "first"), ("yes", "second"))
    assert "FlowChanged" in status.error
    assert effects == ["second"]


ACCEPTED = {
    "a sleep gets another spelling": (lambda run: run.sleep(3600), lambda run: run.sleep("1h")),
    "a sleep gets another duration": (lambda run: run.sleep(hours=1), lambda run: run.sleep(hours=48)),
    "a step is added after the current sleep": (
        lambda run: run.sleep(hours=1),
        lambda run: (run.sleep(hours=1), ask(run)),
    ),
    "a step before a sleep is removed": (
        lambda run: (ask(run), run.sleep(hours=1)),
        lambda run: run.sleep(hours=1),
    ),
    "the first of two equal steps is removed": (
        lambda run: (ask(run), run.sleep(1), ask(run), run.wait_for("go")),
        lambda run: (run.sleep(1), ask(run), run.wait_for("go")),
    ),
    "a sleep is removed under a patch": (
        lambda run: (run.sleep(1), ask(run), run.sleep(hours=1)),
        lambda run: (run.patched("hurry") or run.sleep(1), ask(run), run.sleep(hours=1)),
    ),
}


@pytest.mark.parametrize(("old", "new"), ACCEPTED.values(), ids=ACCEPTED)
def test_a_harmless_change_is_accepted(deploy, old, new):
    assert deploy(old, new).state == "done"


def test_a_computed_duration_is_no_change(deploy):
    hours = count(1, 100)

    def code(run):
        run.sleep(hours=next(hours))

    assert deploy(code, code).state == "done"


STORED = json.loads((Path(__file__).parent / "paused_by_0_10.json").read_text())
"""What release 0.10 has stored for ``close_account``, when one flow waited for "go" and another slept for 30 days."""
INSERT = "INSERT INTO results (queue, event, step, item, state, source, body, at) VALUES (%s,%s,%s,%s,%s,%s,%s,%s)"


def close_account(run, *, pauses=True):
    if pauses:
        run.sleep(1)
    ask(run)
    run.wait_for("go")
    run.sleep(days=30)
    run.step(do, "delete")


@pytest.mark.parametrize("account", ["waiting", "sleeping"])
@pytest.mark.parametrize(("pauses", "state", "expected"), [(True, "done", ["delete"]), (False, "dead", [])])
def test_a_flow_of_release_0_10_finishes_unless_a_sleep_is_removed(
    time_machine, postroom, account, pauses, state, expected
):
    @flow(Queue("shop", int, max_attempts=1))
    def close(run, account):
        close_account(run, pauses=pauses)

    for *columns, body, at in STORED[account]["rows"]:
        broker().results(INSERT, (*columns, body.encode(), at), True)
    time_machine.move_to(STORED["captured"])
    for body, headers, published in STORED[account]["timers"]:
        broker().publish("shop", [Message(account, body.encode(), headers, published)], 30 * 86400, 30)
    notify_flow("shop", account, "go")
    postroom.advance(timedelta(days=29), raises=False)
    assert effects == []
    postroom.advance(timedelta(days=2), raises=False)
    assert (event_status("shop", account).state, effects) == (state, expected)
