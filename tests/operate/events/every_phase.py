"""Stores one job, flow or attempt in each phase that a search can display. Its id is ``is-`` and its phase."""

import time

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.states import Phase
from postroom.brokers.base import Broker
from postroom.brokers.segments import GapRow
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.extensions.flows.machine import DeliveryInput, SuspendInput
from postroom.extensions.flows.record import Suspension
from postroom.extensions.flows.store import FlowStore
from testbed.waiting import TIMEOUT

QUEUE = "phases"
WORKER_PHASES = (Phase.RUNNING, Phase.PREFETCHED)
"""These need a worker."""
STORED_PHASES = [phase.value for phase in Phase if phase not in (*WORKER_PHASES, Phase.UNKNOWN)]
ATTEMPTS = {
    "succeeded": {"outcome": "consumed"},
    "suspended": {"outcome": "consumed", "step": "sleep"},
    "cancelled": {"outcome": "dropped", "final": "cancelled"},
    "dropped": {"outcome": "dropped"},
    "failed": {"outcome": "failed"},
    "retried": {"outcome": "retried"},
    "interrupted": {"outcome": "interrupted"},
}


def store_every_phase(broker: Broker) -> None:
    broker.declare(f"{QUEUE}.signals")
    broker.publish(QUEUE, [_message("ready", {})], 0, TIMEOUT)
    delayed = [
        _message("scheduled", {}),
        _message("retrying", {h.ATTEMPTS: 1}),
        _message("sleeping", {h.RUNNER: "lease"}),
    ]
    broker.publish(QUEUE, delayed, 3600, TIMEOUT)
    if broker.other_processes:  # The broker in memory cannot import dead letters.
        broker.add_dead(QUEUE, [_message("dead", {})])
    _suspend_flow(broker, _message("sleeping", {}), Suspension("sleep", until=time.time() + 3600))
    _suspend_flow(broker, _message("waiting", {}), Suspension("parse", 10))
    history = store_of(broker)
    attempts = [
        RecordedAttempt(QUEUE, f"is-{phase}", time.time(), 0.1, **fields) for phase, fields in ATTEMPTS.items()
    ]
    history.append(history.pack(attempts), [GapRow("consumer", time.time(), time.time(), "", QUEUE)])


def _message(phase: str, headers: Headers) -> Message:
    return Message(f"is-{phase}", b"1", headers, time.time())


def _suspend_flow(broker: Broker, event: Message, suspension: Suspension) -> None:
    store = FlowStore(QUEUE, broker)
    flow, _ = store.apply(event.id, None, DeliveryInput(QUEUE, event, "lease"))
    store.apply(event.id, flow, SuspendInput("lease", suspension))
