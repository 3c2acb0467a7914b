"""Finds forgotten pauses of keys, and limits that were set at run time and no longer have an effect."""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from postroom.base.formatting import format_duration, pluralize, truncate
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.controls import Control
from postroom.base.policy.delays import is_old_pause
from postroom.base.problem import Problem
from postroom.base.text.printable import safe
from postroom.brokers.base import Broker
from postroom.core.queues.roles import owning_queue
from postroom.operate.events.audit import audit_entries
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
    pauses = {queue: paused_keys(store, queue) for queue in store.queues() if queue in states}
    for queue, of_queue in pauses.items():
        owner = owning_queue(queue)
        follows_flow = owner != queue and bool(pauses.get(owner))
        if of_queue and not follows_flow:
            parts = [states[name] for name in pauses if queue in (name, owning_queue(name))]
            yield from _old_pause(broker, of_queue, waiting=sum(part.paused_by_key for part in parts))
        if owner == queue and (unused := unused_controls(store, queue)):
            what = f"its keys are declared differently now, so it ignores {_count(unused, 'run-time setting')}"
            command = f"postroom limits {queue}"
            yield Problem(Level.WARNING, CheckState.UNUSED_LIMITS, queue, what, command, queue, count=len(unused))


def _old_pause(broker: Broker, pauses: Sequence[Control], waiting: int) -> Iterator[Problem]:
    oldest = pauses[0]
    queue, age = oldest.queue, time.time() - oldest.changed_at
    if not is_old_pause(age, waiting, oldest_age=None):
        return
    what = f"it has {_count(pauses, 'paused key')} with {pluralize(waiting, 'job')} waiting"
    yield Problem(
        Level.WARNING,
        CheckState.OLD_KEY_PAUSE,
        queue,
        f"{what}: {'it' if len(pauses) == 1 else 'the first'} was paused {format_duration(age)} "
        f"ago{_author(broker, oldest)}",
        f"postroom limits {queue}",
        queue,
        count=waiting,
        since=oldest.changed_at,
        private=f"that key is {safe(truncate(oldest.key, 200))}",
    )


def _author(broker: Broker, pause: Control) -> str:
    for entry in audit_entries(broker, MAX_AUDIT_ENTRIES, pause.queue):
        is_recent = entry.at > pause.changed_at - MAX_AUDIT_SKEW
        if entry.action == "pause_key" and entry.key == safe(pause.key) and is_recent:
            return f' by {entry.who} ("{entry.reason}")' if entry.reason else f" by {entry.who}"
    return ""


def _count(controls: Sequence[Control], noun: str) -> str:
    return f"{'at least ' if len(controls) == PAGE_SIZE else ''}{pluralize(len(controls), noun)}"
