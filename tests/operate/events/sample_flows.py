"""Stores flows in various states."""

from postroom.base.wire.message import Message
from postroom.brokers.base import Broker
from postroom.extensions.flows.machine import BuryInput, DeliveryInput, SuspendInput
from postroom.extensions.flows.record import Suspension
from postroom.extensions.flows.store import FlowStore
from postroom.extensions.results.states import StepState


def write_flows(broker: Broker) -> None:
    """Stores three flows that wait, one that sleeps, and a dead one. A drain would not leave them in these states."""
    broker.declare("shop")
    store, parse_input = FlowStore("shop", broker), SuspendInput("lease", Suspension("parse", 1000))
    inputs = {
        **dict.fromkeys(("order-1", "order-2", "order-3"), parse_input),
        "order-s": SuspendInput("lease", Suspension("sleep", until=5e9)),
        "order-d": BuryInput(Message("order-d", b"1", {}, 1.0), "no \x1b money"),
    }
    for flow_id, flow_input in inputs.items():
        flow, _ = store.apply(flow_id, None, DeliveryInput("shop", Message(flow_id, b"1", {}, 1.0), "lease"))
        store.apply(flow_id, flow, flow_input)
    store.results.add("order-1", "parse", 0, StepState.STARTED, "shop:parse 1", b"1000")
    for item in range(1, 18):
        store.results.add("order-1", "parse", item, StepState.DONE, "", b"1")
