"""Finds what a pause does to the queues: the steps that it postpones, and the backlog that it leaves behind."""

import time
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from postroom.base.formatting import describe_duration
from postroom.base.policy.backlog import FLOOD_SHARE
from postroom.base.policy.checks import CheckState
from postroom.base.policy.controls import Setting
from postroom.base.problem import Problem
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.base import Broker
from postroom.operate.events.audit import AuditEntry, audit_entries
from postroom.operate.health.check_texts import with_more_waiting
from postroom.operate.health.delayed import DelayedCounter
from postroom.operate.health.listing import ListedQueue

AUDIT_SAMPLE: Final = 1000
"""The number of the audit log's latest entries among which pauses are looked for."""
RESUME_DELAY: Final = 5.0
"""Seconds after a resume within which the consumers notice a backlog. During the pause, they find the queue empty."""
MIN_PAUSE_SHARE: Final = 0.05
"""The share of a backlog's age that a pause must have lasted to be its cause."""


class EndedPause(Struct, frozen=True):
    """The Unix times of a pause and of its resume."""

    began: float
    ended: float


def with_postponed_steps(
    problems: list[Problem], counter: DelayedCounter, states: Sequence[ListedQueue]
) -> list[Problem]:
    """Returns the problems, of which that of a paused flow also counts its steps in the queues of other jobs."""
    pause_states = (CheckState.PAUSED, CheckState.OLD_PAUSE)
    if not any(problem.state in pause_states for problem in problems):
        return problems
    all_counts = counter.count([state for state in states if not state.figures_or_empty.paused]).values()

    def add_steps(problem: Problem) -> Problem:
        queue_counts = [counts for counts in all_counts if problem.queue in counts.paused_with]
        if problem.state not in pause_states or not queue_counts:
            return problem
        step_count = sum(counts.paused_with[problem.queue] for counts in queue_counts)
        return with_more_waiting(problem, step_count, is_lower_bound=any(counts.unread for counts in queue_counts))

    return [add_steps(problem) for problem in problems]


def read_pause_entries(broker: Broker) -> list[AuditEntry]:
    """Returns the recent pauses and resumes of whole queues, oldest first. Raises BrokerError."""
    entries = audit_entries(broker, AUDIT_SAMPLE)
    return [entry for entry in reversed(entries) if entry.action in ("pause", "resume") and not entry.key]


def find_last_pause(entries: Sequence[AuditEntry], queue: str) -> EndedPause | None:
    """Returns the last period in which the queue was paused, by itself or with all queues."""
    last_pause = None
    paused_names: set[str] = set()
    began = 0.0
    for entry in entries:
        if entry.queue not in (queue, ALL_QUEUES):
            continue
        if entry.action == "pause":
            if not paused_names:
                began = entry.at
            paused_names.add(entry.queue)
        elif entry.queue in paused_names:
            paused_names.remove(entry.queue)
            last_pause = EndedPause(began, entry.at)
    return last_pause


def find_key_resume(broker: Broker, queue: str, key: str, since: float) -> float | None:
    """Returns the Unix time at which a key was resumed, unless that was before the backlog that began at ``since``.
    Raises BrokerError."""
    controls = [] if broker.controls is None else broker.controls.of_keys(queue, [key])
    for control in controls:
        is_resume = control.setting is Setting.PAUSED and control.value is None
        if is_resume and since <= control.changed_at + RESUME_DELAY:
            return control.changed_at
    return None


def describe_pause_as_cause(pause: EndedPause | None, sample: Sequence[Message] | None, since: float) -> str:
    """Returns a sentence if a pause explains the backlog that began at the Unix time ``since``, and otherwise an
    empty string. ``pause`` is the queue's last one, and ``sample`` has its next events, if the broker shows them."""
    now = time.time()
    if pause is not None:
        duration = pause.ended - pause.began
        has_caught_up_since = since > pause.ended + RESUME_DELAY
        if not has_caught_up_since and duration >= MIN_PAUSE_SHARE * (now - since):
            ago = describe_duration(now - pause.ended)
            return f"The cause is a pause of {describe_duration(duration)}, which ended {ago} ago."
    if sample and sum(h.PAUSED in event.headers for event in sample) >= FLOOD_SHARE * len(sample):
        return "The cause is a pause of the flow that these jobs belong to."
    return ""
