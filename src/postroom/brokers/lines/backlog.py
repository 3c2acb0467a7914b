"""Describes a queue's lines, for the reports of its consumers and for the status of an event."""

import math
from collections.abc import Callable

from msgspec import msgpack

from postroom.base.policy.key_rules import ORDER, QUEUE, unique_key
from postroom.base.policy.report import BusyKey, KeyBacklog, KeyWait
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState
from postroom.brokers.interface.inspection import InspectedEvent

from .lines import Lines
from .rows import HEAD, Deferral, KeyState, Line, decode_head
from .tree import leaf


def describe_backlog(lines: Lines) -> KeyBacklog:
    """Returns the state of the lines at the end of their last round."""
    head = lines.head
    busiest = [_describe_key(lines, name, state) for name, state in head.busiest.items()]
    has_timer = head.root.count > 0 and lines.next_timer < math.inf
    debounced, retrying = (head.deferrals.get(deferral, 0) for deferral in (Deferral.DEBOUNCE, Deferral.RETRY))
    behind_retries = max(0, head.behind_retries - retrying)
    return KeyBacklog(
        waiting=head.root.count + head.duplicates,
        debounced=debounced,
        retrying=retrying,
        behind_retries=behind_retries,
        has_timer=has_timer,
        busiest=busiest,
        paused=head.paused,
        total=lines.limits.get(QUEUE),
    )


def _describe_key(lines: Lines, name: str, state: KeyState) -> BusyKey:
    limits, root = lines.limits.get(name), lines.head.root
    until = None
    if limits.is_paused:
        reason = KeyWait.PAUSE
    elif state.held_until > lines.now:
        reason, until = KeyWait.HOLD, state.held_until
    elif state.deferral is not None:
        reason, until = KeyWait(state.deferral.value), state.deferred_until
    elif 0 < limits.at_once <= state.running:
        reason = KeyWait.ORDER if name[:1] == ORDER else KeyWait.LIMIT
    elif state.next_start > lines.now:
        reason, until = KeyWait.RATE, state.next_start
    elif 0 < lines.limits.get(QUEUE).at_once <= sum(root.running.values()):
        reason = KeyWait.QUEUE_LIMIT
    elif root.next_start > lines.now:
        reason = KeyWait.QUEUE_RATE
    else:
        reason = KeyWait.TURN
    seconds = None if until is None else max(0.0, until - lines.now)
    return BusyKey(name[1:], state.count, state.running, reason, seconds, limits)


def apply_debounce(found: InspectedEvent, read_row: Callable[[str], bytes | None], now: float) -> InspectedEvent:
    """Returns a ready event as delayed if it waits out its debounce. ``read_row`` reads a row of its lines."""
    message = found.message
    if found.state is not EventState.READY or unique_key(message.headers) is None:
        return found
    seconds = _find_debounce_end(message, read_row) - now
    return InspectedEvent(EventState.DELAYED, message, seconds) if seconds > 0 else found


def _find_debounce_end(message: Message, read_row: Callable[[str], bytes | None]) -> float:
    head = decode_head(read_row(HEAD))
    uniqueness = None if head is None else head.rules.uniqueness_of(message.headers)
    if head is None or uniqueness is None or not uniqueness.debounce:
        return 0.0
    state = read_row(leaf(head.rules.path_of(message.headers)))
    line = Line() if state is None else msgpack.decode(state, type=Line)
    if line.kept is not None and line.kept.published >= message.published:
        return line.deferred_until
    is_retry = h.GENERATION in message.headers
    return 0.0 if is_retry else message.published + uniqueness.debounce  # No worker has filed it yet.
