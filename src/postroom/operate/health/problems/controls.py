"""Finds forgotten pauses of keys, and limits that were set at run time and no longer have an effect."""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from postroom.base.formatting import describe_duration, pluralize
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.controls import Control
from postroom.base.policy.delays import is_old_pause
from postroom.base.problem import Problem
from postroom.base.text.printable import safe
from postroom.base.text.shell import shell_command
from postroom.brokers.base import Broker
from postroom.core.queues.roles import owning_queue
from postroom.operate.events.audit import audit_entries
from postroom.operate.health.check_texts import describe_waiting, key_noun, with_key
from postroom.operate.health.listing import ListedQueue
from postroom.operate.limits import PAGE_SIZE, paused_keys, unused_controls

MAX_AUDIT_ENTRIES: Final = 200
"""The number of a queue's latest changes among which a pause's author is looked for."""
MAX_AUDIT_SKEW: Final = 60.0
"""An entry that is this many seconds older than a pause belongs to an earlier one."""


def find_control_problems(broker: Broker, states: Mapping[str, ListedQueue]) -> Iterator[Problem]:
    """Yields the problems of these queues. Raises BrokerError."""
    store = broker.controls
    if store is None:
        return
    pauses_by_queue = {queue: paused_keys(store, queue) for queue in store.queues() if queue in states}
    for queue, pauses in pauses_by_queue.items():
        # A flow owns further queues. Their pauses are reported once, for the flow's own queue.
        owner = owning_queue(queue)
        is_reported_by_owner = owner != queue and bool(pauses_by_queue.get(owner))
        if pauses and not is_reported_by_owner:
            owned_queues = [name for name in pauses_by_queue if queue in (name, owning_queue(name))]
            waiting_events = sum(states[name].paused_by_key for name in owned_queues)
            yield from _find_old_pause(broker, pauses, waiting_events)
        if owner == queue:
            ignored_controls = unused_controls(store, queue)
            if ignored_controls:
                yield _make_unused_limits_problem(queue, ignored_controls)


def _make_unused_limits_problem(queue: str, controls: Sequence[Control]) -> Problem:
    description = (
        f"The queue ignores {_format_control_count(controls, 'run-time setting')}. Its keys are declared differently"
        " now. Set the limits or pauses again for the new keys, and remove the unused ones."
    )
    return Problem.of_queue(
        queue,
        Level.WARNING,
        CheckState.UNUSED_LIMITS,
        description,
        shell_command(t"postroom limits {queue}"),
        count=len(controls),
    )


def _find_old_pause(broker: Broker, pauses: Sequence[Control], waiting_events: int) -> Iterator[Problem]:
    """Yields a problem if the oldest of a queue's pauses, which comes first, may have been forgotten."""
    oldest_pause = pauses[0]
    queue = oldest_pause.queue
    age = time.time() - oldest_pause.changed_at
    if not is_old_pause(age, waiting_events, oldest_age=None):
        return
    noun = key_noun(queue)
    description = f"One {noun} was paused {describe_duration(age)} ago{_describe_author(broker, oldest_pause)}."
    if len(pauses) > 1:
        description += f" The queue has {_format_control_count(pauses, f'paused {noun}')}."
    problem = Problem.of_queue(
        queue,
        level=Level.WARNING,
        state=CheckState.OLD_KEY_PAUSE,
        what=f"{description} {describe_waiting(waiting_events)}",
        remedy=shell_command(t"postroom limits {queue}"),
        count=waiting_events,
        since=oldest_pause.changed_at,
    )
    yield with_key(problem, oldest_pause.key)


def _describe_author(broker: Broker, pause: Control) -> str:
    """Returns a phrase that says who paused the key and why, or an empty string if the audit log has no entry."""
    for entry in audit_entries(broker, MAX_AUDIT_ENTRIES, pause.queue):
        is_recent = entry.at > pause.changed_at - MAX_AUDIT_SKEW
        if entry.action == "pause_key" and entry.key == safe(pause.key) and is_recent:
            if entry.reason:
                return f' by {entry.who} ("{entry.reason}")'
            return f" by {entry.who}"
    return ""


def _format_control_count(controls: Sequence[Control], noun: str) -> str:
    text = pluralize(len(controls), noun)
    if len(controls) == PAGE_SIZE:  # Only one page was read, so there may be more.
        return f"at least {text}"
    return text
