"""Finds flows that wait far longer than usual."""

import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Final

from postroom.base.formatting import count_with_verb, describe_duration
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.delays import overdue_waits, usual_wait
from postroom.base.problem import Problem
from postroom.base.text.printable import safe
from postroom.base.text.shell import shell_command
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
    rows_by_queue = {queue: find_flow_rows(broker, queue) for queue in queues if has_flows(queue, queues)}
    problems: list[Problem] = []
    for queue, flow_rows in rows_by_queue.items():
        if flow_rows:
            problems += _find_in_queue(queue, flow_rows)
    return problems


def _find_in_queue(queue: str, flow_rows: FlowRows) -> Iterator[Problem]:
    """Yields a problem about the step or notification for which the most flows are overdue, if any are."""
    usual_waits = {kind: usual_wait(seconds) for kind, seconds in waits.samples(flow_rows.table, queue).items()}
    if not usual_waits:
        return
    rows = flow_rows.flows(FlowState.WAITING, MAX_READ)
    now = time.time()
    ages_by_kind: defaultdict[str, list[float]] = defaultdict(list)
    for _, row in rows:
        record = stored_in(row).record
        # A loop that waits for its next notification without a timeout, as a debounce does, may never get another.
        is_idle = record.turn and record.suspension.notifications and record.suspension.until is None
        if not is_idle:
            ages_by_kind[waits.kind_of(record.step)].append(now - row.at)

    overdue_by_kind = {}
    for kind, ages in ages_by_kind.items():
        usual_seconds = usual_waits.get(kind)
        if usual_seconds is not None:
            overdue_by_kind[kind] = overdue_waits(ages, usual_seconds)
    if not any(overdue_by_kind.values()):
        return
    worst_kind = max(overdue_by_kind, key=lambda kind: len(overdue_by_kind[kind]))
    overdue_count = len(overdue_by_kind[worst_kind])
    longest_wait = max(overdue_by_kind[worst_kind])

    description = (
        f"{count_with_verb(overdue_count, 'flow')} waiting too long for {safe(_describe_wait(worst_kind))}."
        f" The longest wait is {describe_duration(longest_wait)},"
        f" and it usually takes at most {describe_duration(usual_waits[worst_kind] or 0)}."
    )
    if len(rows) == MAX_READ:
        description = f"At least {description}"
    younger_count = len(ages_by_kind[worst_kind]) - overdue_count
    if younger_count:
        description += f" {younger_count:,} more began to wait for it later."
    yield Problem.of_queue(
        queue,
        level=Level.WARNING,
        state=CheckState.FLOWS_WAITING,
        what=description,
        remedy=shell_command(t"postroom flows {queue}"),
        count=overdue_count,
        since=now - longest_wait,
    )


def _describe_wait(kind: str) -> str:
    if kind.startswith(NOTIFIED):
        return f"the notification {kind.removeprefix(NOTIFIED)}"
    return f"the step {kind}"
