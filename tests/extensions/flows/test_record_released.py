"""Flows that the first release has begun finish on this code, and repeat no step."""

import importlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from postroom import cancel_event, event_status, list_flows, notify_flow, rewind_flow
from postroom.base.wire.message import Message
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.core.runtime.runtime import broker
from postroom.operate.events.flow_details import inspect_flow
from postroom.testing.room import Room

RELEASED = json.loads((Path(__file__).parent / "released.json").read_text())
"""What a consumer of the release ad953c2 has left in a SQLite broker, for each flow of ``tests.apps.upgraded``:
the ``effects`` so far, the ``rows`` of the table ``results``, and the ``events`` with their delays."""
CAPTURED = 1798248593.57

APP, QUEUE, CHILDREN = "tests.apps.upgraded", "upgraded", "upgraded_parcels"
INSERT = "INSERT INTO results (queue, event, step, item, state, source, body, at) VALUES (%s,%s,%s,%s,%s,%s,%s,%s)"
CALLABLES = ["partial 1", "partial 2", "lambda 1", "lambda 2", "local", "method", "class method", "object"]


@pytest.fixture
def effects(postroom: Room) -> Iterator[list[tuple[str, str]]]:
    """The effects of the steps that run after the upgrade."""
    yield importlib.import_module(APP).effects
    del sys.modules[APP]


def restore(order: str) -> None:
    own_broker = broker()
    own_broker.advance(CAPTURED - own_broker.clock())
    for *columns, body, at in RELEASED[order]["rows"]:
        own_broker.results(INSERT, (*columns, body.encode(), at), True)
    for queue, delay, is_dead, event_id, body, headers, published in RELEASED[order]["events"]:
        message = Message(event_id, body.encode(), dict(headers), published)
        if is_dead:
            own_broker.queue(queue).dead.append(message)
        else:
            own_broker.publish(queue, [message], delay, 30)


def requeue(queue: str) -> None:
    assert broker().sweep_dead(queue, lambda _: SweepAction.REQUEUE)[SweepAction.REQUEUE] == 1


def assert_nothing_is_left() -> None:
    assert list_flows(QUEUE) == list_flows(CHILDREN) == []
    assert broker().figures(QUEUE).dead == 0


def notified(order: str) -> None:
    notify_flow(QUEUE, order, "paid", "new")


def requeued(order: str) -> None:
    requeue(QUEUE)


FINISHING = [
    ("sleeps", None, [], None),
    ("waits.notified", notified, [], "new"),
    ("waits.queued", None, [], "old"),
    ("waits.unborn", None, ["charge"], "old"),
    ("waits.woken", None, [], "old"),
    ("deadline.notified", notified, [], "new"),
    ("deadline.timed_out", None, [], "timed out"),
    ("deadline.queued", None, [], "old"),
    ("deadline.woken", None, [], "old"),
    ("early", None, [], [None, "old"]),
    ("loops", notified, ["turn 2"], [["old", "turn 0"], ["old", "turn 1"], ["new", "turn 2"]]),
    ("reminds", notified, [], ["timed out", "remind", "new"]),
    ("twice", notified, [], ["old", "between", "new"]),
    ("parallel", None, ["pack 2"], [1, 2, 3]),
    ("queue", None, ["label"], "label"),
    ("child", None, [], None),
    ("backoff", None, ["reserve"], "reserve"),
    ("dead", requeued, ["reserve"], "reserve"),
    ("dead_item", requeued, ["pack 2"], [1, 2, 3]),
    ("dead_child", requeued, ["reserve"], "reserve"),
    ("callables", notified, ["partial 3", "lambda 3"], [*CALLABLES, ["all 1", 1], "new", "partial 3", "lambda 3"]),
    ("caught", notified, [], ["declined", "new"]),
]


@pytest.mark.parametrize(("order", "act", "remaining", "result"), FINISHING, ids=[each[0] for each in FINISHING])
def test_a_flow_finishes(
    postroom: Room, effects: list[tuple[str, str]], order: str, act: Any, remaining: list[str], result: Any
) -> None:
    restore(order)
    assert inspect_flow(broker(), QUEUE, order) is not None
    if act is not None:
        act(order)
    postroom.drain()
    assert [what for _, what in effects] == [*remaining, "ship"]
    status = event_status(QUEUE, order)
    assert (status.state, status.result) == ("done", result)
    assert_nothing_is_left()


@pytest.mark.parametrize("order", [order for order in RELEASED if "cancel" in order])
def test_a_flow_is_cancelled(postroom: Room, effects: list[tuple[str, str]], order: str) -> None:
    restore(order)
    if order.endswith(".cancelled"):
        assert cancel_event(QUEUE, order)
    postroom.drain()
    assert effects == []
    assert [flow.id for flow in list_flows(QUEUE, "cancelled")] == [order]
    assert_nothing_is_left()


@pytest.mark.parametrize("order", ["sleeps.cancelled", "backoff.cancelled"])
def test_a_cancellation_does_not_wait_for_the_delayed_event(
    postroom: Room, effects: list[tuple[str, str]], order: str
) -> None:
    restore(order)
    assert cancel_event(QUEUE, order)
    postroom.drain()
    assert broker().clock() < CAPTURED + 600


@pytest.mark.parametrize("queues", [(CHILDREN, QUEUE), (QUEUE, CHILDREN)])
def test_a_dead_child_and_its_parent_are_both_requeued(
    postroom: Room, effects: list[tuple[str, str]], queues: tuple[str, str]
) -> None:
    restore("dead_child.requeued_first")
    for queue in queues:
        requeue(queue)
        postroom.drain()
    assert [what for _, what in effects] == ["reserve", "ship"]
    assert_nothing_is_left()


@pytest.mark.parametrize("order", ["dead", "waits.notified"])
def test_a_flow_is_rewound(postroom: Room, effects: list[tuple[str, str]], order: str) -> None:
    restore(order)
    rewind_flow(QUEUE, order, "charge")
    notified(order)
    postroom.drain()
    assert [what for _, what in effects if what != "reserve"] == ["charge", "ship"]
    assert_nothing_is_left()
