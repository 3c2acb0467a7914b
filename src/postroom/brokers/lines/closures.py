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
    return None if head is None else head.rules


def closed_until(store: ControlStore, queue: str, rules: KeyRules, key: str) -> float:
    """Returns the broker's time at which a key's hold ends, which may have passed. It is infinite for a pause."""
    if rules.key_level is None:
        return 0.0
    name = rules.key_level + key
    return _read_closing_times(store, queue, rules, {name: store.line_row(queue, name)})[key]


def read_closure(
    store: ControlStore, queue: str, message: Message | None, declared: KeyRules | None
) -> Closure | None:
    """Returns the pause or hold of an event's queue or key that ends last, or None if there is none. The ``declared``
    rules are used if no consumer has stored any."""
    of_queue, of_key = store.queue_closed_until(queue), 0.0
    if of_queue == math.inf:
        return Closure("queue_pause")
    head = _read_head(store, queue)
    rules = declared if head is None else head.rules
    if rules is not None and message is not None:
        line = rules.held_line(rules.with_keys(message.headers, message.body))
        if line != QUEUE:
            of_key = closed_until(store, queue, rules, line[1:])
    if of_key == math.inf:
        return Closure("key_pause")
    until = max(of_queue, of_key)
    if not until or (seconds := until - store.now()) <= 0:
        return None
    return Closure("key_hold" if of_key > of_queue else "queue_hold", seconds)


def held_keys(store: ControlStore, queue: str, now: float) -> dict[str, float]:
    """Returns the keys with the longest holds, each with the broker's time at which that ends."""
    rules = stored_rules(store, queue)
    if rules is None:
        return {}
    rows = store.timed_lines(queue, MAX_TIMED_LINES)
    of_keys = {name: state for name, state in rows.items() if name[:1] == rules.key_level}
    closures = _read_closing_times(store, queue, rules, of_keys)
    return {key: until for key, until in closures.items() if now < until < math.inf}


def _read_closing_times(
    store: ControlStore, queue: str, rules: KeyRules, rows: Mapping[str, bytes | None]
) -> dict[str, float]:
    """Returns until when the keys of these lines are closed. It counts changes that no round has applied yet."""
    head = _read_head(store, queue)
    closures = {name[1:]: 0.0 for name in rows}
    for name, state in rows.items():
        if head is not None and state is not None:
            closures[name[1:]] = msgpack.decode(state, type=Line).held_until
    for control in store.of_keys(queue, list(closures)):
        if control.setting is not Setting.PAUSED or control.line_in(rules) is None:
            continue
        if control.value is not None:
            closures[control.key] = math.inf
        elif head is not None and control.version > head.controls_version:
            closures[control.key] = 0.0
    return closures


def _read_head(store: ControlStore, queue: str) -> Head | None:
    return decode_head(store.line_row(queue, HEAD))
