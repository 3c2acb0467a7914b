"""Shows and changes a queue's limits, and the pauses of its keys, for commands and the dashboard."""

import math
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from msgspec import Struct, structs

from postroom.base.policy.controls import COST_RATES, RATES, Control, Setting, new_controls
from postroom.base.policy.key_rules import QUEUE, KeyRules, StartLimits
from postroom.base.policy.rates import describe_rate
from postroom.base.text.shell import shell_command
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
LIMIT_SETTINGS: Final = tuple(setting for setting in Setting if setting is not Setting.PAUSED)
PAGE_SIZE: Final = 1000


class LimitValues(Struct):
    """A limit and the rates, as users write them. None means that it is not set."""

    limit: int | None = None
    rate: str | None = None
    cost_rate: str | None = None


class KeyLimits(LimitValues, kw_only=True):
    """What is set for one key at run time. ``unused`` names those of its stored settings that have no effect."""

    key: str
    paused_at: float | None = None
    held_for: float | None = None
    unused: list[Setting] = []


class QueueLimits(Struct):
    """The declared limits of a queue, and their changes at run time.

    Attributes:
        key_fields: The fields of the payload from which keys are computed.
        declared_total: The limits of the whole queue, or None if its rules are not known.
        declared_per_key: The limits of each key, or None if the queue has no keys.
        changed_total: The values that override ``declared_total``.
        keys: The keys with settings of their own, beginning with the paused and the held ones.
        has_more_keys: Whether ``keys`` is incomplete.
        has_unused: Whether any stored setting has no effect.
    """

    queue: str
    key_fields: str
    declared_total: LimitValues | None
    declared_per_key: LimitValues | None
    changed_total: LimitValues
    keys: list[KeyLimits]
    has_more_keys: bool
    has_unused: bool

    @property
    def counts_costs(self) -> bool:
        return any(values and values.cost_rate for values in (self.declared_total, self.declared_per_key))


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
    if assignment is None:
        return stored_rules(store, queue)
    return assignment.key_rules


def require_controls(broker: Broker, queue: str) -> ControlStore:
    if broker.controls is None:
        raise PostroomError(
            f"queue {queue!r}: limits at run time and pauses of keys need SQLite or PostgreSQL as the broker; on "
            "RabbitMQ, change the declaration and deploy it, or pause the whole queue: "
            + shell_command(t"postroom pause {queue}")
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
        text = texts.get(setting)
        if text is None:
            continue
        values[setting] = None if text == DEFAULT else text
        with suppress(ValueError):
            values[setting] = int(text)
    return values


def read_limits(store: ControlStore, queue: str, max_keys: int, key: str | None = None) -> QueueLimits:
    """Returns a queue's limits, with those of one ``key`` or of at most ``max_keys`` keys. Raises BrokerError."""
    rules = find_rules(store, queue)
    now = store.now()
    if key is None:
        holds = read_holds(store, queue)
        controls = store.of_queue(queue, len(Setting) * (max_keys + 1))
        names = [control.key for control in store.pauses(queue, max_keys + 1)]
        names.extend(holds)
        names.extend(control.key for control in controls if not control.is_total)
        names = list(dict.fromkeys(names))
    else:
        names = [key]
        holds = {key: _closed_until(store, queue, key)}
    total = LimitValues()
    keys = {name: KeyLimits(key=name) for name in names[:max_keys]}
    for name, limits in keys.items():
        if now < holds.get(name, 0.0) < math.inf:
            limits.held_for = holds[name] - now
    for control in store.of_keys(queue, {"", *keys}):
        if control.is_total:
            if not _is_unused(control, rules):
                _copy_value(control, rules, total)
        elif control.key in keys:
            _copy_key_setting(control, rules, keys[control.key])
    queue_limits = QueueLimits(
        queue=queue,
        key_fields="",
        declared_total=None,
        declared_per_key=None,
        changed_total=total,
        keys=list(keys.values()),
        has_more_keys=len(names) > max_keys,
        has_unused=bool(unused_controls(store, queue)),
    )
    if rules is not None:
        queue_limits.key_fields, _, _ = rules.key_fields.partition(" ")
        queue_limits.declared_total = _to_limit_values(rules.limits[QUEUE])
        if rules.key_level:
            queue_limits.declared_per_key = _to_limit_values(rules.limits[rules.key_level])
    return queue_limits


def _copy_key_setting(control: Control, rules: KeyRules | None, limits: KeyLimits) -> None:
    if control.value is None:
        return
    if _is_unused(control, rules):
        limits.unused.append(control.setting)
    elif control.setting is Setting.PAUSED:
        limits.paused_at = control.changed_at
    else:
        _copy_value(control, rules, limits)


def _copy_value(control: Control, rules: KeyRules | None, values: LimitValues) -> None:
    if control.value is None:
        return
    if control.setting in RATES:
        values.rate = describe_rate(control.value)
    elif control.setting in COST_RATES:
        values.cost_rate = _describe_cost_rate(rules, control.value)
    else:
        values.limit = int(control.value)


def describe_limit(declared: object, changed: object = None) -> str:
    """Returns the limit or rate that is in force, with the declared one if it was changed."""
    declared_text = str(declared or "unlimited")
    if changed is None:
        return declared_text
    return f"{changed} (declared: {declared_text})"


def paused_keys(store: ControlStore, queue: str) -> list[Control]:
    """Returns up to ``PAGE_SIZE`` pauses that are in force, the oldest first."""
    rules = find_rules(store, queue)
    return [pause for pause in store.pauses(queue, PAGE_SIZE) if not _is_unused(pause, rules)]


def read_holds(store: ControlStore, queue: str) -> dict[str, float]:
    """Returns the held keys of a queue and of its flow's steps, each with the time at which its hold ends."""
    holds: dict[str, float] = {}
    for queue_name in _queue_and_steps(store, queue):
        for key, end_time in held_keys(store, queue_name, store.now()).items():
            holds[key] = max(end_time, holds.get(key, 0.0))
    return holds


def unused_controls(store: ControlStore, queue: str) -> list[Control]:
    """Returns up to ``PAGE_SIZE`` controls that have no effect, because the queue's declaration has changed."""
    rules = find_rules(store, queue)
    if rules is not None:
        outdated_controls = store.with_other_fields(queue, rules.key_fields, PAGE_SIZE)
        if outdated_controls:
            return outdated_controls
    return [control for control in store.of_queue(queue, PAGE_SIZE) if _is_unused(control, rules)]


def remove_unused(store: ControlStore, queue: str) -> LimitChange:
    count = 0
    while controls := unused_controls(store, queue):
        now = store.now()
        removals = [
            structs.replace(control, value=None, changed_at=max(now, control.changed_at)) for control in controls
        ]
        store.change(_with_steps(store, queue, removals))
        count += len(controls)
    return LimitChange("limit", f"removed the unused limits and pauses of {queue}, {count:,} in all")


def change_limits(
    store: ControlStore, queue: str, key: str | None, values: Mapping[Setting, object]
) -> list[LimitChange]:
    """Gives a key, or the queue, all of these values, or raises PostroomError and changes nothing."""
    rules = find_rules(store, queue)
    stored_controls = {control.setting: control for control in store.of_keys(queue, [key or ""])}
    # What is stored can always be removed, even if the queue's present rules would refuse it.
    controls = []
    new_values = dict(values)
    for setting, value in values.items():
        old_control = stored_controls.get(setting)
        if old_control is None or old_control.value is None:
            continue
        has_same_scope = old_control.is_total == (key is None)
        if value is None and has_same_scope:
            fields = old_control.fields if rules is None or old_control.is_total else rules.key_fields
            controls.append(structs.replace(old_control, value=None, fields=fields, changed_at=time.time()))
            del new_values[setting]
    if new_values or not controls:
        if rules is None and queue not in registry.assignments():
            raise PostroomError(
                f"queue {queue!r}: no worker has served it with limits or keys; name its application with --app"
            )
        controls += new_controls(queue, rules, key, new_values, time.time())
    changes = [_describe_change(store, rules, stored_controls.get(control.setting), control) for control in controls]
    store.change([_date_as_latest(store, control) for control in _with_steps(store, queue, controls)])
    return changes


def _with_steps(store: ControlStore, queue: str, controls: list[Control]) -> list[Control]:
    """Extends the pauses of a flow's keys to its parallel steps, also without the application."""
    return with_steps(controls) if len(_queue_and_steps(store, queue)) > 1 else controls


def _queue_and_steps(store: ControlStore, queue: str) -> list[str]:
    """Returns the queue, and that of its parallel steps if it is a flow with keys."""
    steps = steps_queue(queue)
    if role_of(steps) is not QueueRole.STEPS:
        return [queue]
    if find_rules(store, steps) is None and steps not in store.queues():
        return [queue]
    return [queue, steps]


def _closed_until(store: ControlStore, queue: str, key: str) -> float:
    """Returns the time until which a key is paused or held, in its queue or in that of its flow's steps."""
    end_times = []
    for queue_name in _queue_and_steps(store, queue):
        rules = find_rules(store, queue_name)
        if rules is not None:
            end_times.append(closed_until(store, queue_name, rules, key))
    return max(end_times, default=0.0)


def _date_as_latest(store: ControlStore, control: Control) -> Control:
    """Dates a change after the stored one, so that it wins even if this machine's clock is slow."""
    stored_controls = store.of_keys(control.queue, [control.key])
    times = [
        math.nextafter(old_control.changed_at, math.inf)
        for old_control in stored_controls
        if old_control.setting is control.setting
    ]
    return structs.replace(control, changed_at=max(control.changed_at, store.now(), *times))


def _describe_change(
    store: ControlStore, rules: KeyRules | None, old_control: Control | None, new_control: Control
) -> LimitChange:
    subject = new_control.queue if new_control.is_total else f"a key of {new_control.queue}"
    old_value = None if old_control is None else old_control.value
    if new_control.setting is not Setting.PAUSED:
        old_text = _format_value(rules, new_control, old_value)
        new_text = _format_value(rules, new_control, new_control.value)
        option = new_control.setting.option
        return LimitChange("limit", f"changed the {option} of {subject} from {old_text} to {new_text}")
    if new_control.value is not None:
        return LimitChange("pause_key", f"paused {subject}")
    if old_value is not None:
        return LimitChange("resume_key", f"resumed {subject}")
    if _closed_until(store, new_control.queue, new_control.key) > store.now():
        return LimitChange("resume_key", f"ended the hold of {subject}")
    return LimitChange("resume_key", f"resumed {subject} that was neither paused nor held")


def _format_value(rules: KeyRules | None, control: Control, value: float | None) -> str:
    if value is not None:
        values = LimitValues()
        _copy_value(structs.replace(control, value=value), rules, values)
        return describe_limit(_select(values, control.setting))
    if rules is None:
        return DEFAULT
    line = control.line_in(rules)
    if line is None:
        return DEFAULT
    level = line[:1]  # The name of a line is its level, followed by its key.
    declared_value = _select(_to_limit_values(rules.limits[level]), control.setting)
    return f"{DEFAULT} ({describe_limit(declared_value)})"


def _select(values: LimitValues, setting: Setting) -> int | str | None:
    if setting in COST_RATES:
        return values.cost_rate
    return values.rate if setting in RATES else values.limit


def _is_unused(control: Control, rules: KeyRules | None) -> bool:
    if rules is None:
        return control.queue in registry.assignments()  # Otherwise its rules are only unknown.
    return control.line_in(rules) is None


def _to_limit_values(limits: StartLimits) -> LimitValues:
    values = LimitValues(limit=limits.at_once or None)
    if limits.interval:
        values.rate = describe_rate(limits.interval)
    if limits.cost_rate is not None:
        values.cost_rate = describe_rate(limits.cost_rate.interval, limits.cost_rate.period)
    return values


def _describe_cost_rate(rules: KeyRules | None, interval: float) -> str:
    """Returns a changed cost rate, if possible in the period of the declared one."""
    if rules is None or rules.cost_rate is None:
        return describe_rate(interval)
    return describe_rate(interval, rules.cost_rate.period)
