"""Finds flows that wait far longer than usual."""

import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Final

from postroom.base.formatting import format_duration, pluralize
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.delays import overdue_waits, usual_wait
from postroom.base.problem import Problem
from postroom.base.text.printable import safe
from postroom.brokers.base import Broker
from postroom.core.queues.roles import has_flows
from postroom.extensions.flows import waits
from postroom.extensions.flows.record import NOTIFIED, stored_in
from postroom.extensions.results.flow_rows import FlowRows, find_flow_rows
from postroom.extensions.results.states import FlowState

MAX_READ: Final = 2000
"""The number of a queue's waiting flows that are read: those that have waited longest."""


def find_overdue_flows(broker: Broker, queues: Collection[str]) -> list[Problem]:
    """Returns a problem for each of these queues whose flows wait far longer than usual for a step or a notification.
    Raises PostroomError."""
    with_flows = [queue for queue in queues if has_flows(queue, queues)]
    tables = {queue: find_flow_rows(broker, queue) for queue in with_flows}
    return [problem for queue, stored in tables.items() if stored for problem in _of_queue(queue, stored)]


def _of_queue(queue: str, stored: FlowRows) -> Iterator[Problem]:
    usual = {kind: usual_wait(seconds) for kind, seconds in waits.samples(stored.table, queue).items()}
    rows = stored.flows(FlowState.WAITING, MAX_READ) if usual else []
    now, ages = time.time(), defaultdict[str, list[float]](list)
    for _, row in rows:
        record = stored_in(row).record
        # A loop that waits for its next notification without a timeout, as a debounce does, may never get another.
        is_idle = record.turn and record.suspension.notifications and record.suspension.until is None
        if not is_idle:
            ages[waits.kind_of(record.step)].append(now - row.at)
    overdue = {
        kind: overdue_waits(its, normal) for kind, its in ages.items() if (normal := usual.get(kind)) is not None
    }
    kind = max(overdue, key=lambda kind: len(overdue[kind]), default="")
    if not (found := overdue.get(kind)):
        return
    awaited = f"the notification {kind.removeprefix(NOTIFIED)}" if kind.startswith(NOTIFIED) else f"the step {kind}"
    what = (
        f"{'at least ' if len(rows) == MAX_READ else ''}{pluralize(len(found), 'flow')} waiting for {safe(awaited)} "
        f"for up to {format_duration(max(found))}, although that usually takes at most {format_duration(usual[kind])}"
    )
    if younger := len(ages[kind]) - len(found):
        what += f"; {younger:,} more began to wait for it later"
    command, since = f"postroom flows {queue}", now - max(found)
    yield Problem(Level.WARNING, CheckState.FLOWS_WAITING, queue, what, command, queue, count=len(found), since=since)
