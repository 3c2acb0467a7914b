"""Shows and changes a queue's limits, and the pauses of its keys, for commands and the dashboard."""

import math
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from msgspec import Struct, structs

from postroom.base.policy.controls import Control, Setting, new_controls
from postroom.base.policy.key_rules import QUEUE, KeyRules, StartLimits
from postroom.base.system.durations import UNIT_SECONDS
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole, steps_queue
from postroom.base.wire.message import bounded_key
from postroom.brokers.base import Broker
from postroom.brokers.interface.controls import ControlStore
from postroom.brokers.lines.closures import closed_until, held_keys, stored_rules
from postroom.core.queues import registry
from postroom.core.queues.limit_changes import with_steps
from postroom.core.queues.named_keys import key_text
from postroom.core.queues.roles import role_of
from postroom.errors import PostroomError

DEFAULT: Final = "default"
"""What an operator types to restore the declared value."""
LIMIT_SETTINGS: Final = (Setting.LIMIT, Setting.RATE, Setting.TOTAL_LIMIT, Setting.TOTAL_RATE)
PAGE_SIZE: Final = 1000

_RATES: Final = (Setting.RATE, Setting.TOTAL_RATE)


class LimitValues(Struct):
    """A limit and a rate, as users write them. None means that it is not set."""

    limit: int | None = None
    rate: str | None = None


class KeyLimits(LimitValues, kw_only=True):
    """What is set for one key at run time. ``unused`` names those of its stored settings that have no effect."""

    key: str
    paused_at: float | None = None
    held_for: float | None = None
    unused: list[Setting] = []


class QueueLimits(Struct):
    """``declared_per_key`` is None if the queue has no keys, and ``declared_total`` if it has no known rules.
    ``keys`` begins with the paused and the held ones."""

    queue: str
    key_fields: str
    declared_total: LimitValues | None
    declared_per_key: LimitValues | None
    changed_total: LimitValues
    keys: list[KeyLimits]
    has_more_keys: bool
    has_unused: bool


class LimitChange(Struct, frozen=True):
    """A change for the audit log. ``what`` does not name the key, which is a part of payloads."""

    action: str
    what: str

    def naming(self, key: str | None) -> str:
        """Returns ``what`` with the key in it, for the person who has made the change."""
        return self.what.replace(" a key of ", f" the key {key!r} of ", 1)


def find_rules(store: ControlStore, queue: str) -> KeyRules | None:
    """Returns the rules that the application declares, or else those by which workers have last served the queue."""
    assignment = registry.assignments().get(queue)
    return stored_rules(store, queue) if assignment is None else assignment.key_rules


def require_controls(broker: Broker, queue: str) -> ControlStore:
    if broker.controls is None:
        raise PostroomError(
            f"queue {queue!r}: limits at run time and pauses of keys need SQLite or PostgreSQL as the broker; on "
            f"RabbitMQ, change the declaration and deploy it, or pause the whole queue: postroom pause {queue}"
        )
    return broker.controls


def find_key(store: ControlStore, queue: str, text: str) -> str:
    """Returns the key for what an operator has typed: a value of the key's field, or a key as it is listed."""
    rules = find_rules(store, queue)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise PostroomError(f"queue {queue!r}: the key {text!r} is not valid Unicode") from None
    if rules is None or rules.key_level is None:
        return text
    if store.line_row(queue, rules.key_level + text) is not None:
        return text
    if any(control.value is not None and not control.is_total for control in store.of_keys(queue, [text])):
        return text
    if queue in registry.assignments():
        return key_text(registry.find_route(queue), text, is_typed=True)
    _, _, secret_prefix = rules.key_fields.partition(" ")
    if secret_prefix or rules.key_headers[rules.key_level] == h.UNIQUE_KEY:
        raise PostroomError(f"queue {queue!r}: only its application can compute its keys; name that with --app")
    return bounded_key(text)


def parse_values(texts: Mapping[str, str | None]) -> dict[Setting, object]:
    """Returns the values in a command's options or a form's fields. ``change_limits`` checks them."""
    values: dict[Setting, object] = {}
    for setting in LIMIT_SETTINGS:
        if (text := texts.get(setting)) is None:
            continue
        values[setting] = None if text == DEFAULT else text
        with suppress(ValueError):
            values[setting] = int(text)
    return values


def read_limits(store: ControlStore, queue: str, most: int, key: str | None = None) -> QueueLimits:
    """Returns a queue's limits, with those of one ``key`` or of at most ``most`` keys. Raises BrokerError."""
    rules, now = find_rules(store, queue), store.now()
    if key is None:
        holds = read_holds(store, queue)
        changed = store.of_queue(queue, len(Setting) * (most + 1))
        names = [control.key for control in store.pauses(queue, most + 1)]
        names = list(dict.fromkeys([*names, *holds, *(control.key for control in changed if not control.is_total)]))
    else:
        names = [key]
        holds = {key: _closed_until(store, queue, key)}
    total, keys = LimitValues(), {name: KeyLimits(key=name) for name in names[:most]}
    for name, limits in keys.items():
        if now < holds.get(name, 0.0) < math.inf:
            limits.held_for = holds[name] - now
    for control in store.of_keys(queue, {"", *keys}):
        if control.value is None or not (control.is_total or control.key in keys):
            continue
        values = total if control.is_total else keys[control.key]
        if _is_unused(control, rules):
            if not control.is_total:
                keys[control.key].unused.append(control.setting)
        elif control.setting is Setting.PAUSED:
            keys[control.key].paused_at = control.changed_at
        elif control.setting in _RATES:
            values.rate = _rate_text(control.value)
        else:
            values.limit = int(control.value)
    return QueueLimits(
        queue=queue,
        key_fields=rules.key_fields.partition(" ")[0] if rules else "",
        declared_total=_values_of(rules.limits[QUEUE]) if rules else None,
        declared_per_key=_values_of(rules.limits[rules.key_level]) if rules and rules.key_level else None,
        changed_total=total,
        keys=list(keys.values()),
        has_more_keys=len(names) > most,
        has_unused=bool(unused_controls(store, queue)),
    )


def describe_limit(declared: object, changed: object = None) -> str:
    """Returns the limit or rate that is in force, with the declared one if it was changed."""
    return str(declared or "unlimited") if changed is None else f"{changed} (declared: {declared or 'unlimited'})"


def paused_keys(store: ControlStore, queue: str) -> list[Control]:
    """Returns up to ``PAGE_SIZE`` pauses that are in force, the oldest first."""
    rules = find_rules(store, queue)
    return [pause for pause in store.pauses(queue, PAGE_SIZE) if not _is_unused(pause, rules)]


def read_holds(store: ControlStore, queue: str) -> dict[str, float]:
    """Returns the held keys of a queue and of its flow's steps, each with the time at which its hold ends."""
    holds: dict[str, float] = {}
    for part in _parts(store, queue):
        for key, until in held_keys(store, part, store.now()).items():
            holds[key] = max(until, holds.get(key, 0.0))
    return holds


def unused_controls(store: ControlStore, queue: str) -> list[Control]:
    """Returns up to ``PAGE_SIZE`` controls that have no effect, because the queue's declaration has changed."""
    rules = find_rules(store, queue)
    if rules is not None and (found := store.with_other_fields(queue, rules.key_fields, PAGE_SIZE)):
        return found
    return [control for control in store.of_queue(queue, PAGE_SIZE) if _is_unused(control, rules)]


def remove_unused(store: ControlStore, queue: str) -> LimitChange:
    removed = 0
    while unused := unused_controls(store, queue):
        now = store.now()
        removals = [structs.replace(old, value=None, changed_at=max(now, old.changed_at)) for old in unused]
        store.change(_with_steps(store, queue, removals))
        removed += len(unused)
    return LimitChange("limit", f"removed the unused limits and pauses of {queue}, {removed:,} in all")


def change_limits(
    store: ControlStore, queue: str, key: str | None, values: Mapping[Setting, object]
) -> list[LimitChange]:
    """Gives a key, or the queue, all of these values, or raises PostroomError and changes nothing."""
    rules = find_rules(store, queue)
    stored = {control.setting: control for control in store.of_keys(queue, [key or ""])}
    # What is stored can always be removed, even if the queue's present rules would refuse it.
    controls, remaining = [], dict(values)
    for setting, value in values.items():
        old = stored.get(setting)
        if value is None and old is not None and old.value is not None and old.is_total == (key is None):
            fields = old.fields if rules is None or old.is_total else rules.key_fields
            controls.append(structs.replace(old, value=None, fields=fields, changed_at=time.time()))
            del remaining[setting]
    if remaining or not controls:
        if rules is None and queue not in registry.assignments():
            raise PostroomError(
                f"queue {queue!r}: no worker has served it with limits or keys; name its application with --app"
            )
        controls += new_controls(queue, rules, key, remaining, time.time())
    changes = [_describe(store, rules, stored.get(control.setting), control) for control in controls]
    store.change([_as_latest(store, control) for control in _with_steps(store, queue, controls)])
    return changes


def _with_steps(store: ControlStore, queue: str, controls: list[Control]) -> list[Control]:
    """Extends the pauses of a flow's keys to its parallel steps, also without the application."""
    return with_steps(controls) if len(_parts(store, queue)) > 1 else controls


def _parts(store: ControlStore, queue: str) -> list[str]:
    """Returns the queue, and that of its parallel steps if it is a flow with keys."""
    steps = steps_queue(queue)
    has_steps = role_of(steps) is QueueRole.STEPS and (
        find_rules(store, steps) is not None or steps in store.queues()
    )
    return [queue, steps] if has_steps else [queue]


def _closed_until(store: ControlStore, queue: str, key: str) -> float:
    with_rules = ((part, find_rules(store, part)) for part in _parts(store, queue))
    return max((closed_until(store, part, rules, key) for part, rules in with_rules if rules), default=0.0)


def _as_latest(store: ControlStore, control: Control) -> Control:
    """Dates a change after the stored one, so that it wins even if this machine's clock is slow."""
    stored = store.of_keys(control.queue, [control.key])
    times = [math.nextafter(old.changed_at, math.inf) for old in stored if old.setting is control.setting]
    return structs.replace(control, changed_at=max(control.changed_at, store.now(), *times))


def _describe(store: ControlStore, rules: KeyRules | None, old: Control | None, new: Control) -> LimitChange:
    subject = new.queue if new.is_total else f"a key of {new.queue}"
    old_value = None if old is None else old.value
    if new.setting is not Setting.PAUSED:
        before, after = (_value_text(rules, new, value) for value in (old_value, new.value))
        return LimitChange("limit", f"changed the {new.setting} of {subject} from {before} to {after}")
    if new.value is not None:
        return LimitChange("pause_key", f"paused {subject}")
    if old_value is not None:
        return LimitChange("resume_key", f"resumed {subject}")
    if _closed_until(store, new.queue, new.key) > store.now():
        return LimitChange("resume_key", f"ended the hold of {subject}")
    return LimitChange("resume_key", f"resumed {subject} that was neither paused nor held")


def _value_text(rules: KeyRules | None, control: Control, value: float | None) -> str:
    is_rate = control.setting in _RATES
    if value is not None:
        return _rate_text(value) if is_rate else str(int(value))
    if rules is None or (line := control.line_in(rules)) is None:
        return DEFAULT
    declared = _values_of(rules.limits[line[:1]])
    return f"{DEFAULT} ({describe_limit(declared.rate if is_rate else declared.limit)})"


def _is_unused(control: Control, rules: KeyRules | None) -> bool:
    if rules is None:
        return control.queue in registry.assignments()  # Otherwise its rules are only unknown.
    return control.line_in(rules) is None


def _values_of(limits: StartLimits) -> LimitValues:
    return LimitValues(limits.at_once or None, _rate_text(limits.interval) if limits.interval else None)


def _rate_text(interval: float) -> str:
    """Returns a rate in the shortest unit that has a whole number of starts."""
    for unit, seconds in UNIT_SECONDS.items():
        starts = seconds / interval
        if math.isclose(starts, round(starts)):
            return f"{round(starts)}/{unit}"
    return f"{1 / interval:g}/s"
