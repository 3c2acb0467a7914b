"""Tests how operators inspect the state of flows."""

import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from postroom import (
    Bury,
    JobCancelled,
    Run,
    StepFailed,
    cancel_event,
    event_status,
    flow,
    idempotency_key,
    job,
    list_flows,
    notify_flow,
    queue_json_publish,
    rewind_flow,
)
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker
from postroom.errors import PostroomError, UnknownQueue
from postroom.operate.events import flows
from postroom.operate.events.flow_details import FlowStep, inspect_flow
from postroom.operate.events.flows import Flow
from postroom.operate.health.listing import ListedQueue, QueueListing, add_flow_counts
from postroom.testing.room import Room
from testbed.waiting import eventually
from tests.operate.events.sample_flows import write_flows


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


def pay(order: str) -> str:
    return f"{order} is paid"


def pack(part: int) -> int:
    if part == 2:
        try:
            raise LookupError("no part 2")
        except LookupError as error:
            raise Bury("sold out") from error
    return part


def found(event: str) -> Flow:
    flow_details = flows.find_flow(broker(), "shop", event)
    assert flow_details is not None
    return flow_details


def steps(event: str) -> dict[str, FlowStep]:
    flow_details = inspect_flow(broker(), "shop", event)
    assert flow_details is not None
    return {step.name: step for step in flow_details.steps}


@pytest.mark.medium
def test_details_show_the_finished_steps_and_the_current_wait(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: str) -> None:
        run.step(pay, order)
        run.wait_for("paid", timeout=60)
        try:
            run.wait_for("seen", timeout=60)
        except TimeoutError:
            run.sleep(days=1)
        try:
            run.each(pack, [1, 2, 3])
        except StepFailed:
            run.wait_for("<b>")
        run.each(pack, [1, 2, 3])

    event = queue_json_publish("shop", "a", event_id="order-7")
    notify_flow("shop", event, "paid", 7)
    notify_flow("shop", event, "gift")
    postroom.drain()
    shown_steps = steps(event)
    assert shown_steps["wait_for paid"].outcome == "notification paid, 7"
    assert set(shown_steps) == {
        "pay",
        "wait_for paid",
        "notification gift",
        "wait_for seen",
        "sleep",
        "pack",
        "wait_for <b>",
    }
    assert (shown_steps["wait_for <b>"].state, shown_steps["wait_for <b>"].until) == ("begun", None)
    assert shown_steps["pay"].result == '"a is paid"'
    assert (shown_steps["wait_for seen"].state, shown_steps["wait_for seen"].error) == ("failed", "TimeoutError")
    parts = shown_steps["pack"]
    assert (parts.state, parts.done, parts.items, parts.error) == ("failed", 3, 3, "LookupError: no part 2")
    assert 'raise LookupError("no part 2")' in parts.traceback
    assert (found(event).state, found(event).notification) == ("waiting", "<b>")
    assert flows.count_flows(broker(), ["shop", "other"]) == {"shop": {"waiting": 1}}

    notify_flow("shop", event, "<b>")
    postroom.drain(raises=False)
    assert (found(event).state, found(event).error) == (
        "dead",
        "it failed: StepFailed: step 'pack#2' failed: LookupError: no part 2",
    )
    assert parts.outcome == "3 of 3, 1 failed: LookupError: no part 2"
    assert steps(event)["pack#2"].state == "failed"
    assert steps(event)["pack#2"].outcome == "3 of 3, 1 failed: LookupError: no part 2"


@pytest.mark.parametrize("operation", ["wait_for paid", "sleep"])
def test_a_cancelled_wait_or_sleep_ends_with_its_cancellation(postroom: Room, operation: str) -> None:
    @flow("shop")
    def sell(run: Run, order: str) -> None:
        if operation == "sleep":
            run.sleep(days=1)
        run.wait_for("paid")

    times = []

    @job("regrets")
    def regret() -> None:
        began = steps(event)[operation].at
        eventually(lambda: time.time() > began + 0.02)
        assert cancel_event("shop", event)
        times.extend([began + 0.01, steps(event)[operation].at, time.time()])

    event = queue_json_publish("shop", "a")
    regret.with_options(delay=60).enqueue()
    postroom.drain()
    earliest, cancelled, latest = times
    assert earliest < cancelled <= latest
    assert found(event).state == "cancelled"
    assert (steps(event)[operation].state, steps(event)[operation].at) == ("cancelled", cancelled)


def test_a_wait_that_has_timed_out_ends_at_its_deadline(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: str) -> None:
        with suppress(TimeoutError):
            run.wait_for("paid", timeout=3600)

    event = queue_json_publish("shop", "a")
    postroom.drain(timeouts=False)
    deadline = found(event).until
    postroom.drain()
    assert steps(event)["wait_for paid"].at == deadline


def test_a_flow_that_ends_while_it_is_inspected_is_shown_as_ended(
    postroom: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    @flow("shop")
    def sell(run: Run, order: str) -> None:
        run.wait_for("paid")

    def find_and_let_run(*arguments: Any) -> Flow | None:
        earlier = flows.find_flow(*arguments)
        postroom.drain()
        return earlier

    event = queue_json_publish("shop", "a")
    postroom.drain()
    assert cancel_event("shop", event)
    monkeypatch.setattr("postroom.operate.events.flow_details.find_flow", find_and_let_run)
    details = inspect_flow(broker(), "shop", event)
    assert details is not None
    assert (details.flow.state, [step.name for step in details.steps]) == ("cancelled", ["wait_for paid"])


def test_a_cancelled_flow_is_shown_until_it_has_compensated(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: str) -> None:
        try:
            run.wait_for_any("paid", "declined", timeout=3600)
        except JobCancelled:
            run.wait_for("refunded")

    event = queue_json_publish("shop", "a")
    postroom.drain(timeouts=False)
    assert found(event).notifications == ["paid", "declined"]
    assert found(event).until == pytest.approx(broker().clock() + 3600, abs=60)
    assert flows.summarize_flow(found(event)).startswith("notification paid or declined, until 2")

    assert cancel_event("shop", event)
    assert flows.summarize_flow(found(event)) == "cancelled, and has yet to compensate; about to continue"
    assert (found(event).notifications, found(event).until) == ([], None)
    postroom.drain(timeouts=False)
    assert flows.summarize_flow(found(event)) == "cancelled, and has yet to compensate; notification refunded"
    assert {name: (step.state, step.until) for name, step in steps(event).items()} == {
        "wait_for declined, paid": ("cancelled", None),
        "wait_for refunded": ("begun", None),
    }
    notify_flow("shop", event, "refunded")
    postroom.drain()
    assert (found(event).state, found(event).cancelling) == ("cancelled", False)


def test_only_the_current_turn_is_shown(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: str) -> None:
        if run.patched("receipts"):
            run.step(partial(pay, order))
        run.each(partial(pack), [1])
        run.restart(run.wait_for("next"))

    event = queue_json_publish("shop", "a")
    for order in "bc":
        notify_flow("shop", event, "next", order)
    postroom.drain()
    assert found(event).turn == 2
    assert {name: (step.function, step.outcome) for name, step in steps(event).items()} == {
        "patched receipts@2": ("", "takes the new code"),
        "partial@2": (f"{__name__}:pay", '"c is paid"'),
        "each@2": (f"{__name__}:pack", "1 of 1"),
        "wait_for next@2": ("", ""),
    }


@pytest.mark.medium
def test_a_leftover_timer_does_not_hide_the_dead_letter(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: str) -> None:
        run.step(pack, 2)

    event = queue_json_publish("shop", "a")
    postroom.drain(raises=False)
    broker().publish("shop", [Message(event, b'"a"', {h.RUNNER: "earlier/timer"}, 1.0)], 3600, 30)
    flow_details = inspect_flow(broker(), "shop", event)
    assert (flow_details.flow.state, flow_details.event.state, event_status("shop", event).state) == (
        "dead",
        "dead",
        "dead",
    )


def test_flows_are_listed_by_state(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, part: int) -> None:
        run.step(pack, part)
        if part > 2:
            run.wait_for("paid")

    for name, part in {"first": 3, "dead": 2, "done": 1, "second": 4, "cancelled": 5}.items():
        queue_json_publish("shop", part, event_id=name)
        postroom.drain(raises=False)
        latest = found(name).since
        eventually(lambda: time.time() > latest + 0.002)  # noqa: B023 - the times are rounded to milliseconds
    cancel_event("shop", "cancelled")
    postroom.drain()
    assert [each.id for each in list_flows("shop")] == ["first", "dead", "second"]
    assert [each.id for each in list_flows("shop", limit=2)] == ["first", "dead"]
    assert [(each.id, each.notification) for each in list_flows("shop", "waiting", 1)] == [("first", "paid")]
    for state in ("dead", "done", "cancelled"):
        assert [(each.id, each.state) for each in list_flows("shop", state)] == [(state, state)]
    assert list_flows("shop", "running") == []
    with pytest.raises(PostroomError, match="no state 'stuck'"):
        list_flows("shop", "stuck")
    with pytest.raises(UnknownQueue):
        list_flows("nowhere")


@pytest.mark.parametrize("state", ["waiting", "dead"])
def test_a_flow_runs_again_from_a_step(postroom: Room, state: str) -> None:
    keys: list[tuple[int, str]] = []

    def note(number: int) -> None:
        keys.append((number, idempotency_key()))

    @flow("shop")
    def sell(run: Run, order: str) -> str:
        address = run.wait_for("address")
        for number in (1, 2, 3):
            run.step(note, number)
        if len(keys) == 3:
            run.wait_for("never") if state == "waiting" else run.step(pack, 2)
        return address

    event = queue_json_publish("shop", "a")
    notify_flow("shop", event, "address", "Rome")
    postroom.drain(raises=False)
    before = found(event)
    assert before.state == state
    first, second = [name for name in steps(event) if "note" in name][:2]
    rewind_flow("shop", event, second)
    assert (flows.describe_situation(found(event)), set(steps(event))) == (
        "about to continue",
        {"wait_for address", first},
    )
    assert broker().figures("shop").dead == 0
    with pytest.raises(PostroomError, match="moved on in the meantime"):
        flows.rewind_to_step(broker(), "shop", event, first, before.since)
    postroom.drain()
    assert [number for number, _ in keys] == [1, 2, 3, 2, 3]
    assert len({key for _, key in keys}) == 5
    assert event_status("shop", event).result == "Rome"


def test_the_notification_of_a_rewound_wait_is_not_shown(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: str) -> None:
        run.wait_for("approved")
        run.wait_for("paid")

    event = queue_json_publish("shop", "a")
    notify_flow("shop", event, "approved")
    postroom.drain()
    rewind_flow("shop", event, "wait_for approved")
    postroom.drain()
    assert {name: step.state for name, step in steps(event).items()} == {"wait_for approved": "begun"}


@pytest.mark.parametrize(("whole", "longer"), [("user-1", "user-12"), ("ann", "anna")])
def test_a_flow_that_has_not_begun_is_not_taken_for_one_with_a_longer_id(
    postroom: Room, whole: str, longer: str
) -> None:
    @flow("shop")
    def sell(run: Run, order: str) -> None:
        run.wait_for("paid")

    sell.with_options(job_id=longer).enqueue("a")
    postroom.drain()
    sell.with_options(job_id=whole).enqueue("b")
    assert inspect_flow(broker(), "shop", whole).flow.id == whole
    assert inspect_flow(broker(), "shop", longer[:2]).flow.id == longer


def test_an_impossible_rewind_is_refused(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: str) -> None:
        run.step(pay, order)
        run.wait_for("paid")

    event = queue_json_publish("shop", "a")
    with pytest.raises(PostroomError, match="it is unknown"):
        rewind_flow("shop", event, "pay")
    postroom.drain()
    with pytest.raises(PostroomError, match=r"no checkpoint of a step 'pays'.*pay"):
        rewind_flow("shop", event, "pays")
    notify_flow("shop", event, "paid")
    postroom.drain()
    with pytest.raises(PostroomError, match="it is done"):
        rewind_flow("shop", event, "pay")


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Broker]:
    """A broker that writes to a disk."""
    if request.param == "sqlite":
        broker = connect(f"sqlite:///{tmp_path}/postroom.db")
    else:
        server = request.getfixturevalue("postgres_server")
        server.create("flows")
        broker = connect(server.address("flows"))
    yield broker
    broker.close()


def test_flows_are_listed_counted_and_found(stored: Broker) -> None:
    write_flows(stored)
    assert flows.count_flows(stored, ["shop", "other"]) == {"shop": {"dead": 1, "waiting": 3, "sleeping": 1}}
    listing = add_flow_counts(stored, QueueListing([ListedQueue("shop", None)], None))
    assert [each.waiting_flows for each in listing.queues] == [3]
    listed = flows.flows_by_state(stored, "shop", 2)
    assert [(each.id, each.state) for each in listed] == [
        ("order-d", "dead"),
        ("order-1", "waiting"),
        ("order-2", "waiting"),
        ("order-s", "sleeping"),
    ]
    assert listed[0].error == "no \x1b money"
    assert listed[3].until == 5e9
    assert flows.find_flow(stored, "shop", "order-d") == listed[0]
    assert flows.find_flow(stored, "other", "order-1") is None
    assert flows.find_flow(stored, "shop", "order-4") is None
    with pytest.raises(PostroomError, match=r"'order-\w' of shop and 'order-\w' of shop among them"):
        flows.find_flow(stored, "shop", "order-")
    one = inspect_flow(stored, "shop", "order-1")
    assert one is not None
    assert one.flow.step == "parse"
    (step,) = one.steps
    assert (step.state, step.done, step.items) == ("begun", 17, 1000)
