"""Finds out whether items of an abandoned parallel step still run, so that a cancelled flow can wait for them or
interrupt them.

No item starts once its step is abandoned. Those that have started store nothing, so the consumers are asked.
"""

import time
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Final
lazy import logging

import msgspec

from postroom.base.policy.report import MAX_RUNNING, ConsumerReport
from postroom.base.signals import Retry
from postroom.base.wire.step_key import item_prefix
from postroom.extend import CancelMode, MissingQueue
from postroom.extensions.results.flow_rows import FlowRows
from postroom.extensions.results.states import StepState

from .failure import AbandonedStep
from .fingerprint import details_in
from .store import FlowStore

ANSWER_TIMEOUT: Final = 2.0
"""Seconds for which the consumers' answers are awaited."""
POLL_SHARE: Final = 0.2
"""The flow looks again after this share of the time that it has waited, within the following bounds in seconds."""
MIN_POLL_INTERVAL: Final = 1.0
MAX_POLL_INTERVAL: Final = 60.0


def wait_for_items(store: FlowStore, flow: str, step: str, queues: Collection[str]) -> None:
    """Raises Retry while an item of this step runs in one of the ``queues``, or a child flow has not ended."""
    row = store.results.one(flow, step)
    if row is None or row.state != StepState.FAILED:
        return
    # Items may have been published or retried since the step was abandoned, and release 0.8 has discarded none.
    details = details_in(row.source)
    store.discard_items(details, queues)
    prefix = item_prefix(details.seed)
    waited = time.time() - msgspec.json.decode(row.body, type=AbandonedStep).at
    has_children = any(FlowRows(store.results.table, queue).has_live_flow(prefix) for queue in details.child_queues)
    if has_children or any(_may_run(report, prefix, waited) for report in _reports(store, queues)):
        delay = min(max(MIN_POLL_INTERVAL, waited * POLL_SHARE), MAX_POLL_INTERVAL)
        raise Retry(f"the flow is cancelled, and compensates when step {step!r} has ended", after=delay)
    logging.getLogger("postroom").info(
        "%s %s is cancelled at step %r, whose unstarted items are discarded", store.queue, flow, step
    )


def interrupt_items(store: FlowStore, flow: str, step: str, queues: Collection[str]) -> None:
    """Abandons a parallel step, and interrupts those of its items that run in one of the ``queues``."""
    store.abandon(flow, step)
    row = store.results.one(flow, step)
    if row is None:
        return
    prefix = item_prefix(details_in(row.source).seed)
    for report in _reports(store, queues):
        for running in report.running:
            if running.event.startswith(prefix):
                store.call(partial(store.broker.cancel_in_hand, report.queue, running.event, CancelMode.ANY))


def _reports(store: FlowStore, queues: Collection[str]) -> list[ConsumerReport]:
    def ask() -> list[ConsumerReport]:
        consumers = {}
        for queue in queues:
            with suppress(MissingQueue):
                consumers[queue] = store.broker.figures(queue).consumers
        return store.broker.reports(consumers, ANSWER_TIMEOUT, everyone=True)

    return store.call(ask)


def _may_run(report: ConsumerReport, prefix: str, waited: float) -> bool:
    # A full report lists the oldest events, so it omits none that began before the step was abandoned, unless even
    # its newest one is that old.
    is_incomplete = len(report.running) >= MAX_RUNNING and report.running[-1].seconds > waited
    return is_incomplete or any(running.event.startswith(prefix) for running in report.running)
