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
    debounced = head.deferrals.get(Deferral.DEBOUNCE, 0)
    retrying = head.deferrals.get(Deferral.RETRY, 0)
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
    reason, ends_at = _find_wait(lines, name, state)
    seconds = None
    if ends_at is not None:
        seconds = max(0.0, ends_at - lines.now)
    return BusyKey(name[1:], state.count, state.running, reason, seconds, lines.limits.get(name))


def _find_wait(lines: Lines, name: str, state: KeyState) -> tuple[KeyWait, float | None]:
    """Returns why the events of a key are waiting, and the time at which that ends if it is known."""
    limits = lines.limits.get(name)
    if limits.is_paused:
        return KeyWait.PAUSE, None
    if state.held_until > lines.now:
        return KeyWait.HOLD, state.held_until
    if state.deferral is not None:
        return KeyWait(state.deferral.value), state.deferred_until
    if 0 < limits.at_once <= state.running:
        if name.startswith(ORDER):
            return KeyWait.ORDER, None
        return KeyWait.LIMIT, None
    if state.next_start > lines.now:
        return KeyWait.RATE, state.next_start
    root = lines.head.root
    if 0 < lines.limits.get(QUEUE).at_once <= sum(root.running.values()):
        return KeyWait.QUEUE_LIMIT, None
    if root.paced_until > lines.now:
        return KeyWait.QUEUE_RATE, None
    return KeyWait.TURN, None


def apply_line(event: InspectedEvent, read_row: Callable[[str], bytes | None], now: float) -> InspectedEvent:
    """Returns a unique event with the time at which its line lets it start: later for a debounce, and earlier if it
    has replaced an event that was due earlier. ``read_row`` reads a row of its lines."""
    message = event.message
    is_delayed_in_line = event.state is EventState.DELAYED and h.NOT_BEFORE in message.headers
    if not (event.state is EventState.READY or is_delayed_in_line) or unique_key(message.headers) is None:
        return event
    seconds = _find_start(message, read_row, now + event.due if is_delayed_in_line else 0.0) - now
    if seconds > 0:
        return InspectedEvent(EventState.DELAYED, message, seconds)
    return InspectedEvent(EventState.READY, message)


def _find_start(message: Message, read_row: Callable[[str], bytes | None], due_at: float) -> float:
    """Returns the time before which an event does not start. ``due_at`` is its own, or 0 if that has passed."""
    head = decode_head(read_row(HEAD))
    if head is None:
        return due_at
    uniqueness = head.rules.uniqueness_of(message.headers)
    is_retry = h.GENERATION in message.headers
    if uniqueness is None or (due_at and is_retry) or not (due_at or uniqueness.debounce):
        return due_at
    state = read_row(leaf(head.rules.path_of(message.headers)))
    if state is not None:
        line = msgpack.decode(state, type=Line)
        if line.kept is not None and line.kept.published >= message.published:
            return line.deferred_until
    if is_retry:  # A retry is not debounced.
        return 0.0
    return max(due_at, message.published + uniqueness.debounce)  # No worker has filed the event yet.
