"""Where flows stand."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom import Bury, Run, StepFailed, flow, notify_flow, queue_json_publish
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.errors import PostroomError
from postroom.extensions.flows.machine import Buried, Delivered, Suspends
from postroom.extensions.flows.record import Suspension
from postroom.extensions.flows.store import FlowStore
from postroom.extensions.results.states import StepState
from postroom.operate import flows
from postroom.operate.flow_details import Step, look
from postroom.operate.flows import Flow
from postroom.operate.listing import ListedQueue, Listing, with_flows
from postroom.runtime import runtime
from postroom.runtime.runtime import broker
from postroom.testing.room import Room
from postroom.wire.message import Message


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
    its = flows.find(broker(), "shop", event)
    assert its is not None
    return its


def steps(event: str) -> dict[str, Step]:
    its = look(broker(), "shop", event)
    assert its is not None
    return {step.name: step for step in its.steps}


def test_what_a_flow_has_done_and_what_it_waits_for(postroom: Room) -> None:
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
    notify_flow("shop", event, "paid")
    postroom.drain()
    told = steps(event)
    assert set(told) == {"pay", "notification paid", "wait_for seen", "sleep", "pack", "wait_for <b>"}
    assert (told["wait_for <b>"].state, told["wait_for <b>"].until) == ("begun", None)
    assert told["pay"].result == '"a is paid"'
    assert (told["wait_for seen"].state, told["wait_for seen"].error) == ("failed", "TimeoutError")
    parts = told["pack"]
    assert (parts.state, parts.done, parts.items, parts.error) == ("failed", 3, 3, "LookupError: no part 2")
    assert 'raise LookupError("no part 2")' in parts.traceback
    assert (found(event).state, found(event).notification) == ("waiting", "<b>")
    assert flows.counts(broker(), ["shop", "other"]) == {"shop": {"waiting": 1}}

    notify_flow("shop", event, "<b>")
    postroom.drain(raises=False)
    assert (found(event).state, found(event).error) == (
        "dead",
        "it failed: StepFailed: step 'pack#2' failed: LookupError: no part 2",
    )
    assert (steps(event)["pack#2"].state, steps(event)["pack#2"].done) == ("failed", 2)


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Broker]:
    """A broker that writes to a disk."""
    if request.param == "sqlite":
        its = connect(f"sqlite:///{tmp_path}/postroom.db")
    else:
        server = request.getfixturevalue("postgres_server")
        server.create("flows")
        its = connect(server.address("flows"))
    yield its
    its.close()


def test_flows_are_listed_counted_and_found(stored: Broker) -> None:
    write_flows(stored)
    assert flows.counts(stored, ["shop", "other"]) == {"shop": {"dead": 1, "waiting": 3, "sleeping": 1}}
    listing = with_flows(stored, Listing([ListedQueue("shop", None)], None))
    assert [each.waiting_flows for each in listing.queues] == [3]
    listed = flows.latest(stored, "shop", 2)
    assert [(each.id, each.state) for each in listed] == [
        ("order-d", "dead"),
        ("order-1", "waiting"),
        ("order-2", "waiting"),
        ("order-s", "sleeping"),
    ]
    assert listed[0].error == "no \x1b money"
    assert listed[3].until == 5e9
    assert flows.find(stored, "shop", "order-d") == flows.find(stored, "shop", "order-d")
    assert flows.find(stored, "other", "order-1") is None
    assert flows.find(stored, "shop", "order-4") is None
    with pytest.raises(PostroomError, match=r"order-\w and order-\w among them"):
        flows.find(stored, "shop", "order-")
    one = look(stored, "shop", "order-1")
    assert one is not None
    assert one.flow.step == "parse"
    (step,) = one.steps
    assert (step.state, step.done, step.items) == ("begun", 17, 1000)


def write_flows(to: Broker) -> None:
    """Stores three flows that wait, one that sleeps, and a dead one. A drain would not leave them in these states."""
    to.declare("shop")
    store, parsing = FlowStore("shop", to), Suspends("lease", Suspension("parse", 1000))
    inputs = {
        **dict.fromkeys(("order-1", "order-2", "order-3"), parsing),
        "order-s": Suspends("lease", Suspension("sleep", until=5e9)),
        "order-d": Buried(Message("order-d", b"1", {}, 1.0), "no \x1b money"),
    }
    for name, arrived in inputs.items():
        running, _ = store.apply(name, None, Delivered("shop", Message(name, b"1", {}, 1.0), "lease"))
        store.apply(name, running, arrived)
    store.results.add("order-1", "parse", 0, StepState.STARTED, "shop:parse 1", b"1000")
    for item in range(1, 18):
        store.results.add("order-1", "parse", item, StepState.DONE, "", b"1")
