"""Describes a queue's lines for the reports of its consumers."""

import math

from postroom.base.policy.key_rules import ORDER, QUEUE
from postroom.base.policy.report import BusyKey, KeyBacklog, KeyWait

from .lines import Lines
from .rows import Deferral, KeyState


def backlog_of(lines: Lines) -> KeyBacklog:
    """Returns the state of the lines at the end of their last round."""
    head = lines.head
    busiest = [_busy_key(lines, name, state) for name, state in head.busiest.items()]
    has_timer = head.root.count > 0 and lines.next_timer < math.inf
    debounced, retrying = (head.deferrals.get(deferral, 0) for deferral in (Deferral.DEBOUNCE, Deferral.RETRY))
    behind_retries = max(0, head.behind_retries - retrying)
    return KeyBacklog(head.root.count + head.duplicates, debounced, retrying, behind_retries, has_timer, busiest)


def _busy_key(lines: Lines, name: str, state: KeyState) -> BusyKey:
    limits, root = lines.rules.limits(), lines.head.root
    until = None
    if state.deferral is not None:
        reason, until = KeyWait(state.deferral.value), state.deferred_until
    elif 0 < limits[name[:1]][0] <= state.running:
        reason = KeyWait.ORDER if name[:1] == ORDER else KeyWait.LIMIT
    elif state.next_start > lines.now:
        reason, until = KeyWait.RATE, state.next_start
    elif 0 < limits[QUEUE][0] <= sum(root.running.values()):
        reason = KeyWait.QUEUE_LIMIT
    elif root.next_start > lines.now:
        reason = KeyWait.QUEUE_RATE
    else:
        reason = KeyWait.TURN
    seconds = None if until is None else max(0.0, until - lines.now)
    return BusyKey(name[1:], state.count, state.running, reason, seconds)
