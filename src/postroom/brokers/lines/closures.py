"""Tells commands which keys are paused or held. It reads the stored lines, and so needs no running consumer."""

import math
from collections.abc import Mapping
from typing import Final

from msgspec import msgpack

from postroom.base.policy.controls import Setting
from postroom.base.policy.key_rules import QUEUE, KeyRules
from postroom.base.policy.report import Closure
from postroom.base.wire.message import Message
from postroom.brokers.interface.controls import ControlStore

from .rows import HEAD, Head, Line, decode_head

MAX_TIMED_LINES: Final = 1000
"""The number of lines in which ``held_keys`` looks for holds."""


def stored_rules(store: ControlStore, queue: str) -> KeyRules | None:
    """Returns the rules by which consumers have last served the queue, or None if it has no lines."""
    head = _read_head(store, queue)
    if head is None:
        return None
    return head.rules


def closed_until(store: ControlStore, queue: str, rules: KeyRules, key: str) -> float:
    """Returns the broker's time at which a key's hold ends, which may have passed. It is infinite for a pause."""
    if rules.key_level is None:
        return 0.0
    name = rules.key_level + key
    return _read_opening_times(store, queue, rules, {name: store.line_row(queue, name)})[key]


def read_closure(
    store: ControlStore, queue: str, message: Message | None, declared_rules: KeyRules | None
) -> Closure | None:
    """Returns the pause or hold of an event's queue or key that ends last, or None if there is none. It uses
    ``declared_rules`` if no consumer has stored any rules."""
    queue_opens_at = store.queue_closed_until(queue)
    if queue_opens_at == math.inf:
        return Closure("queue_pause")
    head = _read_head(store, queue)
    rules = declared_rules if head is None else head.rules
    key_opens_at = 0.0
    if rules is not None and message is not None:
        line = rules.held_line(rules.with_keys(message.headers, message.body))
        if line != QUEUE:
            key_opens_at = closed_until(store, queue, rules, line[1:])
    if key_opens_at == math.inf:
        return Closure("key_pause")
    opens_at = max(queue_opens_at, key_opens_at)
    if not opens_at:
        return None
    seconds = opens_at - store.now()
    if seconds <= 0:
        return None
    if key_opens_at > queue_opens_at:
        return Closure("key_hold", seconds)
    return Closure("queue_hold", seconds)


def held_keys(store: ControlStore, queue: str, now: float) -> dict[str, float]:
    """Returns the keys with the longest holds, each with the broker's time at which that ends."""
    rules = stored_rules(store, queue)
    if rules is None:
        return {}
    rows = store.timed_lines(queue, MAX_TIMED_LINES)
    key_rows = {name: state for name, state in rows.items() if name[:1] == rules.key_level}
    opening_times = _read_opening_times(store, queue, rules, key_rows)
    return {key: opens_at for key, opens_at in opening_times.items() if now < opens_at < math.inf}


def _read_opening_times(
    store: ControlStore, queue: str, rules: KeyRules, rows: Mapping[str, bytes | None]
) -> dict[str, float]:
    """Returns until when the keys of these lines are closed. It counts changes that no round has applied yet."""
    head = _read_head(store, queue)
    opening_times = {name[1:]: 0.0 for name in rows}
    for name, state in rows.items():
        if head is not None and state is not None:
            opening_times[name[1:]] = msgpack.decode(state, type=Line).held_until
    for control in store.of_keys(queue, list(opening_times)):
        if control.setting is not Setting.PAUSED or control.line_in(rules) is None:
            continue
        if control.value is not None:
            opening_times[control.key] = math.inf
        elif head is not None and control.version > head.controls_version:
            opening_times[control.key] = 0.0  # The key has been resumed, so the next round ends its hold.
    return opening_times


def _read_head(store: ControlStore, queue: str) -> Head | None:
    return decode_head(store.line_row(queue, HEAD))
